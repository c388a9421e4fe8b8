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

use super::endpoints::{Endpoints, is_retryable, is_session_ended, reason, within};
use super::login::Channel;
use super::{
    AcquireResult, HeldPlace, HoldState, OutageTimer, PlaceRequest, RELEASE_TIMEOUT, RETRY_PAUSE,
    ReleaseResult, Session, SessionError, holder_text, lease, printable, publish, renewal_interval,
    response_timeout, seconds,
};
use crate::pb::holdfastpb::hold_request::{GiveUp, Open, Ping, Request};
use crate::pb::holdfastpb::hold_response::{Granted, Lost, Released, Renewed, Response};
use crate::pb::holdfastpb::locks_client::LocksClient;
use crate::pb::holdfastpb::{HoldRequest, HoldResponse};

/// The capacity of the request queue. A healthy member reads requests at once, so a full queue means that it is
/// unresponsive.
const MAX_QUEUED_REQUESTS: usize = 4;
/// How long a member may take to respond while this process waits for the lock.
const QUEUED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes the lock or waits for it. Stores the lease in the session as soon as it exists.
pub async fn acquire(session: &mut Session) -> Result<AcquireResult, SessionError> {
    let Session { endpoints, place_request, lease } = session;
    let started_at = Instant::now();
    let mut outage = place_request.outage_timer();
    loop {
        let id = match lease {
            Some(id) => *id,
            None => *lease.insert(lease::grant(endpoints, place_request).await?.id),
        };
        let wait = place_request.wait.map(|wait| wait.saturating_sub(started_at.elapsed()));
        match acquire_on_endpoint(endpoints, place_request, id, wait, &mut outage).await {
            Ok(result) => return Ok(result),
            // The lease of a waiter may expire while no member is reachable. Queue again with a new lease.
            Err(status) if is_session_ended(&status) => {
                *lease = None;
                // Only the key may have been deleted, so revoke the lease as well.
                lease::revoke(endpoints, id).await;
                endpoints.record_failure(&status);
            }
            Err(status) if is_retryable(&status) => {
                // An overloaded member is still reachable.
                if status.code() == Code::ResourceExhausted && place_request.wait.is_none() {
                    outage.reset();
                }
                endpoints.record_failure(&status);
            }
            Err(status) => return Err(SessionError::Refused(status)),
        }
        endpoints.rotate();
        if outage.expired_after_failure(endpoints.len()) {
            return Err(endpoints.unreachable_error().await);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Takes the lock through the current endpoint.
async fn acquire_on_endpoint(
    endpoints: &Endpoints,
    place_request: &PlaceRequest,
    lease: i64,
    wait: Option<Duration>,
    outage: &mut OutageTimer,
) -> Result<AcquireResult, Status> {
    let open = Open {
        name: place_request.name.clone().into(),
        owner: place_request.owner.clone(),
        ttl_seconds: place_request.ttl_seconds,
        wait_ms: wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX)),
        lease,
    };
    let mut leaderless = pin!(endpoints.wait_until_leaderless());
    let mut stream = tokio::select! {
        opened = Stream::open(endpoints.channel(), open, QUEUED_RESPONSE_TIMEOUT) => opened?,
        status = &mut leaderless => return Err(status),
    };
    let mut ping_sent_at = Some(stream.ping());
    let mut next_ping_at = Instant::now() + renewal_interval(place_request.ttl());
    loop {
        let response_deadline =
            ping_sent_at.map(|ping_sent_at| ping_sent_at + QUEUED_RESPONSE_TIMEOUT);
        let message = tokio::select! {
            message = stream.responses.message() => {
                message?.ok_or_else(|| Status::unavailable("the stream ended"))?
            }
            () = sleep_until(response_deadline.unwrap_or(next_ping_at)), if response_deadline.is_some() => {
                return Err(Status::deadline_exceeded("the member does not answer"));
            }
            status = &mut leaderless, if response_deadline.is_some() => return Err(status),
            () = sleep_until(next_ping_at), if response_deadline.is_none() => {
                ping_sent_at = Some(stream.ping());
                next_ping_at = Instant::now() + renewal_interval(place_request.ttl());
                continue;
            }
        };
        outage.reset();
        ping_sent_at = None;
        leaderless.set(endpoints.wait_until_leaderless());
        match message.response {
            Some(Response::Granted(granted)) => {
                let revision = message.header.map_or(0, |header| header.revision);
                let (endpoints, place_request) = (endpoints.clone(), place_request.clone());
                return Ok(AcquireResult::Granted(held_place(
                    endpoints,
                    place_request,
                    stream,
                    granted,
                    revision,
                )));
            }
            Some(Response::NotGranted(not_granted)) => {
                return Ok(AcquireResult::Busy(holder_text(
                    not_granted.holder.as_ref(),
                    not_granted.position,
                )));
            }
            Some(Response::Lost(Lost { reason, .. })) => {
                return Err(Status::unavailable(printable(&reason)));
            }
            // A position in the queue, or a message of a later version.
            _ => {}
        }
    }
}

fn held_place(
    endpoints: Endpoints,
    place_request: PlaceRequest,
    mut stream: Stream,
    granted: Granted,
    revision: i64,
) -> HeldPlace {
    // The grant may have been delayed for an unknown time, so its remaining TTL is unreliable. Only the response to
    // this ping confirms the lease.
    let ping_sent_at = stream.ping();
    let (publisher, state) = watch::channel(HoldState::Unconfirmed);
    let (release, released) = oneshot::channel();
    let (key, token) = (granted.key.clone(), granted.token);
    let keeper = HoldKeeper {
        endpoints,
        lease: granted.lease,
        token,
        place_request,
        ttl: seconds(granted.ttl_seconds),
        confirmed_at: Instant::now(),
        publisher,
        ping_sent_at: Some(ping_sent_at),
        next_ping_at: ping_sent_at,
    };
    let keeper = tokio::spawn(keeper.run(stream, released));
    HeldPlace { key, token, revision, state, release, keeper }
}

/// One Hold stream.
struct Stream {
    request_sender: mpsc::Sender<HoldRequest>,
    responses: Streaming<HoldResponse>,
    pings: u64,
}

impl Stream {
    async fn open(channel: Channel, open: Open, limit: Duration) -> Result<Stream, Status> {
        let (request_sender, request_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        send(&request_sender, Request::Open(open));
        let mut client = LocksClient::new(channel);
        let responses =
            within(limit, client.hold(ReceiverStream::new(request_receiver))).await?.into_inner();
        Ok(Stream { request_sender, responses, pings: 0 })
    }

    /// Requests a renewal. Returns a timestamp taken just before the request is sent.
    fn ping(&mut self) -> Instant {
        self.pings += 1;
        let sent = Instant::now();
        send(&self.request_sender, Request::Ping(Ping { id: self.pings }));
        sent
    }
}

/// Queues a request, or drops it if the queue is full or closed. That is not an error here: if the member has ended
/// the stream, the caller must still read its last messages, and otherwise the response times out.
fn send(request_sender: &mpsc::Sender<HoldRequest>, request: Request) {
    let _ = request_sender.try_send(HoldRequest { request: Some(request) });
}

/// Why a stream needs a replacement, or is no longer used.
enum StreamEnd {
    /// The last ping is not answered in time, but may be answered later.
    Unresponsive,
    Broken,
    Lost(String),
    /// The command has exited.
    Released,
    /// The command has exited while the stream was not usable.
    ReleasedWhileReconnecting,
}

struct HoldKeeper {
    endpoints: Endpoints,
    place_request: PlaceRequest,
    lease: i64,
    token: i64,
    ttl: Duration,
    /// The lease is valid for at least its TTL from this time.
    confirmed_at: Instant,
    publisher: watch::Sender<HoldState>,
    /// When the unanswered ping was sent.
    ping_sent_at: Option<Instant>,
    /// When to send the next ping.
    next_ping_at: Instant,
}

impl HoldKeeper {
    async fn run(
        mut self,
        mut stream: Stream,
        mut release: oneshot::Receiver<()>,
    ) -> ReleaseResult {
        loop {
            let end = match self.serve(&mut stream, &mut release).await {
                StreamEnd::Unresponsive => self.reconnect(&mut stream, true, &mut release).await,
                StreamEnd::Broken => self.reconnect(&mut stream, false, &mut release).await,
                end => Err(end),
            };
            match end {
                Ok(()) => {}
                Err(StreamEnd::Lost(reason)) => return self.lose_and_revoke(reason).await,
                Err(StreamEnd::ReleasedWhileReconnecting) => {
                    return lease::revoke(&mut self.endpoints, self.lease).await;
                }
                Err(_) => return self.release(stream).await,
            }
        }
    }

    /// Opens the stream again on the next endpoints, one after the other. If the old stream is still open
    /// (`is_open`), its member may only be overloaded, so whichever stream responds first is kept. The timeout
    /// doubles with each attempt, because the other members may be overloaded too.
    async fn reconnect(
        &mut self,
        stream: &mut Stream,
        mut is_open: bool,
        release: &mut oneshot::Receiver<()>,
    ) -> Result<(), StreamEnd> {
        let mut limit = response_timeout(self.ttl);
        loop {
            self.endpoints.rotate();
            let mut reopened = pin!(self.reopen(limit));
            let opened = loop {
                let expires = sleep_until(self.confirmed_at + self.ttl);
                tokio::select! {
                    biased;
                    // This also fires if the `HeldPlace` was dropped.
                    _ = &mut *release => return Err(StreamEnd::ReleasedWhileReconnecting),
                    message = stream.responses.message(), if is_open => match message {
                        Ok(Some(message)) => {
                            if let Some(reason) = self.handle(stream.pings, message.response) {
                                return Err(StreamEnd::Lost(reason));
                            }
                            if self.ping_sent_at.is_none() {
                                return Ok(());
                            }
                        }
                        Err(status) if is_session_ended(&status) => return Err(StreamEnd::Lost(reason(&status))),
                        Ok(None) | Err(_) => is_open = false,
                    },
                    opened = &mut reopened => break opened,
                    () = expires => {
                        let reason = "its lease was not confirmed before it could expire";
                        return Err(StreamEnd::Lost(reason.to_owned()));
                    }
                }
            };
            match opened {
                Ok(Ok(opened)) => {
                    *stream = opened;
                    self.ping_sent_at = Some(stream.ping());
                    return Ok(());
                }
                Ok(Err(reason)) => return Err(StreamEnd::Lost(reason)),
                // Try the next endpoint while the lease may be valid.
                Err(_) => limit *= 2,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn publish_loss(&self, reason: &str) -> ReleaseResult {
        // The text may contain the reason that a user gave for a forced release.
        let reason = printable(reason);
        publish(&self.publisher, HoldState::Lost(reason.clone()));
        ReleaseResult::Gone(reason)
    }

    /// As [`HoldKeeper::publish_loss`], for a lease that may outlive its key.
    async fn lose_and_revoke(mut self, reason: String) -> ReleaseResult {
        let result = self.publish_loss(&reason);
        // If no member answers, the lease expires.
        lease::revoke(&mut self.endpoints, self.lease).await;
        result
    }

    async fn serve(
        &mut self,
        stream: &mut Stream,
        release: &mut oneshot::Receiver<()>,
    ) -> StreamEnd {
        loop {
            let response_deadline =
                self.ping_sent_at.map(|ping_sent_at| ping_sent_at + response_timeout(self.ttl));
            tokio::select! {
                biased;
                _ = &mut *release => return StreamEnd::Released,
                message = stream.responses.message() => match message {
                    Ok(Some(message)) => {
                        if let Some(reason) = self.handle(stream.pings, message.response) {
                            return StreamEnd::Lost(reason);
                        }
                    }
                    Err(status) if is_session_ended(&status) => return StreamEnd::Lost(reason(&status)),
                    Ok(None) | Err(_) => return StreamEnd::Broken,
                },
                () = sleep_until(response_deadline.unwrap_or(self.next_ping_at)) => {
                    if response_deadline.is_some() {
                        return StreamEnd::Unresponsive;
                    }
                    self.ping_sent_at = Some(stream.ping());
                }
            }
        }
    }

    /// Processes a message of the member. Returns the reason if the lock is lost.
    fn handle(&mut self, pings: u64, response: Option<Response>) -> Option<String> {
        match response {
            Some(Response::Renewed(Renewed { ping_id, ttl_seconds })) => {
                // Only the response to the latest ping proves that the lease was renewed after `sent`.
                if ping_id == pings
                    && let Some(sent) = self.ping_sent_at.take()
                {
                    (self.confirmed_at, self.ttl) = (sent, seconds(ttl_seconds));
                    self.next_ping_at = sent + renewal_interval(self.ttl);
                    publish(&self.publisher, HoldState::Held { since: sent, ttl: self.ttl });
                }
                None
            }
            Some(Response::RevokeRequested(revoke_request)) => {
                let by = if revoke_request.by.is_empty() {
                    "somebody"
                } else {
                    &printable(&revoke_request.by)
                };
                let name = &self.place_request.name;
                eprintln!(
                    "holdfast: {by} asks for the lock {name}: {}",
                    printable(&revoke_request.reason)
                );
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
            name: self.place_request.name.clone().into(),
            owner: self.place_request.owner.clone(),
            ttl_seconds: self.place_request.ttl_seconds,
            wait_ms: Some(0),
            lease: self.lease,
        };
        let (channel, token) = (self.endpoints.channel(), self.token);
        async move {
            let opened = within(limit, async {
                let mut stream = Stream::open(channel, open, limit).await?;
                let first = stream.responses.message().await?;
                Ok((stream, first.and_then(|first| first.response)))
            });
            match opened.await {
                Ok((stream, Some(Response::Granted(granted)))) if granted.token == token => {
                    Ok(Ok(stream))
                }
                Ok((stream, Some(Response::Granted(_)))) => {
                    // A different token means that the lock was lost and this call acquired it again, so release it.
                    // If the request is lost, the lock is released when the lease ends.
                    send(&stream.request_sender, Request::Release(GiveUp {}));
                    Ok(Err("the key was deleted".to_owned()))
                }
                Ok((_, Some(Response::Lost(Lost { reason, .. })))) => Ok(Err(reason)),
                Ok((_, Some(Response::NotGranted(not_granted)))) => {
                    Ok(Err(holder_text(not_granted.holder.as_ref(), not_granted.position)))
                }
                Ok(_) => Err(Status::unavailable("the stream ended")),
                Err(status) if is_session_ended(&status) => Ok(Err(reason(&status))),
                Err(status) => Err(status),
            }
        }
    }

    async fn release(mut self, mut stream: Stream) -> ReleaseResult {
        send(&stream.request_sender, Request::Release(GiveUp {}));
        let confirmation = timeout(RELEASE_TIMEOUT / 2, async {
            while let Ok(Some(message)) = stream.responses.message().await {
                match message.response {
                    Some(Response::Released(Released { released: true })) => {
                        return Some(ReleaseResult::Released);
                    }
                    Some(Response::Released(Released { released: false })) => {
                        return Some(ReleaseResult::Gone("the key was deleted".to_owned()));
                    }
                    Some(Response::Lost(Lost { reason, .. })) => {
                        return Some(ReleaseResult::Gone(printable(&reason)));
                    }
                    _ => {}
                }
            }
            None
        });
        let result = confirmation.await.ok().flatten();
        if result.is_none() {
            self.endpoints.rotate();
        }
        let revoked = lease::revoke(&mut self.endpoints, self.lease).await;
        result.unwrap_or(revoked)
    }
}
