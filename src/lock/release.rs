//! Releases a place by its token, or asks its client to do so.

use std::time::Duration;

use tokio::time::Instant;

use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, QueueKey, Release, Reply, RequestRelease};

/// How long to wait until the holder has received a release request.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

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
    release: Release,
) -> Result<ReleaseResult, Failure> {
    let command = Command::Release(release);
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
