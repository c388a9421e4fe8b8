//! Follows locks: the state of each, and then its state after each change.
//!
//! Every member of a group watches the group's lock, so whole states would cost the square of the group for each join. Such a
//! watch gets only the changed holders, while all places hold. Then a place changes only with its key, and each key is read
//! when it is reported, so a report is right even if it repeats an earlier one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::inspect::locks::{LockState, MAX_QUEUES_SCANNED, MAX_WAITERS_SHOWN};
use holdfast_base::types::{KeyRange, Timestamp};
use holdfast_fairness::budget::Charge;
use holdfast_node::{LockQuery, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{QueueKey, queue_name, queue_range};
use holdfast_watch::{Delivery, WatchSpec, WatchStream};

/// The maximum number of locks at the start of a watch.
const MAX_WATCHED_LOCKS: usize = 1_000;
/// What a watch needs for a name in one of its collections, apart from its bytes.
const WATCHED_NAME_BYTES: usize = 64;
/// How often a watch checks what its holders still wait for. The end of such a wait changes no key of the watched lock.
const MISSING_NAMES_INTERVAL: Duration = Duration::from_secs(1);
/// The most bytes of changed keys that are reported by themselves. With their values and owners, they fit into a response.
const MAX_CHANGED_BYTES: usize = 16 << 10;

/// The locks that a watch covers.
#[derive(Debug, Clone)]
pub enum Scope {
    Name(Bytes),
    /// One name, whose changes may be reported as [`Update::Holders`].
    Holders(Bytes),
    Prefix(Bytes),
}

/// What a watch reports.
pub enum Update {
    Lock(LockState),
    Holders(HolderChanges),
}

/// How the holders of a lock differ from those last reported.
pub struct HolderChanges {
    /// New and changed holders, each with the number of places before it.
    pub joined: Vec<(QueueKey, usize)>,
    pub left: Vec<Bytes>,
    /// Cluster time.
    pub now: Timestamp,
}

impl HolderChanges {
    /// The present state of `keys`, or `None` unless that is all that a watcher of `name` lacks.
    fn read(node: &Node, name: &Bytes, keys: &BTreeSet<&[u8]>) -> Option<HolderChanges> {
        if keys.iter().map(|key| key.len()).sum::<usize>() > MAX_CHANGED_BYTES {
            return None;
        }
        let (mut joined, mut left) = (Vec::new(), Vec::new());
        for key in keys {
            let token = node.replica.view().get(key).map(|record| record.create_revision());
            let position = node.queue_position(name, token);
            match position.own.filter(|own| own.record.key() == *key).zip(position.ahead) {
                Some((own, ahead)) if own.holds && own.missing_names.is_empty() => {
                    joined.push((own, ahead));
                }
                Some(_) => return None,
                None => left.push(Bytes::copy_from_slice(key)),
            }
        }
        let state = LockState::read_local(node, name, 0);
        has_only_holders(&state).then_some(HolderChanges { joined, left, now: state.now })
    }
}

/// Whether no place waits, and a response can show all of them.
fn has_only_holders(state: &LockState) -> bool {
    state.length == state.turns.0 && state.length <= MAX_WAITERS_SHOWN
}

impl Scope {
    /// All keys that may be places of these locks.
    pub fn range(&self) -> KeyRange {
        match self {
            Scope::Name(name) | Scope::Holders(name) => queue_range(name),
            Scope::Prefix(prefix) => KeyRange::prefix(prefix),
        }
    }

    fn contains(&self, name: &[u8]) -> bool {
        match self {
            Scope::Name(wanted) | Scope::Holders(wanted) => wanted == name,
            Scope::Prefix(prefix) => name.starts_with(prefix),
        }
    }
}

/// Watches locks: returns the current state of each, then the latest state of each lock that changes.
pub struct LockWatch {
    scope: Scope,
    watch: WatchStream,
    /// The cluster time at the start. The time of the newest entry may be earlier.
    started_at: Timestamp,
    /// The names of locks that may have changed. Their state is read when it is returned.
    pending: VecDeque<Bytes>,
    /// Locks to report even if they are free: the initial set, and those last reported as held.
    reported: BTreeSet<Bytes>,
    /// The locks with a holder that still waits for other names, and how many of those were last reported. They only decrease.
    incomplete: BTreeMap<Bytes, usize>,
    /// When those are checked next.
    next_check: Instant,
    /// Whether the last state that was reported had all places, and each of them held.
    has_reported_only_holders: bool,
    /// For these names.
    charge: Charge,
}

/// Why a watch cannot start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchFailure {
    TooManyLocks(usize),
    Failed(Failure),
}

