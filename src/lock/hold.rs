//! The server's side of a Hold stream: a lease, a lock and its notifications in one.
//!
//! The client sends pings, and each ping renews the lock's lease. So that the client can stop in time, this member
//! notifies it when the lock is lost, when another client requests its release, and when the lease has been
//! unconfirmed for so long that it may expire. Lease time is measured on this member's clock from before the
//! renewal was proposed, so a warning errs on the early side.
//!
//! If the stream breaks while the call waits, everything it has created is undone, unless the client has asked to
//! keep its place. If it breaks later, the lease is left to expire: the holder may still be working, and may continue
//! with its lease over another stream.
//!
//! A leaderless member ends the streams that wait. Those of holders stay open: the wrapper of release 0.2.0 fails
//! after some seconds of quick refusals.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};

use super::QueueServices;
use super::call::{self, EnterFailure, Granted, wait_for_deadline};
use super::locks::{self, NotGranted, Wait};
use super::request::{JoinInfo, Kind, Request, Terms};
use holdfast_base::mutant;
use holdfast_base::sync::until_true;
use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::CallMemory;
use holdfast_node::{Cadence, Caller, Node, Waiter};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, ForcedRelease, Principal, Release, ReleaseRequest, Reply};

/// The maximum number of unsent messages. When the queue is full, the stream blocks and its lease expires.
pub const MAX_QUEUED_MESSAGES: usize = 16;

/// How often the position of a waiter is checked.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two attempts to renew a lease.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct Open {
    pub caller: Caller,
    pub name: Bytes,
    /// [`LeaseId::NONE`] lets the server create one.
    pub lease: LeaseId,
    pub ttl_seconds: i64,
    pub owner: String,
    pub client: String,
    pub wait: Wait,
    /// See [`Kind`]. The client then renews its lease while it waits.
    pub keep_place: bool,
    /// See [`Request::memory`].
    pub memory: CallMemory,
}

/// A message from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FromClient {
    Ping(u64),
    Release,
}

/// A message to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToClient {
    Queued { lease: LeaseId, place: NotGranted },
    Granted { granted: Granted, left: Duration },
    Renewed { ping: u64, ttl_seconds: i64 },
    RevokeRequested { by: String, reason: String },
    Uncertain { left: Duration },
    Lost(Loss),
    Released { released: bool },
    NotGranted(NotGranted),
}

/// Why a client has lost its lock or its place in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    pub cause: Cause,
    /// A human-readable explanation.
    pub reason: String,
    /// The authenticated user who released the lock; empty if no client did, or without authentication.
    pub user: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    LeaseEnded,
    /// Released by a call of the holder or of another client.
    Released,
    Forced,
    KeyDeleted,
    /// The key was put again without its lease.
    Detached,
    /// The lease was not confirmed before it could expire.
    Unconfirmed,
    /// A waiter sent no ping.
    Silent,
}

impl Cause {
    pub(super) fn with_reason(self, reason: &str) -> Loss {
        Loss { cause: self, reason: reason.to_owned(), user: String::new() }
    }
}

/// Serves one stream until its last message is sent or the client disconnects.
pub async fn run<A>(
    queues: QueueServices,
    open: Open,
    from_client: A,
    to_client: mpsc::Sender<ToClient>,
) -> Result<(), EnterFailure>
where
    A: Stream<Item = FromClient> + Unpin + Send,
{
    let _open = queues.node.replica.meters().sessions.enter();
    let mut session = Session {
        node: queues.node.clone(),
        name: open.name.clone(),
        from_client: Some(from_client),
        to_client,
    };
    match session.wait(&queues, open).await? {
        Some((granted, confirmed_at)) => session.hold(granted, confirmed_at).await,
        None => Ok(()),
    }
}

struct Session<A> {
    node: Arc<Node>,
    name: Bytes,
    /// `None` after the client has closed its side.
    from_client: Option<A>,
    to_client: mpsc::Sender<ToClient>,
}

/// Why a client stops waiting.
#[derive(Clone, Copy)]
enum StopReason {
    TimedOut,
    Release,
}

/// A renewal in progress.
struct PendingRenewal {
    ping: u64,
    started_at: Instant,
    result: Pin<Box<dyn Future<Output = Result<Option<i64>, Failure>> + Send>>,
}

impl<A: Stream<Item = FromClient> + Unpin + Send> Session<A> {
    /// Sends a message to the client, unless it has disconnected.
    async fn send(&mut self, message: ToClient) {
        // A closed channel is handled where `closed` is awaited.
        let _ = self.to_client.send(message).await;
    }

