//! Holds a lock of Holdfast through `holdfast.v1.Locks/Hold`.
//!
//! This process owns the lease. So when a stream breaks, or its member does not answer a ping, this reopens the
//! stream on the next endpoint, and a waiter keeps its place in the queue. A holder still has the lock if its
//! token is unchanged. The server's warning `Uncertain` is not needed here: the server counts from the arrival
//! of a ping, and this process from the sending, which is earlier.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::endpoints::{Endpoints, has_ended, is_retryable, reason, within};
use super::login::Channel;
use super::{
    HeldPlace, HoldState, OutageTimer, PlaceRequest, RELEASE_TIMEOUT, RETRY_PAUSE, ReleaseResult,
    Session, SessionError, Taken, holder_text, lease, printable, publish, renew_every,
    response_timeout, seconds,
};
use crate::pb::holdfastpb::hold_request::{GiveUp, Open, Ping, Request};
use crate::pb::holdfastpb::hold_response::{Granted, Lost, Released, Renewed, Response};
use crate::pb::holdfastpb::locks_client::LocksClient;
use crate::pb::holdfastpb::{HoldRequest, HoldResponse};

/// Queued messages to the member. It reads them at once, so a full queue means that it does not respond.
const MAX_QUEUED_REQUESTS: usize = 4;
/// The maximum silence of a member while this process waits for the lock.
const QUEUED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the lock or waits for it. Stores the lease in the session as soon as it exists.
pub async fn take(session: &mut Session) -> Result<Taken, SessionError> {
    let Session { endpoints, wanted, lease } = session;
    let started_at = Instant::now();
    let mut outage = wanted.outage();
    loop {
        let id = match lease {
            Some(id) => *id,
            None => *lease.insert(lease::grant(endpoints, wanted).await?.id),
        };
        let wait = wanted.wait.map(|wait| wait.saturating_sub(started_at.elapsed()));
        match enter(endpoints, wanted, id, wait, &mut outage).await {
            Ok(taken) => return Ok(taken),
            // The lease of a waiter may expire while no member is reachable. Queue again with a new lease.
            Err(status) if has_ended(&status) => {
                *lease = None;
                // Only the key may have been deleted, so revoke the lease as well.
                lease::revoke(endpoints, id).await;
                endpoints.record_failure(&status);
            }
            Err(status) if is_retryable(&status) => {
                // An overloaded member is still reachable.
                if status.code() == Code::ResourceExhausted && wanted.wait.is_none() {
                    outage.answered();
                }
                endpoints.record_failure(&status);
            }
            Err(status) => return Err(SessionError::Refused(status)),
        }
        endpoints.turn();
        if outage.expired_after_failure(endpoints.len()) {
            return Err(endpoints.unreachable_error().await);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Takes the lock through the current endpoint.
async fn enter(
    endpoints: &Endpoints,
    wanted: &PlaceRequest,
    lease: i64,
    wait: Option<Duration>,
    outage: &mut OutageTimer,
) -> Result<Taken, Status> {
    let open = Open {
        name: wanted.name.clone().into(),
        owner: wanted.owner.clone(),
        ttl_seconds: wanted.ttl_seconds,
        wait_ms: wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX)),
        lease,
    };
    let mut leaderless = pin!(endpoints.leaderless());
    let mut stream = tokio::select! {
        opened = Stream::open(endpoints.channel(), open, QUEUED_RESPONSE_TIMEOUT) => opened?,
        status = &mut leaderless => return Err(status),
    };
    let mut asked = Some(stream.ping());
    let mut next = Instant::now() + renew_every(wanted.ttl());
    loop {
        let silent = asked.map(|asked| asked + QUEUED_RESPONSE_TIMEOUT);
        let answer = tokio::select! {
            answer = stream.answers.message() => {
                answer?.ok_or_else(|| Status::unavailable("the stream ended"))?
            }
            () = sleep_until(silent.unwrap_or(next)), if silent.is_some() => {
                return Err(Status::deadline_exceeded("the member does not answer"));
            }
            status = &mut leaderless, if silent.is_some() => return Err(status),
            () = sleep_until(next), if silent.is_none() => {
                asked = Some(stream.ping());
                next = Instant::now() + renew_every(wanted.ttl());
                continue;
            }
        };
        outage.answered();
        asked = None;
        leaderless.set(endpoints.leaderless());
        match answer.response {
            Some(Response::Granted(granted)) => {
                let revision = answer.header.map_or(0, |header| header.revision);
                let (endpoints, wanted) = (endpoints.clone(), wanted.clone());
                return Ok(Taken::Granted(held_place(
                    endpoints, wanted, stream, granted, revision,
                )));
            }
            Some(Response::NotGranted(not)) => {
                return Ok(Taken::Busy(holder_text(not.holder.as_ref(), not.position)));
            }
            Some(Response::Lost(Lost { reason, .. })) => return Err(Status::unavailable(reason)),
            // A position in the queue, or a message of a later version.
            _ => {}
        }
    }
}

fn held_place(
    endpoints: Endpoints,
    wanted: PlaceRequest,
    mut stream: Stream,
    granted: Granted,
    revision: i64,
) -> HeldPlace {
    // The remaining time in the grant was correct when it was sent, which is unknown here. So only this ping
    // confirms the lease.
    let asked = stream.ping();
    let (publisher, state) = watch::channel(HoldState::Unconfirmed);
    let (release, released) = oneshot::channel();
    let (key, token) = (granted.key.clone(), granted.token);
    let keeper = HoldKeeper {
        endpoints,
        lease: granted.lease,
        token,
        wanted,
        ttl: seconds(granted.ttl_seconds),
        confirmed: Instant::now(),
        publisher,
        asked: Some(asked),
        next: asked,
    };
    let keeper = tokio::spawn(keeper.run(stream, released));
    HeldPlace { key, token, revision, state, release, keeper }
}

/// One Hold stream.
struct Stream {
    request_sender: mpsc::Sender<HoldRequest>,
    answers: Streaming<HoldResponse>,
    pings: u64,
}

impl Stream {
    async fn open(channel: Channel, open: Open, limit: Duration) -> Result<Stream, Status> {
        let (request_sender, waiting) = mpsc::channel(MAX_QUEUED_REQUESTS);
        send(&request_sender, Request::Open(open));
        let mut client = LocksClient::new(channel);
        let answers = within(limit, client.hold(ReceiverStream::new(waiting))).await?.into_inner();
        Ok(Stream { request_sender, answers, pings: 0 })
    }

    /// Requests a renewal. Returns a time that is not later than the sending.
    fn ping(&mut self) -> Instant {
        self.pings += 1;
        let sent = Instant::now();
        send(&self.request_sender, Request::Ping(Ping { id: self.pings }));
        sent
    }
}

/// Sends a message if the member reads. A member that has ended the stream does not read, but its last messages
/// are still to be received. In all other cases the missing answer reveals the problem.
fn send(request_sender: &mpsc::Sender<HoldRequest>, request: Request) {
    let _ = request_sender.try_send(HoldRequest { request: Some(request) });
}

/// Why a stream needs a replacement, or is no longer used.
enum End {
    /// The last ping is not answered in time, but may be answered later.
    Silent,
    Broken,
    Lost(String),
    /// The command has exited.
    Released,
    /// The command has exited while the stream was not usable.
    ReleasedElsewhere,
}

struct HoldKeeper {
    endpoints: Endpoints,
    wanted: PlaceRequest,
    lease: i64,
    token: i64,
    ttl: Duration,
    /// The lease is valid for at least its TTL from this time.
    confirmed: Instant,
    publisher: watch::Sender<HoldState>,
    /// When the unanswered ping was sent.
    asked: Option<Instant>,
    /// When to send the next ping.
    next: Instant,
}

impl HoldKeeper {
    async fn run(
        mut self,
        mut stream: Stream,
        mut release: oneshot::Receiver<()>,
    ) -> ReleaseResult {
        loop {
            let end = match self.serve(&mut stream, &mut release).await {
                End::Silent => self.replace(&mut stream, true, &mut release).await,
                End::Broken => self.replace(&mut stream, false, &mut release).await,
                end => Err(end),
            };
            match end {
                Ok(()) => {}
                Err(End::Lost(reason)) => return self.lose_and_revoke(reason).await,
                Err(End::ReleasedElsewhere) => {
                    return lease::revoke(&mut self.endpoints, self.lease).await;
                }
                Err(_) => return self.release(stream).await,
            }
        }
    }

    /// Opens the stream again on the next endpoints, one after the other. If the present stream is only silent, its
    /// member may be overloaded. Then the first answer counts, from either stream, and each attempt gets twice as long
    /// as the one before, because the other members may be overloaded too.
    async fn replace(
        &mut self,
        stream: &mut Stream,
        mut is_open: bool,
        release: &mut oneshot::Receiver<()>,
    ) -> Result<(), End> {
        let mut limit = response_timeout(self.ttl);
        loop {
            self.endpoints.turn();
            let mut reopened = pin!(self.reopen(limit));
            let opened = loop {
                let expires = sleep_until(self.confirmed + self.ttl);
                tokio::select! {
                    biased;
                    // Also if the handle was dropped.
                    _ = &mut *release => return Err(End::ReleasedElsewhere),
                    answer = stream.answers.message(), if is_open => match answer {
                        Ok(Some(answer)) => {
                            if let Some(reason) = self.handle(stream.pings, answer.response) {
                                return Err(End::Lost(reason));
                            }
                            if self.asked.is_none() {
                                return Ok(());
                            }
                        }
                        Err(status) if has_ended(&status) => return Err(End::Lost(reason(&status))),
                        Ok(None) | Err(_) => is_open = false,
                    },
                    opened = &mut reopened => break opened,
                    () = expires => {
                        let reason = "its lease was not confirmed before it could expire";
                        return Err(End::Lost(reason.to_owned()));
                    }
                }
            };
            match opened {
                Ok(Ok(opened)) => {
                    *stream = opened;
                    self.asked = Some(stream.ping());
                    return Ok(());
                }
                Ok(Err(reason)) => return Err(End::Lost(reason)),
                // Try the next endpoint while the lease may be valid.
                Err(_) => limit *= 2,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn lost(&self, reason: &str) -> ReleaseResult {
        // The text may contain the reason that a user gave for a forced release.
        let reason = printable(reason);
        publish(&self.publisher, HoldState::Lost(reason.clone()));
        ReleaseResult::Gone(reason)
    }

    /// As [`HoldKeeper::lost`], for a lease that may outlive its key.
    async fn lose_and_revoke(mut self, reason: String) -> ReleaseResult {
        let left = self.lost(&reason);
        // If no member answers, the lease expires.
        lease::revoke(&mut self.endpoints, self.lease).await;
        left
    }

    async fn serve(&mut self, stream: &mut Stream, release: &mut oneshot::Receiver<()>) -> End {
        loop {
            let silent = self.asked.map(|asked| asked + response_timeout(self.ttl));
            tokio::select! {
                biased;
                _ = &mut *release => return End::Released,
                answer = stream.answers.message() => match answer {
                    Ok(Some(answer)) => {
                        if let Some(reason) = self.handle(stream.pings, answer.response) {
                            return End::Lost(reason);
                        }
                    }
                    Err(status) if has_ended(&status) => return End::Lost(reason(&status)),
                    Ok(None) | Err(_) => return End::Broken,
                },
                () = sleep_until(silent.unwrap_or(self.next)) => {
                    if silent.is_some() {
                        return End::Silent;
                    }
                    self.asked = Some(stream.ping());
                }
            }
        }
    }

    /// Processes a message of the member. Returns the reason if the lock is lost.
    fn handle(&mut self, pings: u64, response: Option<Response>) -> Option<String> {
        match response {
            Some(Response::Renewed(Renewed { ping_id, ttl_seconds })) => {
                // An answer to an earlier ping proves less.
                if ping_id == pings
                    && let Some(sent) = self.asked.take()
                {
                    (self.confirmed, self.ttl) = (sent, seconds(ttl_seconds));
                    self.next = sent + renew_every(self.ttl);
                    publish(&self.publisher, HoldState::Held { since: sent, ttl: self.ttl });
                }
                None
            }
            Some(Response::RevokeRequested(wish)) => {
                let by = if wish.by.is_empty() { "somebody" } else { &printable(&wish.by) };
                let name = &self.wanted.name;
                eprintln!("holdfast: {by} asks for the lock {name}: {}", printable(&wish.reason));
                None
            }
            Some(Response::Lost(Lost { reason, .. })) => Some(reason),
            Some(Response::NotGranted(_) | Response::Released(_)) => {
                Some("the member reports that it is not held".to_owned())
            }
            _ => None,
        }
    }

    /// Reopens the stream through the current endpoint. Returns a reason if the lock is lost.
    fn reopen(
        &self,
        limit: Duration,
    ) -> impl Future<Output = Result<Result<Stream, String>, Status>> + use<> {
        let open = Open {
            name: self.wanted.name.clone().into(),
            owner: self.wanted.owner.clone(),
            ttl_seconds: self.wanted.ttl_seconds,
            wait_ms: Some(0),
            lease: self.lease,
        };
        let (channel, token) = (self.endpoints.channel(), self.token);
        async move {
            let opened = within(limit, async {
                let mut stream = Stream::open(channel, open, limit).await?;
                let first = stream.answers.message().await?;
                Ok((stream, first.and_then(|first| first.response)))
            });
            match opened.await {
                Ok((stream, Some(Response::Granted(granted)))) if granted.token == token => {
                    Ok(Ok(stream))
                }
                Ok((stream, Some(Response::Granted(_)))) => {
                    // This call has created a new place in the queue, which is useless. If this message is lost,
                    // the place ends with its lease.
                    send(&stream.request_sender, Request::Release(GiveUp {}));
                    Ok(Err("the key was deleted".to_owned()))
                }
                Ok((_, Some(Response::Lost(Lost { reason, .. })))) => Ok(Err(reason)),
                Ok((_, Some(Response::NotGranted(not)))) => {
                    Ok(Err(holder_text(not.holder.as_ref(), not.position)))
                }
                Ok(_) => Err(Status::unavailable("the stream ended")),
                Err(status) if has_ended(&status) => Ok(Err(reason(&status))),
                Err(status) => Err(status),
            }
        }
    }

    async fn release(mut self, mut stream: Stream) -> ReleaseResult {
        send(&stream.request_sender, Request::Release(GiveUp {}));
        let answered = timeout(RELEASE_TIMEOUT / 2, async {
            while let Ok(Some(answer)) = stream.answers.message().await {
                match answer.response {
                    Some(Response::Released(Released { released: true })) => {
                        return Some(ReleaseResult::Released);
                    }
                    Some(Response::Released(Released { released: false })) => {
                        return Some(ReleaseResult::Gone("the key was deleted".to_owned()));
                    }
                    Some(Response::Lost(Lost { reason, .. })) => {
                        return Some(ReleaseResult::Gone(reason));
                    }
                    _ => {}
                }
            }
            None
        });
        let left = answered.await.ok().flatten();
        if left.is_none() {
            self.endpoints.turn();
        }
        let revoked = lease::revoke(&mut self.endpoints, self.lease).await;
        left.unwrap_or(revoked)
    }
}