impl LockWatch {
    pub async fn begin(node: &Node, scope: Scope) -> Result<LockWatch, WatchFailure> {
        let failed = WatchFailure::Failed;
        let started_at = node.reader.read_time().await.map_err(failed)?;
        // Read before the scan, so that the watch reports what changes during it.
        let revision = node.store().revision();
        let names = match &scope {
            Scope::Name(name) | Scope::Holders(name) => vec![name.clone()],
            Scope::Prefix(prefix) => {
                let query = LockQuery {
                    kind: None,
                    prefix: prefix.clone(),
                    after: None,
                    max_locks: MAX_WATCHED_LOCKS,
                    max_queues: 10 * MAX_QUEUES_SCANNED,
                    max_keys: 0,
                };
                node.lock_names(query).await.ok_or(WatchFailure::TooManyLocks(MAX_WATCHED_LOCKS))?
            }
        };
        let mut watch = node.hub().stream(Duration::from_secs(600));
        let spec = WatchSpec::new(scope.range(), revision + 1);
        watch.create(spec).map_err(|_| failed(Failure::TooManyRequests))?;
        let reported = names.iter().cloned().collect();
        Ok(LockWatch {
            scope,
            watch,
            started_at,
            pending: names.into(),
            reported,
            incomplete: BTreeMap::new(),
            next_check: Instant::now(),
            has_reported_only_holders: false,
            charge: Charge::default(),
        })
    }

    /// Charges the watch's memory to the account of `charge`, unless that may have no more.
    pub fn within(mut self, mut charge: Charge) -> Result<LockWatch, WatchFailure> {
        if !charge.grow_lasting(self.memory_bytes()) {
            return Err(WatchFailure::Failed(Failure::TooManyRequests));
        }
        self.watch.charge_to(charge.sibling());
        Ok(LockWatch { charge, ..self })
    }

    /// An estimate, which takes the newest name for typical.
    fn memory_bytes(&self) -> usize {
        let name_bytes = self.pending.back().or(self.reported.last()).map_or(0, Bytes::len);
        (self.pending.len() + self.reported.len() + self.incomplete.len())
            * (WATCHED_NAME_BYTES + name_bytes)
    }

    /// Whether all locks that existed at the start were returned.
    pub fn is_synced(&self) -> bool {
        self.pending.is_empty()
    }

    pub async fn next(&mut self, node: &Node) -> Result<Update, WatchFailure> {
        loop {
            while let Some(name) = self.pending.pop_front() {
                let state = LockState::read_local(node, &name, MAX_WAITERS_SHOWN);
                match state.missing_names() {
                    0 => self.incomplete.remove(&name),
                    missing => self.incomplete.insert(name.clone(), missing),
                };
                if state.queue.iter().any(|key| key.attached) {
                    self.reported.insert(name);
                } else if !self.reported.remove(&name) {
                    continue;
                }
                self.has_reported_only_holders = has_only_holders(&state);
                return Ok(Update::Lock(LockState {
                    now: state.now.max(self.started_at),
                    ..state
                }));
            }
            let delivery = tokio::select! {
                biased;
                () = tokio::time::sleep_until(self.next_check), if !self.incomplete.is_empty() => {
                    self.check_incomplete(node).await;
                    continue;
                }
                delivery = self.watch.next() => delivery,
            };
            match delivery {
                Delivery::Events { events, .. } => {
                    let keys = events.iter().map(|event| event.record.key());
                    let is_watched =
                        |key: &&[u8]| queue_name(key).is_some_and(|it| self.scope.contains(it));
                    let keys: BTreeSet<&[u8]> = keys.filter(is_watched).collect();
                    if let Scope::Holders(name) = &self.scope
                        && self.has_reported_only_holders
                        && !keys.is_empty()
                        && let Some(changes) = HolderChanges::read(node, name, &keys)
                    {
                        // The next whole state must be reported even if the lock is free by then.
                        self.reported.insert(name.clone());
                        let now = changes.now.max(self.started_at);
                        return Ok(Update::Holders(HolderChanges { now, ..changes }));
                    }
                    let names: BTreeSet<&[u8]> = keys.into_iter().filter_map(queue_name).collect();
                    self.pending.extend(names.into_iter().map(Bytes::copy_from_slice));
                    self.charge.resize(self.memory_bytes());
                }
                // The watch fell behind a compaction. Restart from the current state, and also report locks that
                // have disappeared since.
                Delivery::Compacted { .. } => {
                    let mut restarted = LockWatch::begin(node, self.scope.clone()).await?;
                    restarted
                        .pending
                        .extend(self.reported.difference(&restarted.reported).cloned());
                    restarted.reported.append(&mut self.reported);
                    self.charge.resize(0);
                    *self = restarted.within(self.charge.sibling())?;
                }
                Delivery::Progress { .. } => {}
            }
        }
    }

    /// Finds the locks whose holders have got further names.
    async fn check_incomplete(&mut self, node: &Node) {
        for (name, reported) in &self.incomplete {
            if LockState::read_local(node, name, MAX_WAITERS_SHOWN).missing_names() != *reported {
                self.pending.push_back(name.clone());
            }
            tokio::task::consume_budget().await;
        }
        self.next_check = Instant::now() + MISSING_NAMES_INTERVAL;
    }
}
