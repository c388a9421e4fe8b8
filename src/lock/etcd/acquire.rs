//! `Locks/Acquire` and `Elections/Campaign` of `holdfast.v1`: the steps of [etcd's Lock](super::run), with these differences.
//!
//! - The caller can limit its wait, or only try. It then receives the holder and its own position.
//! - It can choose the TTL of a lease that the server creates, count its holds, and keep its place beyond the call.
//! - It receives the reason if an operator removes its place.
//! - The call fails when this member is leaderless, so that its client continues on another member. A place on the client's own
//!   lease then stays, as it does when the member stops.
//! - It is refused beside etcd's `RWMutex`, instead of waiting for it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::call::{Call, EnterFailure, GrantUndo, Granted, Request};
use super::place::Place;
use crate::QueueServices;
use crate::inspect::locks::NotGranted;
use crate::session::leader::loss::loss_from_release;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Join, Rejection, SessionRejection, queue_key};

/// What these calls have in addition to a [`Request`].
#[derive(Debug)]
pub struct Terms {
    /// The TTL of a lease that the server creates.
    pub ttl_seconds: i64,
    /// Identifies one hold of a reentrant lock. It is empty if the client does not count holds.
    pub hold: String,
    /// Whether a place on the client's own lease stays however the call ends.
    pub keep_place: bool,
}

/// What a call does if the lock is not free.
enum IfTaken {
    GiveUp,
    /// It sends its token first.
    Wait(oneshot::Sender<i64>),
}

/// The result of a call that waits for a lock.
type AcquireResult = Result<(Granted, GrantUndo), NotGranted>;

/// Acquires a lock for a call of our own API, or returns the current holder. It waits at most for `wait`, or else as long as
/// the call lasts.
pub async fn acquire(
    queues: &QueueServices,
    request: Request,
    terms: Terms,
    wait: Option<Duration>,
) -> Result<AcquireResult, EnterFailure> {
    let is_try = wait == Some(Duration::ZERO);
    let (node, name) = (&queues.node, request.name.clone());
    if is_try && let Some(busy) = busy(node, &name, request.lease).await? {
        return Ok(Err(busy));
    }
    let (joined, join_receiver) = oneshot::channel();
    let if_taken = if is_try { IfTaken::GiveUp } else { IfTaken::Wait(joined) };
    let mut entering = pin!(enter(queues, request, terms, if_taken));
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

async fn enter(
    queues: &QueueServices,
    request: Request,
    terms: Terms,
    if_taken: IfTaken,
) -> Result<(Granted, GrantUndo), EnterFailure> {
    let mut leaderless = queues.node.replica.watch_leaderless();
    if *leaderless.borrow() {
        return Err(EnterFailure::Failed(Failure::NoLeader));
    }
    let (call, response) = Call::new(queues, request);
    let was_leaderless = Arc::<AtomicBool>::default();
    queues.node.replica.spawn(run(call, terms, if_taken, was_leaderless.clone()));
    // It must outlive the `select`, because dropping it cancels the call.
    let mut response = pin!(response);
    tokio::select! {
        biased;
        entered = &mut response => entered,
        () = until_true(&mut leaderless) => {
            was_leaderless.store(true, Ordering::Release);
            Err(EnterFailure::Failed(Failure::NoLeader))
        }
    }
}

/// `was_leaderless` is set before the call is cancelled for that reason.
async fn run(mut call: Call, terms: Terms, if_taken: IfTaken, was_leaderless: Arc<AtomicBool>) {
    let steps = async {
        let lease = call.lease(terms.ttl_seconds).await?;
        let join = Join {
            owner: Some(call.request.owner.clone()),
            owns_lease: call.has_server_lease(),
            only_if_free: matches!(if_taken, IfTaken::GiveUp),
            ..call.request.join(lease)
        };
        let place = call.join(join, terms.hold).await?;
        // Check and Watch would report its caller as the holder while the call still waits.
        if !place.joined_as_holder && place.is_behind_rw_mutex() {
            let refusal = Rejection::from(SessionRejection::BesideRwMutex);
            return Err(EnterFailure::Failed(refusal.into()));
        }
        // A call that has ended before its entry was applied keeps nothing: its client may be done with the lock.
        let may_keep_place = !call.has_server_lease() && !call.is_cancelled();
        if may_keep_place && terms.keep_place {
            call.keep(&place);
        }
        match if_taken {
            // A caller whose wait has ended waits for the token, or for the end of its sender.
            _ if place.joined_as_holder => drop(if_taken),
            IfTaken::GiveUp => return Err(EnterFailure::Busy),
            // The receiver may have been dropped.
            IfTaken::Wait(token) => _ = token.send(place.key.create_revision),
        }
        let granting = async {
            let revision = place.wait().await?;
            place.confirm().await?;
            Ok(place.granted_at(revision))
        };
        match call.unless_abandoned(granting).await {
            Ok(granted) => call.answer(granted).await,
            Err(EnterFailure::Expired) => Err(explain_end(&place).await),
            Err(EnterFailure::Cancelled)
                if may_keep_place && was_leaderless.load(Ordering::Acquire) =>
            {
                call.keep(&place);
                Err(EnterFailure::Cancelled)
            }
            Err(failure) => Err(failure),
        }
    };
    if let Err(failure) = steps.await {
        call.undo(failure, None).await;
    }
}

/// Why `place` is gone.
async fn explain_end(place: &Place) -> EnterFailure {
    // The leader may have reported the end before this member has applied it. Without the barrier, only the reason is missing.
    _ = place.node.reader.read_barrier().await;
    let forced = place.node.forced_release_of(place.key.create_revision);
    forced.map_or(EnterFailure::Expired, |it| EnterFailure::Removed(loss_from_release(&it).reason))
}
