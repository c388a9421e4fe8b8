//! The leader of an election: reads it, tracks its changes, and changes its value.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use holdfast_fairness::budget::Charge;
use holdfast_lock::inspect::locks::is_attached;
use holdfast_mvcc::{Range, Record};
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Candidacy, Command, Proclaim, Reply, names_request, queue_name, queue_range,
};
use holdfast_watch::{Delivery, WatchSpec, WatchStream};

/// The state of an election at a revision.
#[derive(Debug, Clone)]
pub struct ElectionState {
    /// `None` if there is no leader.
    pub leader: Option<Record>,
    /// That of the leader. Empty if its key had left the queue when the state was made.
    pub owner: Arc<str>,
    /// Whether the leader has changed. Also true if the previous leader is unknown.
    pub is_new: bool,
    pub revision: i64,
    /// Whether the previous leader has left the queue without a write, some time after `revision`.
    follows_revision: bool,
}

impl ElectionState {
    /// The state on this member. The leader is the first key of the queue, unless that is shared.
    pub fn present(node: &Node, name: &[u8]) -> ElectionState {
        let queue = node.queue_position(name, None);
        let leader = queue.first.filter(|first| first.is_exclusive()).map(|first| first.record);
        ElectionState::new(node, name, leader, queue.view.revision())
    }

    fn new(node: &Node, name: &[u8], leader: Option<Record>, revision: i64) -> ElectionState {
        let place = leader
            .as_ref()
            .and_then(|it| node.queue_position(name, Some(it.create_revision())).own);
        let owner = place.and_then(|it| it.info).map(|it| it.owner.into()).unwrap_or_default();
        ElectionState { leader, owner, is_new: true, revision, follows_revision: false }
    }

    /// Whether an observer that has all states up to `revision` may lack this one.
    pub fn is_after(&self, revision: i64) -> bool {
        self.revision > revision || self.revision == revision && self.follows_revision
    }

    pub fn size_bytes(&self) -> usize {
        let record_bytes = self.leader.as_ref().map_or(0, |it| it.key().len() + it.value().len());
        size_of::<ElectionState>() + self.owner.len() + record_bytes
    }
}

/// Changes the value of a leader's key. Returns whether the key is the leader, and the revision.
pub async fn proclaim(
    node: &Node,
    caller: Caller,
    proclaim: Proclaim,
) -> Result<(bool, i64), Failure> {
    let applied = node.logins.propose_for(caller, Command::Proclaim(proclaim)).await?;
    match applied.reply {
        Reply::Proclaimed(is_leader) => Ok((is_leader, applied.revision)),
        other => unreachable!("a proclamation was answered with {other:?}"),
    }
}

/// A candidate in both maps, apart from the name in its key.
const CANDIDATE_BYTES: usize = 224;

/// The candidates of one election, ordered by age.
struct Candidates {
    name: Bytes,
    /// Keyed by create revision and then key, because one transaction may create several keys.
    by_create_revision: BTreeMap<(i64, Bytes), (Record, Candidacy)>,
    /// The create revision of each key.
    create_revisions: BTreeMap<Bytes, i64>,
}

impl Candidates {
    /// The candidates at `revision` or, for zero, now; and the revision of the store. `None` if they are unreadable.
    async fn at(
        node: &Node,
        name: &Bytes,
        revision: i64,
    ) -> Result<Option<(Candidates, i64)>, Failure> {
        let range = Range { revision, ..Range::all(queue_range(name)) };
        let (reply, now) = match node.replica.long_range(node.replica.view(), range).await {
            Err(Failure::Rejected(_)) => return Ok(None),
            read => read?,
        };
        let (by_create_revision, create_revisions) = Default::default();
        let mut candidates =
            Candidates { name: name.clone(), by_create_revision, create_revisions };
        let applied = reply.records.iter().try_for_each(|record| candidates.apply(node, record));
        Ok(applied.map(|()| (candidates, now)))
    }

    fn memory_bytes(&self) -> usize {
        self.create_revisions.len() * (CANDIDATE_BYTES + self.name.len())
    }

    fn first(&self) -> Option<&(Record, Candidacy)> {
        self.by_create_revision.values().next()
    }

    fn leader(&self) -> Option<&Record> {
        self.first().filter(|(_, it)| *it == Candidacy::Exclusive).map(|(record, _)| record)
    }

    fn state(&self, node: &Node, revision: i64) -> ElectionState {
        ElectionState::new(node, &self.name, self.leader().cloned(), revision)
    }

    /// Fails if this member no longer has the role of the record.
    fn apply(&mut self, node: &Node, record: &Record) -> Option<()> {
        if queue_name(record.key()) != Some(&self.name[..]) {
            return Some(());
        }
        let create_revision = record.create_revision();
        // The most frequent change: the leader proclaims a value, and its key is known.
        let known = self
            .create_revisions
            .get_key_value(record.key())
            .map(|(key, created)| (*created, key.clone()));
        if let Some(place) =
            known.filter(|(known, _)| *known == create_revision && !record.is_tombstone())
        {
            // Only a place of a session can become shared.
            let candidacy = match names_request(record.key(), record.lease()) {
                true => node.candidacy(record)?,
                false => self.by_create_revision[&place].1,
            };
            self.by_create_revision.insert(place, (record.clone(), candidacy));
            return Some(());
        }
        self.remove(record.key());
        let candidacy =
            if record.is_tombstone() { Candidacy::Data } else { node.candidacy(record)? };
        if candidacy != Candidacy::Data {
            let key = Bytes::copy_from_slice(record.key());
            self.create_revisions.insert(key.clone(), create_revision);
            self.by_create_revision.insert((create_revision, key), (record.clone(), candidacy));
        }
        Some(())
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some((key, create_revision)) = self.create_revisions.remove_entry(key) {
            self.by_create_revision.remove(&(create_revision, key));
        }
    }
}

