//! The calls and changes of one run, indexed for the rules.
//!
//! A *generation* is one life of a key, from its first put to its delete. The *queue* of a lock or election `NAME`
//! consists of the generations of the keys `NAME/LEASE` and `NAME/LEASE.ID`, ordered by create revision:
//!
//! ```text
//! revision   2    3    4    5    6    7
//! NAME/a     [==============)             = holds
//! NAME/b          [----)                  - waits
//! NAME/c                         [====)
//! ```
//!
//! The holders are the longest prefix of a queue whose weights add up to at most the smallest limit in that prefix.
//! Weights and limits come from the recorded calls, and are 1 for all keys but those of [`Request::Enter`].
//! `assign_turns` alone applies this rule; all checks build on its result.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::{Call, Request, Response, Share};

/// One put or delete, as a watch reports it. A delete has only a revision and a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub revision: i64,
    pub key: String,
    pub value: String,
    pub deleted: bool,
    pub create_revision: i64,
    pub version: i64,
    pub lease: i64,
}

/// One life of a key.
#[derive(Debug)]
pub struct Generation<'a> {
    pub key: &'a str,
    pub lease: i64,
    /// The create revision, which is the fencing token of a queue key.
    pub created: i64,
    pub deleted: Option<i64>,
    /// The revision from which the key held its lock; `None` if it never did.
    pub turn: Option<i64>,
    pub puts: Vec<&'a Change>,
    /// The [`Request::Enter`] that created the key.
    pub(crate) entered_by: Option<&'a Call>,
    /// The share of a queue key when it was created.
    pub(crate) share: Share,
    /// The revision of its [`Request::Relax`], and its share from then on.
    pub(crate) relaxed: Option<(i64, Share)>,
}

/// The input of the rules.
pub struct History<'a> {
    pub calls: &'a [Call],
    /// The witness: all changes of the keys that the calls use, in order.
    pub changes: &'a [Change],
    /// Ordered by create revision. `keys` and `queues` hold indexes into it.
    pub generations: Vec<Generation<'a>>,
    /// Selects the changes that clients make without recording them as writes.
    pub(crate) is_untracked: fn(&Change) -> bool,
    keys: BTreeMap<&'a str, Vec<usize>>,
    queues: BTreeMap<&'a str, Vec<usize>>,
    puts: HashMap<(&'a str, &'a str), Vec<&'a Change>>,
}

impl<'a> History<'a> {
    pub fn new(calls: &'a [Call], changes: &'a [Change]) -> History<'a> {
        let names = calls.iter().flat_map(|call| match &call.request {
            Request::Acquire { name, .. }
            | Request::Leader { name }
            | Request::Observe { name, .. } => vec![name.as_str()],
            Request::Enter { wants, .. } => wants.iter().map(|(name, _)| name.as_str()).collect(),
            _ => Vec::new(),
        });
        let mut history = History {
            calls,
            changes,
            generations: Vec::new(),
            is_untracked: |_| false,
            keys: BTreeMap::new(),
            queues: names.map(|name| (name, Vec::new())).collect(),
            puts: HashMap::new(),
        };
        for change in changes {
            history.index(change);
        }
        assign_shares(calls, &mut history.generations);
        for queue in history.queues.values() {
            assign_turns(queue, &mut history.generations);
        }
        history
    }

    /// Exempts some changes from the rule that each change has a recorded cause.
    pub fn with_untracked(self, is_untracked: fn(&Change) -> bool) -> History<'a> {
        History { is_untracked, ..self }
    }

    fn index(&mut self, change: &'a Change) {
        if !change.deleted {
            self.puts.entry((&change.key, &change.value)).or_default().push(change);
        }
        let next = self.generations.len();
        let indexes = self.keys.entry(&change.key).or_default();
        let last = indexes.last().map(|index| &mut self.generations[*index]);
        match (last.filter(|last| last.deleted.is_none()), change.deleted) {
            (Some(open), true) => open.deleted = Some(change.revision),
            (Some(open), false) => open.puts.push(change),
            // Reported by `revisions::check_sequence`.
            (None, true) => {}
            (None, false) => {
                indexes.push(next);
                if let Some(queue) =
                    queue_of(&change.key).and_then(|name| self.queues.get_mut(name))
                {
                    queue.push(next);
                }
                self.generations.push(Generation {
                    key: &change.key,
                    lease: change.lease,
                    created: change.revision,
                    deleted: None,
                    turn: None,
                    puts: vec![change],
                    entered_by: None,
                    share: Share::EXCLUSIVE,
                    relaxed: None,
                });
            }
        }
    }

    /// The generations of all queue keys with the name of their queue, queue by queue.
    pub fn queued(&self) -> impl Iterator<Item = (&'a str, &Generation<'a>)> {
        self.queues.keys().flat_map(|name| self.queue(name).map(|entry| (*name, entry)))
    }

    pub(crate) fn queue(&self, name: &str) -> impl Iterator<Item = &Generation<'a>> {
        self.queues.get(name).into_iter().flatten().map(|index| &self.generations[*index])
    }

    pub(crate) fn is_queue_key(&self, key: &str) -> bool {
        queue_of(key).is_some_and(|name| self.queues.contains_key(name))
    }

    pub(crate) fn generations_of(
        &self,
        key: &str,
    ) -> impl DoubleEndedIterator<Item = &Generation<'a>> {
        self.keys.get(key).into_iter().flatten().map(|index| &self.generations[*index])
    }

    /// The generation of `key` that exists at `revision`.
    pub(crate) fn generation_at(&self, key: &str, revision: i64) -> Option<&Generation<'a>> {
        let indexes = self.keys.get(key)?;
        let after = indexes.partition_point(|index| self.generations[*index].created <= revision);
        Some(&self.generations[indexes[after.checked_sub(1)?]]).filter(|g| g.exists_at(revision))
    }

    /// The generation of `key` whose create revision is `token`.
    pub(crate) fn with_token(&self, key: &str, token: i64) -> Option<&Generation<'a>> {
        self.generation_at(key, token).filter(|generation| generation.created == token)
    }

    /// The generation that `call` was granted.
    pub(crate) fn granted(&self, call: &Call) -> Option<&Generation<'a>> {
        let Response::Granted { key, token, revision } = &call.response else { return None };
        match (token, revision) {
            (Some(token), _) => self.with_token(key, *token),
            (None, Some(revision)) => self.generation_at(key, *revision),
            (None, None) => self.generations_of(key).next_back(),
        }
    }

    /// The state of `key` at `revision`.
    pub(crate) fn get(&self, key: &str, revision: i64) -> Option<&'a Change> {
        let puts = &self.generation_at(key, revision)?.puts;
        puts[..puts.partition_point(|put| put.revision <= revision)].last().copied()
    }

    /// The state of all keys under `prefix` at `revision`, in key order.
    pub(crate) fn get_prefix(&self, prefix: &str, revision: i64) -> Vec<&'a Change> {
        let keys = self.keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let keys = keys.take_while(|(key, _)| key.starts_with(prefix));
        keys.filter_map(|(key, _)| self.get(key, revision)).collect()
    }

    /// The changes that the puts of `call` made.
    pub(crate) fn applied(&self, call: &'a Call) -> Vec<&'a Change> {
        call.request.puts().iter().filter_map(|put| self.puts.get(put)).flatten().copied().collect()
    }
}

