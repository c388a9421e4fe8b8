//! The calls and changes of one run, indexed for the rules.
//!
//! A *generation* is one life of a key, from its first put to its delete. The *queue* of a lock or election `NAME`
//! consists of the generations of the keys `NAME/LEASE`, ordered by create revision:
//!
//! ```text
//! revision   2    3    4    5    6    7
//! NAME/a     [==============)             = holds
//! NAME/b          [----)                  - waits
//! NAME/c                         [====)
//! ```
//!
//! `assign_turns` alone decides which key holds a lock; all rules build on its result.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::{Call, Request, Response};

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
        let queues = calls.iter().filter_map(|call| match &call.request {
            Request::Acquire { name, .. }
            | Request::Leader { name }
            | Request::Observe { name, .. } => Some((name.as_str(), Vec::new())),
            _ => None,
        });
        let mut history = History {
            calls,
            changes,
            generations: Vec::new(),
            is_untracked: |_| false,
            keys: BTreeMap::new(),
            queues: queues.collect(),
            puts: HashMap::new(),
        };
        for change in changes {
            history.index(change);
        }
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

/// Sets [`Generation::turn`] along one queue: a key holds the lock once all older keys are deleted.
fn assign_turns(queue: &[usize], generations: &mut [Generation]) {
    let mut free_since = 0;
    for index in queue {
        let generation = &mut generations[*index];
        let turn = generation.created.max(free_since);
        generation.turn = generation.exists_at(turn).then_some(turn);
        let Some(deleted) = generation.deleted else { return };
        free_since = free_since.max(deleted);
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

    pub(crate) fn holds_at(&self, revision: i64) -> bool {
        self.exists_at(revision) && self.turn.is_some_and(|turn| turn <= revision)
    }
}

impl fmt::Display for Generation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Generation { key, created, turn, deleted, .. } = self;
        write!(f, "{key} created@{created} turn@{turn:?} deleted@{deleted:?}")
    }
}
