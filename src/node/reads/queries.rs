//! What the layers above read from the state machine besides keys: queues, alarms and cluster time.
//!
//! The applier locks the machine for each command, and by default shares one thread with all calls. So a long
//! read would delay applies, with or without the lock. Each query here copies a bounded amount under the lock.
//! What one query returns belongs to one state of the machine.

use crate::Node;
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_mvcc::{HashKv, Record, View};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Alarm, Candidacy, ForcedRelease, GivenUpHold, Machine, PastJob, QueueKey, RequestState,
    RequestSummary, Want,
};

/// The beginning of a queue.
pub struct QueueFront {
    pub keys: Vec<QueueKey>,
    /// The length of the whole queue.
    pub length: usize,
    /// How many places have their turn, and the sum of their weights.
    pub turns: (usize, u64),
    /// Cluster time.
    pub now: Timestamp,
}

impl QueueFront {
    pub(super) fn read(machine: &Machine, name: &[u8], limit: usize) -> QueueFront {
        let (keys, length) = machine.queue(name, limit);
        QueueFront { keys, length, turns: machine.turns_among(name, length), now: machine.now() }
    }
}

/// The position of a fencing token in a queue.
pub struct QueuePosition {
    pub first: Option<QueueKey>,
    /// The place that has the token.
    pub own: Option<QueueKey>,
    /// The number of places before the token's. `None` if no place has it.
    pub ahead: Option<usize>,
    pub length: usize,
    /// Cluster time.
    pub now: Timestamp,
    pub view: View,
}

/// The state of a key that has joined a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaceState {
    Deleted,
    /// The key exists but has left the queue: an application had put it without its lease, which has ended.
    Dequeued,
    Waiting,
    First {
        has_lease: bool,
    },
}

impl Node {
    pub fn alarms(&self) -> Vec<Alarm> {
        self.replica.machine().alarms().collect()
    }

    /// Whether locks are granted from the reserve of a full store.
    pub fn has_open_reserve(&self) -> bool {
        self.replica.machine().is_reserve_open()
    }

    /// For how long a restored cluster still grants no lock, rounded up. Otherwise zero.
    pub fn restore_pause_seconds(&self) -> u64 {
        self.replica.machine().pause_left_seconds().unwrap_or(0)
    }

    /// The time of the newest entry applied here.
    pub fn cluster_time(&self) -> Timestamp {
        self.replica.machine().now()
    }

    /// The hash of the history up to `revision` on this member. Zero or less: up to the present revision.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv, Failure> {
        let (view, version) = (self.replica.view(), self.replica.cluster_version());
        // Runs on a blocking thread, because it reads the whole store.
        let hashed =
            self.replica.in_background(move || view.hash_kv(revision, version.number)).await?;
        Ok(hashed?)
    }

    pub fn has_lease(&self, id: LeaseId) -> bool {
        self.replica.machine().leases().contains(id)
    }

    pub fn granted_ttl_seconds(&self, id: LeaseId) -> Option<i64> {
        self.replica.machine().leases().get(id).map(|lease| lease.ttl_seconds)
    }

    /// The first `limit` keys of the queue `name`.
    pub fn queue_front(&self, name: &[u8], limit: usize) -> QueueFront {
        QueueFront::read(&self.replica.machine(), name, limit)
    }

    pub fn first_in_queue(&self, name: &[u8]) -> Option<QueueKey> {
        self.queue_front(name, 1).keys.pop()
    }

    /// Whether the place `key` of the queue `name` waits, or would have to if it joined now.
    pub fn would_wait(&self, name: &[u8], key: &[u8]) -> bool {
        self.replica.machine().holders(name).would_wait(key)
    }

    pub fn queue_position(&self, name: &[u8], token: Option<i64>) -> QueuePosition {
        let machine = self.replica.machine();
        let (mut keys, length) = machine.queue(name, 1);
        let ahead = token.and_then(|token| machine.queue_ahead(name, token));
        let own = token.and_then(|token| machine.place_at(name, token));
        QueuePosition {
            first: keys.pop(),
            own,
            ahead,
            length,
            now: machine.now(),
            view: self.replica.view(),
        }
    }

    /// The state of the `key` that was created at `create_revision`, with the present revision and its index in the log.
    pub fn place_state(&self, key: &[u8], create_revision: i64) -> (PlaceState, i64, u64) {
        let machine = self.replica.machine();
        let view = self.replica.view();
        let record = view.get(key).filter(|it| it.create_revision() == create_revision);
        let state = match (record, machine.holders_beside(key).filter(|it| it.has_turn(key))) {
            (None, _) => PlaceState::Deleted,
            (Some(record), _) if !machine.is_place(&record) => PlaceState::Dequeued,
            (Some(_), None) => PlaceState::Waiting,
            (Some(record), Some(holders)) => {
                PlaceState::First { has_lease: holders.holds(&record) }
            }
        };
        (state, view.revision(), self.replica.shared.visible_index())
    }

    /// Whether `record` is a place in a queue, or was one before it was deleted.
    pub fn is_place(&self, record: &Record) -> bool {
        self.replica.machine().is_place(record)
    }

    /// See [`Machine::candidacy`].
    pub fn candidacy(&self, record: &Record) -> Option<Candidacy> {
        self.replica.machine().candidacy(record)
    }

    /// `None` if the lease has no session.
    pub fn session_epoch(&self, lease: LeaseId) -> Option<u64> {
        self.replica.machine().session(lease).map(|session| session.epoch)
    }

    pub fn requests(&self, lease: LeaseId) -> Vec<RequestSummary> {
        self.replica.machine().requests(lease).collect()
    }

    pub fn request_state(&self, lease: LeaseId, id: u64) -> Option<RequestState> {
        self.replica.machine().request(lease, id)
    }

    pub fn request_names(&self, lease: LeaseId, id: u64) -> Vec<bytes::Bytes> {
        self.replica.machine().request_names(lease, id)
    }

    pub fn is_busy_for(&self, want: &Want) -> bool {
        self.replica.machine().is_busy_for(want)
    }

    /// The newest release of a place with this token by another client.
    pub fn forced_release_of(&self, token: i64) -> Option<ForcedRelease> {
        self.replica.machine().forced_releases().find(|it| it.token == token).cloned()
    }

    pub fn past_jobs(&self, name: &[u8]) -> Vec<PastJob> {
        self.replica.machine().past_jobs(name)
    }

    pub fn is_recorded_as_released(&self, hold: &GivenUpHold, user: &str) -> bool {
        self.replica.machine().is_recorded_as_released(hold, user)
    }

    pub fn recent_jobs(
        &self,
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Vec<u8>, PastJob)> {
        self.replica.machine().recent_jobs(limit, is_wanted)
    }

    /// The newest `limit` releases of the lock `name` by other clients than its holder, or only those of `token`.
    pub fn forced_releases(
        &self,
        name: &[u8],
        token: Option<i64>,
        limit: usize,
    ) -> Vec<ForcedRelease> {
        let matches =
            |it: &&ForcedRelease| it.name == name && token.is_none_or(|token| it.token == token);
        self.replica.machine().forced_releases().filter(matches).take(limit).cloned().collect()
    }
}
