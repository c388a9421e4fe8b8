//! The operations of our own Locks API: acquire, release and list locks.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::QueueServices;
use crate::etcd::call::{self, EnterFailure, GrantUndo, Granted};
use crate::etcd::request::{IfTaken, Request};
use holdfast_base::types::{LeaseId, Timestamp};
use holdfast_mvcc::Record;
use holdfast_node::{Caller, LockQuery, Node, QueueFront, QueuePosition};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{
    Command, ForcedRelease, QueueKey, ReleaseFrom, Reply, RequestRelease, names_lease,
    names_request, queue_key,
};

/// The maximum number of waiters to return for one lock.
pub const MAX_WAITERS_SHOWN: usize = 1_000;
/// The maximum number of waiters to return for each lock in a list.
const MAX_WAITERS_LISTED: usize = 16;
/// The maximum number of forced releases to return for one lock.
const MAX_FORCED_SHOWN: usize = 16;
/// How many queues a list call checks at most. Keys of applications can look like queues.
pub(crate) const MAX_QUEUES_SCANNED: usize = 10_000;
/// How long to wait until the holder has received a release request.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Locks whose names begin with `prefix` and come after `after`, at most `max_locks`.
pub async fn list(
    node: &Node,
    prefix: Bytes,
    after: Option<Bytes>,
    max_locks: usize,
) -> Result<LockList, Failure> {
    let read_at = node.reader.read_time().await?;
    let (max_queues, max_keys) = (MAX_QUEUES_SCANNED, 1 + MAX_WAITERS_LISTED);
    let page = node.lock_page(LockQuery { prefix, after, max_locks, max_queues, max_keys }).await;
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
        let holder = first.filter(|first| first.holds);
        NotGranted { holder, ahead: ahead.unwrap_or(length), now }
    }
}

/// Returns the state of the queue if a call with `lease` would have to wait. Uses a linearizable read instead of a
/// write, because try-lock calls may be frequent.
async fn busy(
    node: &Node,
    name: &Bytes,
    lease: LeaseId,
) -> Result<Option<NotGranted>, EnterFailure> {
    node.reader.read_barrier().await.map_err(EnterFailure::Failed)?;
    let own = queue_key(name, lease);
    let is_busy = node.would_wait(name, &own);
    // Another call with this lease may be in the queue.
    let token = node.replica.view().get(&own).map(|own| own.create_revision());
    Ok(is_busy.then(|| NotGranted::read_local(node, name, token)))
}

/// The result of a call that waits for a lock.
type AcquireResult = Result<(Granted, GrantUndo), NotGranted>;

/// Acquires a lock for a call of our own API, or returns the current holder. It waits at most for `wait`, or else as long as
/// the call lasts.
pub async fn acquire(
    queues: &QueueServices,
    mut request: Request,
    wait: Option<Duration>,
) -> Result<AcquireResult, EnterFailure> {
    let is_try = wait == Some(Duration::ZERO);
    let (node, name) = (&queues.node, request.name.clone());
    if is_try && let Some(busy) = busy(node, &name, request.lease).await? {
        return Ok(Err(busy));
    }
    let (joined, join_receiver) = oneshot::channel();
    request.kind.replace_if_taken(if is_try { IfTaken::GiveUp } else { IfTaken::Report(joined) });
    let mut entering = pin!(call::enter(queues, request));
    let entered = match wait.filter(|_| !is_try) {
        Some(timeout) => match tokio::time::timeout(timeout, &mut entering).await {
            Ok(entered) => entered,
            Err(_) => return result_after_timeout(node, &name, entering, join_receiver).await,
        },
        None => entering.await,
    };
    match entered {
        Ok(granted) => Ok(Ok(granted)),
        Err(EnterFailure::Busy) => Ok(Err(NotGranted::read_local(node, &name, None))),
        Err(failure) => Err(failure),
    }
}

/// The result of a call whose wait has timed out. Dropping `entering` undoes the call.
///
/// The call reports "not granted" only after its position is known, because its lease may already hold the lock
/// from an earlier call.
async fn result_after_timeout(
    node: &Node,
    name: &Bytes,
    entering: impl Future<Output = Result<(Granted, GrantUndo), EnterFailure>>,
    join_receiver: oneshot::Receiver<i64>,
) -> Result<AcquireResult, EnterFailure> {
    let result = async {
        // No place is sent for a call that does not wait. Then only its result matters.
        if let Ok(token) = join_receiver.await {
            let place = NotGranted::read_local(node, name, Some(token));
            if place.ahead > 0 {
                return Ok(Err(place));
            }
        }
        entering.await.map(Ok)
    };
    let unknown = |_| Err(EnterFailure::Failed(Failure::Unknown));
    tokio::time::timeout(node.limits().call_timeout, result).await.unwrap_or_else(unknown)
}

/// The result of releasing a place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseResult {
    Done,
    /// The place belonged to another client. The release was recorded.
    OwnedByOther,
    /// There was no place with the token.
    Gone,
}

/// Releases the place with this token.
pub async fn release(
    node: &Node,
    caller: Caller,
    release: ReleaseFrom,
) -> Result<ReleaseResult, Failure> {
    let command = Command::ReleaseFrom(release);
    match node.logins.propose_for(caller, command).await?.reply {
        Reply::Left(true) => Ok(ReleaseResult::Done),
        Reply::ReleasedByOther => Ok(ReleaseResult::OwnedByOther),
        Reply::Left(false) => Ok(ReleaseResult::Gone),
        other => unreachable!("a release was answered with {other:?}"),
    }
}

/// The result of asking a holder to release its lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseRequestResult {
    pub token: i64,
    /// Whether the holder has received the request over a stream, or has already left the queue.
    pub delivered: bool,
    /// `None` if it has left the queue.
    pub holder: Option<QueueKey>,
}

/// Asks a holder, or a waiter of a session, to leave; `None` if no such place has this token.
pub async fn request_release(
    node: &Node,
    caller: Caller,
    request: RequestRelease,
) -> Result<Option<ReleaseRequestResult>, Failure> {
    let name = request.name.clone();
    let reply = node.logins.propose_for(caller, Command::RequestRelease(request)).await?.reply;
    let Reply::ReleaseRequested(reply) = reply else {
        unreachable!("a request for a release is answered with the holder")
    };
    let Some((key, token)) = reply else { return Ok(None) };
    let mut waiter = node.waiters().listen(key);
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    loop {
        waiter.key_status.borrow_and_update();
        let Some(holder) = node.queue_position(&name, Some(token)).own else {
            return Ok(Some(ReleaseRequestResult { token, delivered: true, holder: None }));
        };
        let request = holder.info.as_ref().and_then(|info| info.release_request.as_ref());
        let is_pending = request.is_some_and(|it| !it.delivered);
        let delivered = request.is_some_and(|it| it.delivered);
        if !is_pending
            || tokio::time::timeout_at(deadline, waiter.key_status.changed()).await.is_err()
        {
            return Ok(Some(ReleaseRequestResult { token, delivered, holder: Some(holder) }));
        }
    }
}

/// Whether the key is attached to the lease that it names. A detached candidate cannot lead.
pub fn is_attached(record: &Record) -> bool {
    names_lease(record.key(), record.lease()) || names_request(record.key(), record.lease())
}