/// Derives the states of an election from the changes of its keys: each proclamation, each new leader and each vacancy.
pub struct Tracker {
    candidates: Candidates,
    watch: WatchStream,
    /// Steps that have not been returned yet.
    pending: VecDeque<Step>,
    wants_progress: bool,
    /// For the candidates.
    charge: Charge,
}

pub enum Step {
    State(ElectionState),
    /// All states up to this revision were returned.
    Progress(i64),
}

impl Tracker {
    /// Continues after `revision`. Starts with the current state if that is unreadable or zero.
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] if the account of `charge` may have no more.
    pub async fn after(
        node: &Node,
        name: &Bytes,
        mut revision: i64,
        mut charge: Charge,
    ) -> Result<Tracker, Failure> {
        let (candidates, present) = loop {
            match Candidates::at(node, name, revision).await? {
                Some(found) => break found,
                // The present is unreadable only if a compaction has just overtaken the read.
                None => revision = 0,
            }
        };
        let mut pending = VecDeque::new();
        if revision == 0 {
            revision = present;
            pending.push_back(Step::State(candidates.state(node, revision)));
        }
        let mut watch = node.hub().stream(Duration::from_secs(600));
        watch.charge_to(charge.sibling());
        let spec = WatchSpec::new(queue_range(name), revision + 1);
        if !charge.grow_lasting(candidates.memory_bytes()) || watch.create(spec).is_err() {
            return Err(Failure::TooManyRequests);
        }
        Ok(Tracker { candidates, watch, pending, wants_progress: false, charge })
    }

    /// Asks for a [`Step::Progress`] when the tracker has reached the present revision.
    pub fn with_progress(mut self) -> Tracker {
        match self.pending.back() {
            // It starts with the present, and a watch that starts in the future drops the request.
            Some(Step::State(present)) => self.pending.push_back(Step::Progress(present.revision)),
            _ => self.watch.request_progress(),
        }
        Tracker { wants_progress: true, ..self }
    }

    pub async fn next(&mut self, node: &Node) -> Result<Step, Failure> {
        loop {
            if let Some(step) = self.next_in_history(node).await {
                return Ok(step);
            }
            self.charge.resize(0);
            let restarted = Tracker::after(node, &self.candidates.name, 0, self.charge.sibling());
            let restarted = restarted.await?;
            *self = if self.wants_progress { restarted.with_progress() } else { restarted };
        }
    }

    /// `None` if the history that it needs is compacted or forgotten.
    async fn next_in_history(&mut self, node: &Node) -> Option<Step> {
        loop {
            if let Some(step) = self.pending.pop_front() {
                return Some(step);
            }
            // If the key at the head of the queue is detached from its lease, it can leave the queue without being
            // deleted, so no watch event reports it.
            let detached = self
                .candidates
                .first()
                .map(|(first, _)| first)
                .filter(|first| !is_attached(first))
                .cloned();
            let delivery = tokio::select! {
                biased;
                delivery = self.watch.next() => delivery,
                () = wait_until_dequeued(node, detached.as_ref()) => {
                    self.candidates.remove(detached.as_ref().map_or(&[], Record::key));
                    let state = self.candidates.state(node, node.store().revision());
                    return Some(Step::State(ElectionState { follows_revision: true, ..state }));
                }
            };
            match delivery {
                Delivery::Events { events, .. } => {
                    let main = |event: &holdfast_mvcc::Event| event.record.mod_revision().main;
                    for events in events.chunk_by(|a, b| main(a) == main(b)) {
                        let before = self.candidates.leader().cloned();
                        for event in events {
                            self.candidates.apply(node, &event.record)?;
                        }
                        let leader = self.candidates.leader().cloned();
                        let written = |it: &Option<Record>| it.as_ref().map(Record::mod_revision);
                        if written(&leader) == written(&before) {
                            continue;
                        }
                        let is_new = term(&leader) != term(&before);
                        let state = self.candidates.state(node, main(&events[0]));
                        self.pending.push_back(Step::State(ElectionState { is_new, ..state }));
                    }
                    self.charge.resize(self.candidates.memory_bytes());
                }
                Delivery::Compacted { .. } => return None,
                Delivery::Progress { revision, .. } => return Some(Step::Progress(revision)),
            }
        }
    }
}

/// Identifies the term of a leader, which all its proclamations share.
fn term(leader: &Option<Record>) -> Option<(i64, &[u8])> {
    leader.as_ref().map(|leader| (leader.create_revision(), leader.key()))
}

/// Waits until the key leaves its queue without being deleted. Never returns if `record` is `None`.
async fn wait_until_dequeued(node: &Node, record: Option<&Record>) {
    let Some(record) = record else { return std::future::pending().await };
    let mut waiter = node.waiters().listen(Bytes::copy_from_slice(record.key()));
    loop {
        waiter.key_status.borrow_and_update();
        let now = node.replica.view().get(record.key());
        let exists = now.is_some_and(|it| it.create_revision() == record.create_revision());
        if exists && !node.is_place(record) {
            return;
        }
        if waiter.key_status.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