    /// The next message of the client. Never returns after the client has closed its side.
    async fn next_message(&mut self) -> FromClient {
        loop {
            let Some(from_client) = &mut self.from_client else {
                return std::future::pending().await;
            };
            match from_client.next().await {
                Some(message) => return message,
                None => self.from_client = None,
            }
        }
    }

    /// Waits for the lock. Returns the grant and the instant from which its lease's TTL counts; `None` if the
    /// stream has ended.
    async fn wait(
        &mut self,
        queues: &QueueServices,
        open: Open,
    ) -> Result<Option<(Granted, Instant)>, EnterFailure> {
        let opened = Instant::now();
        if open.wait == Wait::Never
            && let Some(busy) = locks::busy(&self.node, &open.name, open.lease).await?
        {
            self.send(ToClient::NotGranted(busy)).await;
            return Ok(None);
        }
        let (joined, mut join_receiver) = oneshot::channel();
        let mut deadline = match open.wait {
            Wait::For(timeout) => opened.checked_add(timeout),
            Wait::Never | Wait::Unbounded => None,
        };
        let mut entering = pin!(call::enter(queues, request(open, joined)));
        let mut stopping = self.node.replica.stopping();
        let mut position_timer = tokio::time::interval(POSITION_INTERVAL);
        position_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut awaits_place = true;
        let mut place: Option<JoinInfo> = None;
        let mut sent_ahead = None;
        let mut last_ping = opened;
        // Set once the wait should end. It ends only after the client's position is known, because its lease may
        // already hold the lock from an earlier call.
        let mut stop_reason = None;
        let granted = loop {
            let to_client = self.to_client.clone();
            tokio::select! {
                biased;
                result = &mut entering => match result {
                    // No undo is needed: a client keeps the stream open as long as it holds the lock, so it cannot
                    // miss the grant.
                    Ok((granted, _)) => break granted,
                    Err(EnterFailure::Busy) => {
                        self.send(ToClient::NotGranted(NotGranted::read_local(&self.node, &self.name, None))).await;
                        return Ok(None);
                    }
                    Err(failure) => return Err(failure),
                },
                () = to_client.closed() => return Ok(None),
                joined = &mut join_receiver, if awaits_place => {
                    awaits_place = false;
                    place = joined.ok();
                }
                () = wait_for_deadline(deadline) => {
                    if stop_reason.is_some() {
                        return Err(EnterFailure::Failed(Failure::Unknown));
                    }
                    stop_reason = Some(StopReason::TimedOut);
                    deadline = Instant::now().checked_add(self.node.limits().call_timeout);
                }
                _ = position_timer.tick() => {}
                () = until_true(&mut stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                // Last, so that many pings do not delay the other branches.
                message = self.next_message() => match message {
                    FromClient::Ping(_) => {
                        last_ping = Instant::now();
                        sent_ahead = None;
                    }
                    FromClient::Release => (stop_reason, deadline) = (Some(StopReason::Release), None),
                },
            }
            let Some(place) = &place else { continue };
            let token = place.create_revision;
            let now = NotGranted::read_local(&self.node, &self.name, Some(token));
            match stop_reason {
                Some(StopReason::Release) => {
                    self.release(token, now.ahead == 0).await?;
                    return Ok(None);
                }
                // Time out only if other keys are ahead; otherwise the call is about to be granted or to fail.
                // Returning drops `entering`, which undoes the call.
                Some(StopReason::TimedOut) if now.ahead > 0 => {
                    self.send(ToClient::NotGranted(now)).await;
                    return Ok(None);
                }
                _ => {}
            }
            if last_ping.elapsed() > seconds(place.lease_ttl_seconds) {
                let silent = Cause::Silent.with_reason("no ping for the length of the TTL");
                self.send(ToClient::Lost(silent)).await;
                return Ok(None);
            }
            if sent_ahead != Some(now.ahead) {
                sent_ahead = Some(now.ahead);
                self.send(ToClient::Queued { lease: place.lease, place: now }).await;
            }
        };
        if let Some(StopReason::Release) = stop_reason {
            self.release(granted.create_revision, true).await?;
            return Ok(None);
        }
        if let Some(renewed) = granted.renewed {
            return Ok(Some((granted, renewed)));
        }
        Ok(self.confirm(&granted).await?.map(|confirmed_at| (granted, confirmed_at)))
    }

    /// Renews the client's own lease before the grant is sent. Returns `None` if the client disconnects, but does
    /// not release the lock, because the client may have held it before this stream.
    async fn confirm(&mut self, granted: &Granted) -> Result<Option<Instant>, EnterFailure> {
        let mut leaderless = self.node.replica.watch_leaderless();
        loop {
            let started_at = Instant::now();
            let renewed = tokio::select! {
                renewed = self.node.leases.lease_renew_for(granted.lease, &granted.key) => renewed,
                () = self.to_client.closed() => return Ok(None),
                () = until_true(&mut leaderless) => return Err(EnterFailure::Failed(Failure::NoLeader)),
            };
            match renewed {
                Ok(Some(_)) => return Ok(Some(started_at)),
                Ok(None) => return Err(EnterFailure::Expired),
                Err(Failure::Stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Serves a holder whose lease is valid for at least its TTL from `confirmed_at`.
    async fn hold(
        &mut self,
        granted: Granted,
        mut confirmed_at: Instant,
    ) -> Result<(), EnterFailure> {
        let node = self.node.clone();
        let ttl = seconds(granted.lease_ttl_seconds);
        // Subscribe before reading the state, so that no change is missed in between.
        let mut waiter = node.waiters().listen(granted.key.clone());
        let mut stopping = node.replica.stopping();
        if self.report_if_lost(&granted, &waiter).await {
            return Ok(());
        }
        let left = ttl.saturating_sub(confirmed_at.elapsed());
        self.send(ToClient::Granted { granted: granted.clone(), left }).await;
        let mut renewal: Option<PendingRenewal> = None;
        let mut next_ping = None;
        let mut cadence = Cadence::since(Instant::now());
        let mut uncertain = false;
        let mut last_request: Option<ReleaseRequest> = None;
        loop {
            waiter.key_status.borrow_and_update();
            if self.report_if_lost(&granted, &waiter).await {
                return Ok(());
            }
            if let Some(request) = node.release_request(&granted.key) {
                let is_repeated = last_request.as_ref().is_some_and(|old| {
                    ReleaseRequest { delivered: request.delivered, ..old.clone() } == request
                });
                if !is_repeated {
                    let (by, reason) = (request.by.clone(), request.reason.clone());
                    self.send(ToClient::RevokeRequested { by, reason }).await;
                    if !request.delivered {
                        report_delivery(&node, &granted);
                    }
                    last_request = Some(request);
                }
            }
            if renewal.is_none()
                && let Some(ping) = next_ping.take()
            {
                let tick = node.leases.renewal_tick(&mut cadence);
                let pause = tick.map_or(Duration::ZERO, |tick| tick - Instant::now());
                renewal = Some(renew(&node, &granted, ping, pause));
            }
            let renewal_done = async {
                match &mut renewal {
                    Some(renewal) => (&mut renewal.result).await,
                    None => std::future::pending().await,
                }
            };
            let notify_at = confirmed_at + if uncertain { ttl } else { ttl * 2 / 3 };
            let to_client = self.to_client.clone();
            tokio::select! {
                biased;
                result = renewal_done => {
                    let Some(PendingRenewal { ping, started_at, .. }) = renewal.take() else { continue };
                    match result {
                        Ok(Some(ttl_seconds)) => {
                            // The lease exists, but the key may be deleted.
                            if self.report_if_lost(&granted, &waiter).await {
                                return Ok(());
                            }
                            confirmed_at = started_at;
                            uncertain = false;
                            self.send(ToClient::Renewed { ping, ttl_seconds }).await;
                        }
                        Ok(None) => {
                            // If the key is deleted, `report_if_lost` finds out why and reports that.
                            if !self.report_if_lost(&granted, &waiter).await {
                                let ended = Cause::LeaseEnded.with_reason("the lease ended");
                                self.send(ToClient::Lost(ended)).await;
                            }
                            return Ok(());
                        }
                        Err(failure) => {
                            tracing::debug!(%failure, "lease of a hold not renewed yet");
                            renewal = Some(renew(&node, &granted, ping, RETRY_DELAY));
                        }
                    }
                }
                _ = waiter.key_status.changed() => {}
                () = to_client.closed() => return Ok(()),
                () = tokio::time::sleep_until(notify_at) => {
                    if uncertain {
                        let reason = "the lease was not confirmed before its time ran out";
                        self.send(ToClient::Lost(Cause::Unconfirmed.with_reason(reason))).await;
                        return Ok(());
                    }
                    uncertain = true;
                    let left = ttl.saturating_sub(confirmed_at.elapsed());
                    self.send(ToClient::Uncertain { left }).await;
                }
                () = until_true(&mut stopping) => return Err(EnterFailure::Failed(Failure::Stopping)),
                // Last, as in `wait`.
                message = self.next_message() => match message {
                    FromClient::Ping(ping) => next_ping = Some(ping),
                    FromClient::Release => return self.release(granted.create_revision, true).await,
                },
            }
        }
    }

    /// If the holder has lost the lock, sends it the reason and returns true.
    async fn report_if_lost(&mut self, granted: &Granted, waiter: &Waiter<'_>) -> bool {
        let was_released = waiter.key_status.borrow().released == Some(granted.create_revision);
        let loss = find_loss(&self.node, &self.name, granted, was_released);
        let Some(loss) = loss else { return false };
        self.send(ToClient::Lost(loss)).await;
        true
    }

    /// Removes the client from the queue. `held` is true for a holder and false for a waiter.
    async fn release(&mut self, token: i64, held: bool) -> Result<(), EnterFailure> {
        let release = Release { name: self.name.clone(), token, forced: None };
        let release = Command::Release(release);
        // Retried until it succeeds, even if the client has disconnected. Proposed with the server's permissions,
        // because a stream may always release its own lock, even if the user's permissions have changed.
        let released =
            match self.node.proposer.propose_untimed(Some(Principal::Server), release).await {
                Ok(applied) => held && applied.reply == Reply::Left(true),
                Err(failure) => return Err(EnterFailure::Failed(failure)),
            };
        self.send(ToClient::Released { released }).await;
        Ok(())
    }
}

/// The call that acquires the lock for a stream.
fn request(open: Open, joined: oneshot::Sender<JoinInfo>) -> Request {
    let Open { caller, name, lease, ttl_seconds, owner, client, wait, keep_place, memory } = open;
    let kind = Kind::Hold {
        terms: Terms { owner, ttl_seconds, if_taken: wait.if_taken(joined) },
        keep_place,
    };
    Request { caller, name, lease, client, until: None, kind, memory }
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

fn renew(node: &Arc<Node>, granted: &Granted, ping: u64, pause: Duration) -> PendingRenewal {
    let (node, lease, key) = (node.clone(), granted.lease, granted.key.clone());
    let ttl_seconds = granted.lease_ttl_seconds;
    let result = async move {
        tokio::time::sleep(pause).await;
        if mutant::is("hold-renewal-unproposed") {
            return Ok(Some(ttl_seconds));
        }
        node.leases.lease_renew_for(lease, &key).await
    };
    PendingRenewal { ping, started_at: Instant::now(), result: result.boxed() }
}

/// Records that the holder has received the request to release its lock.
fn report_delivery(node: &Arc<Node>, granted: &Granted) {
    let Granted { key, create_revision, .. } = granted.clone();
    let proposing = node.clone();
    node.replica.spawn(async move {
        let command = Command::AckReleaseRequest { key, create_revision };
        if let Err(failure) = proposing.proposer.propose(None, command).await {
            tracing::debug!(%failure, "the receipt of a release request was not recorded");
        }
    });
}

/// Why the holder has lost the lock; `None` while it holds it.
fn find_loss(node: &Node, name: &Bytes, granted: &Granted, was_released: bool) -> Option<Loss> {
    let record = node.replica.view().get(&granted.key);
    if let Some(record) = record.filter(|it| it.create_revision() == granted.create_revision) {
        let is_detached = record.lease() != granted.lease;
        return is_detached
            .then(|| Cause::Detached.with_reason("the key was taken from its lease"));
    }
    let forced = node.forced_releases(name, Some(granted.create_revision), 1);
    Some(match forced.first() {
        Some(forced) => loss_from_release(forced),
        None if was_released => Cause::Released.with_reason("it was released by a call"),
        None if node.has_lease(granted.lease) => {
            Cause::KeyDeleted.with_reason("the key was deleted")
        }
        None => Cause::LeaseEnded.with_reason("the lease ended"),
    })
}

/// The message for a holder whose lock was released by another client.
pub(super) fn loss_from_release(forced: &ForcedRelease) -> Loss {
    let ForcedRelease { by, reason, releaser, .. } = forced;
    let mut text = match by.as_str() {
        "" => format!("taken by force: {reason}"),
        by => format!("taken by {by}: {reason}"),
    };
    let Some(releaser) = releaser else {
        return Cause::Forced.with_reason(&text);
    };
    if !releaser.by_force {
        text = format!("released by another client, at {}", releaser.client);
    }
    if !releaser.user.is_empty() {
        text += &format!(" (user {})", releaser.user);
    }
    let cause = if releaser.by_force { Cause::Forced } else { Cause::Released };
    Loss { cause, reason: text, user: releaser.user.clone() }
}