/// Finds the keys of each [`Request::Enter`] by their value. A [`Request::Relax`] takes effect with the second put.
fn assign_shares<'a>(calls: &'a [Call], generations: &mut [Generation<'a>]) {
    let (mut wanted, mut relaxed) = (HashMap::new(), HashMap::new());
    for call in calls {
        match &call.request {
            Request::Enter { wants, value, .. } => wanted.extend(
                wants.iter().map(|(name, share)| ((name.as_str(), value.as_str()), (call, *share))),
            ),
            Request::Relax { key, share } => relaxed.extend([(key.as_str(), *share)]),
            _ => {}
        }
    }
    for generation in generations {
        let Some(name) = queue_of(generation.key) else { continue };
        let value = generation.puts[0].value.as_str();
        let Some((call, share)) = wanted.get(&(name, value)) else { continue };
        (generation.entered_by, generation.share) = (Some(*call), *share);
        let rewritten = generation.puts.get(1).map(|put| put.revision);
        generation.relaxed = rewritten.zip(relaxed.get(generation.key).copied());
    }
}

/// Sets [`Generation::turn`] along one queue: a key holds the lock once it fits together with all older keys.
fn assign_turns(queue: &[usize], generations: &mut [Generation]) {
    // The key and the older ones that exist when it is created.
    let mut prefix: Vec<usize> = Vec::new();
    for &index in queue {
        let created = generations[index].created;
        prefix.retain(|older| generations[*older].exists_at(created));
        prefix.push(index);
        let places = || prefix.iter().map(|place| &generations[*place]);
        let changes = places().flat_map(|place| [place.deleted, place.relaxed.map(|(at, _)| at)]);
        let mut revisions: Vec<i64> = changes.flatten().filter(|at| *at > created).collect();
        revisions.push(created);
        revisions.sort_unstable();
        // Deletes and relaxations only make room, so what fits once fits from then on.
        let first = revisions.partition_point(|&at| {
            !Share::fit(places().filter(|it| it.exists_at(at)).map(|it| it.share_at(at)))
        });
        let turn = revisions.get(first).copied();
        generations[index].turn = turn.filter(|turn| generations[index].exists_at(*turn));
    }
}

/// The name of the lock or election that a queue key belongs to.
pub fn queue_of(key: &str) -> Option<&str> {
    key.rsplit_once('/').map(|(name, _)| name)
}

impl Generation<'_> {
    pub(crate) fn exists_at(&self, revision: i64) -> bool {
        self.created <= revision && self.deleted.is_none_or(|deleted| revision < deleted)
    }

    pub(crate) fn share_at(&self, revision: i64) -> Share {
        self.relaxed.filter(|(at, _)| *at <= revision).map_or(self.share, |(_, share)| share)
    }

    pub(crate) fn holds_at(&self, revision: i64) -> bool {
        self.exists_at(revision) && self.turn.is_some_and(|turn| turn <= revision)
    }
}

impl fmt::Display for Generation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Generation { key, created, turn, deleted, .. } = self;
        write!(f, "{key} (created at revision {created}")?;
        turn.iter().try_for_each(|turn| write!(f, ", its turn at {turn}"))?;
        deleted.iter().try_for_each(|deleted| write!(f, ", deleted at {deleted}"))?;
        write!(f, ")")
    }
}
