//! Reads the present state of locks.

use bytes::Bytes;

use holdfast_base::types::Timestamp;
use holdfast_mvcc::Record;
use holdfast_node::{LockQuery, Node, QueueFront, QueuePosition};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{ForcedRelease, QueueKey, RequestKind, names_lease, names_request};

/// The maximum number of waiters to return for one lock.
pub const MAX_WAITERS_SHOWN: usize = 1_000;
/// The maximum number of waiters to return for each lock in a list.
const MAX_WAITERS_LISTED: usize = 16;
/// The maximum number of forced releases to return for one lock.
const MAX_FORCED_SHOWN: usize = 16;
/// How many queues a list call checks at most. Keys of applications can look like queues.
pub(crate) const MAX_QUEUES_SCANNED: usize = 10_000;

/// The state of a lock at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockState {
    pub name: Bytes,
    /// The first places of the queue.
    pub queue: Vec<QueueKey>,
    /// The length of the whole queue.
    pub length: usize,
    /// How many places have their turn, and the sum of their weights.
    pub turns: (usize, u64),
    /// Newest first.
    pub forced: Vec<ForcedRelease>,
    /// Cluster time.
    pub now: Timestamp,
}

impl LockState {
    /// The first holder.
    pub fn holder(&self) -> Option<&QueueKey> {
        self.queue.iter().take(self.turns.0).find(|key| key.holds)
    }

    /// How many names its holders still wait for.
    pub(crate) fn missing_names(&self) -> usize {
        self.queue.iter().map(|key| key.missing_names.len()).sum()
    }

    /// The state of the lock on this member.
    pub fn read_local(node: &Node, name: &Bytes, max_waiters: usize) -> LockState {
        LockState::new(name.clone(), node.queue_front(name, 1 + max_waiters))
    }

    fn new(name: Bytes, QueueFront { keys: queue, length, turns, now }: QueueFront) -> LockState {
        LockState { name, queue, length, turns, forced: Vec::new(), now }
    }
}

pub async fn get(node: &Node, name: &Bytes) -> Result<LockState, Failure> {
    let now = node.reader.read_time().await?;
    let state = LockState::read_local(node, name, MAX_WAITERS_SHOWN);
    Ok(LockState { now, forced: node.forced_releases(name, None, MAX_FORCED_SHOWN), ..state })
}

/// A page of locks at `revision`.
pub struct LockList {
    pub locks: Vec<LockState>,
    /// The name to continue after, if there may be more.
    pub next: Option<Bytes>,
    pub revision: i64,
}

/// Locks whose names begin with `prefix` and come after `after`, at most `max_locks`. For `kind` see [`LockQuery`].
pub async fn list(
    node: &Node,
    prefix: Bytes,
    after: Option<Bytes>,
    kind: Option<RequestKind>,
    max_locks: usize,
) -> Result<LockList, Failure> {
    let read_at = node.reader.read_time().await?;
    let (max_queues, max_keys) = (MAX_QUEUES_SCANNED, 1 + MAX_WAITERS_LISTED);
    let page =
        node.lock_page(LockQuery { prefix, after, kind, max_locks, max_queues, max_keys }).await;
    let now = read_at.max(node.cluster_time());
    let state = |(name, front)| LockState { now, ..LockState::new(name, front) };
    let locks = page.locks.into_iter().map(state).collect();
    Ok(LockList { locks, next: page.next, revision: page.revision })
}

/// The state of the queue for a call that was not granted the lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotGranted {
    pub holder: Option<QueueKey>,
    /// The number of places before the call.
    pub ahead: usize,
    /// Cluster time.
    pub now: Timestamp,
}

impl NotGranted {
    /// The state on this member, for the place with this token or for a new one.
    pub fn read_local(node: &Node, name: &Bytes, token: Option<i64>) -> NotGranted {
        let QueuePosition { first, ahead, length, now, .. } = node.queue_position(name, token);
        let holder =
            first.filter(|first| first.holds).or_else(|| node.proposer.pause_as_holder(name));
        NotGranted { holder, ahead: ahead.unwrap_or(length), now }
    }
}

/// Whether the key is attached to the lease that it names. A detached candidate cannot lead.
pub fn is_attached(record: &Record) -> bool {
    names_lease(record.key(), record.lease()) || names_request(record.key(), record.lease())
}
