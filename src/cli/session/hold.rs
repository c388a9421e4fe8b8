//! Holds a lock of Holdfast through `holdfast.v1.Locks/Hold`.
//!
//! This process owns the lease. So when a stream breaks, or its member does not answer a ping, this reopens the
//! stream on another endpoint. A holder still has the lock if its token is unchanged. The server's warning
//! `Uncertain` is not needed here: the server counts from the arrival of a ping, and this process from the sending,
//! which is earlier.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::lease::{self, Lease};
use super::{
    Grant, HoldState, PlaceRequest, RELEASE_TIMEOUT, ReleaseResult, WaitResult, holder_text,
    publish_loss, publish_renewal, released, renewal_interval, response_timeout, seconds, unary,
};
use crate::cli::boot_time::BootTime;
use crate::cli::notice;
use crate::client::endpoints::{Endpoints, is_refused_for_now, is_session_ended, reason, within};
use crate::client::login::Channel;
use crate::pb::holdfastpb::hold_request::{GiveUp, Open, Ping, Request};
use crate::pb::holdfastpb::hold_response::{Lost, Released, Renewed, Response};
use crate::pb::holdfastpb::locks_client::LocksClient;
use crate::pb::holdfastpb::{HoldRequest, HoldResponse};

/// The capacity of the request queue. A healthy member reads requests at once, so a full queue means that it is
/// unresponsive.
const MAX_QUEUED_REQUESTS: usize = 4;
/// How long a member may take to respond while this process waits for the lock.
const QUEUED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Joins the queue, and waits at most for `wait`.
pub async fn wait(
    channel: Channel,
    place_request: &PlaceRequest,
    lease: i64,
    wait: Option<Duration>,
) -> Result<WaitResult, Status> {
    let open = Open { keep_place: true, ..open(place_request, lease, wait) };
    let mut stream = within(QUEUED_RESPONSE_TIMEOUT, Stream::open(channel, open)).await?;
    let (mut pinged_at, mut is_ping_open) = (Instant::now(), true);
    stream.ping();
    let interval = renewal_interval(seconds(place_request.ttl_seconds));
    loop {
        let due = pinged_at + if is_ping_open { QUEUED_RESPONSE_TIMEOUT } else { interval };
        let message = tokio::select! {
            biased;
            message = stream.responses.message() => {
                message?.ok_or_else(|| Status::unavailable("the stream ended"))?
            }
            () = sleep_until(due) => {
                if is_ping_open {
                    return Err(Status::deadline_exceeded("the member does not answer"));
                }
                stream.ping();
                (pinged_at, is_ping_open) = (Instant::now(), true);
                continue;
            }
        };
        is_ping_open = false;
        match message.response {
            Some(Response::Granted(granted)) => {
                let revision = message.header.map_or(0, |header| header.revision);
                let grant = Grant { key: granted.key, token: granted.token, revision };
                return Ok(WaitResult::Granted(grant, Some(Box::new(stream))));
            }
            Some(Response::NotGranted(busy)) => {
                return Ok(WaitResult::Busy(holder_text(busy.holder.as_ref(), busy.position)));
            }
            Some(Response::Lost(Lost { reason, .. })) => return Err(Status::unavailable(reason)),
            // A position in the queue, or a message of a later version.
            _ => {}
        }
    }
}

fn open(place_request: &PlaceRequest, lease: i64, wait: Option<Duration>) -> Open {
    Open {
        name: place_request.name.clone().into(),
        owner: place_request.owner.clone(),
        ttl_seconds: place_request.ttl_seconds,
        wait_ms: wait.map(|wait| i64::try_from(wait.as_millis()).unwrap_or(i64::MAX)),
        lease,
        keep_place: false,
    }
}

/// Keeps a granted lock until `release` fires. The stream's pings replace the renewals of `lease`.
pub async fn keep(
    endpoints: Endpoints,
    place_request: PlaceRequest,
    lease: Lease,
    grant: Grant,
    mut stream: Stream,
    mut release: oneshot::Receiver<()>,
) -> ReleaseResult {
    let (id, state) = (lease.id, lease.state.clone());
    drop(lease);
    let ping_sent_at = Some(stream.ping());
    let mut keeper =
        HoldKeeper { endpoints, place_request, lease: id, token: grant.token, state, ping_sent_at };
    loop {
        let is_open = tokio::select! {
            biased;
            () = released(&mut release) => return keeper.release(stream).await,
            end = keeper.serve(&mut stream) => match end {
                StreamEnd::Unresponsive => true,
                StreamEnd::Broken => false,
                StreamEnd::Lost(reason) => return keeper.lose(reason, release).await,
            },
        };
        let reopened = tokio::select! {
            biased;
            () = released(&mut release) => return lease::revoke(&mut keeper.endpoints, id).await,
            reopened = keeper.reconnect(&mut stream, is_open) => reopened,
        };
        match reopened {
            None => {}
            Some(Reopened::Stream(reopened)) => {
                stream = *reopened;
                keeper.ping_sent_at = Some(stream.ping());
            }
            Some(Reopened::Lost(reason)) => return keeper.lose(reason, release).await,
            Some(Reopened::Refused) => {
                let lease = Lease::renew(keeper.endpoints.clone(), id, keeper.state);
                return unary::keep(keeper.endpoints, lease, grant, release).await;
            }
        }
    }
}

/// One Hold stream.
pub struct Stream {
    request_sender: mpsc::Sender<HoldRequest>,
    responses: Streaming<HoldResponse>,
    pings: u64,
}

impl Stream {
    async fn open(channel: Channel, open: Open) -> Result<Stream, Status> {
        let (request_sender, request_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        send(&request_sender, Request::Open(open));
        let mut client = LocksClient::new(channel);
        let responses = client.hold(ReceiverStream::new(request_receiver)).await?.into_inner();
        Ok(Stream { request_sender, responses, pings: 0 })
    }

    /// Requests a renewal. Returns a timestamp taken just before the request is sent.
    fn ping(&mut self) -> BootTime {
        self.pings += 1;
        let sent = BootTime::now();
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
}

/// The answer to an attempt to open the stream again.
enum Reopened {
    Stream(Box<Stream>),
    Lost(String),
    /// The member accepts no lock calls, because of an alarm or a limit, but it still renews leases.
    Refused,
}

struct HoldKeeper {
    endpoints: Endpoints,
    place_request: PlaceRequest,
    lease: i64,
    token: i64,
    state: watch::Sender<HoldState>,
    /// When the unanswered ping was sent.
    ping_sent_at: Option<BootTime>,
}

impl HoldKeeper {
    async fn serve(&mut self, stream: &mut Stream) -> StreamEnd {
        loop {
            let HoldState { since, ttl, .. } = *self.state.borrow();
            let due = self
                .ping_sent_at
                .map_or(since + renewal_interval(ttl), |at| at + response_timeout(ttl));
            tokio::select! {
                biased;
                message = stream.responses.message() => {
                    if let Some(end) = self.handle(stream.pings, message) {
                        return end;
                    }
                }
                () = due.reached() => {
                    if self.ping_sent_at.is_some() {
                        return StreamEnd::Unresponsive;
                    }
                    self.ping_sent_at = Some(stream.ping());
                }
            }
        }
    }

    /// Opens the stream again, for as long as that takes. If the old stream `is_open`, its member may only be
    /// overloaded: returns `None` if that answers first.
    async fn reconnect(&mut self, stream: &mut Stream, mut is_open: bool) -> Option<Reopened> {
        let (open, token) =
            (open(&self.place_request, self.lease, Some(Duration::ZERO)), self.token);
        let (mut endpoints, interval) =
            (self.endpoints.clone(), response_timeout(self.state.borrow().ttl));
        let mut reopening = pin!(async move {
            // Without a pause, a member that accepts streams and ends them at once would be flooded.
            tokio::time::sleep(crate::client::RETRY_PAUSE).await;
            endpoints.rotate();
            let reopened =
                endpoints.first_answer(interval, |channel| reopen(channel, open.clone(), token));
            (reopened.await, endpoints)
        });
        loop {
            tokio::select! {
                biased;
                message = stream.responses.message(), if is_open => match self.handle(stream.pings, message) {
                    None if self.ping_sent_at.is_none() => return None,
                    None => {}
                    Some(StreamEnd::Lost(reason)) => return Some(Reopened::Lost(reason)),
                    Some(_) => is_open = false,
                },
                (reopened, endpoints) = &mut reopening => {
                    self.endpoints = endpoints;
                    return Some(reopened);
                }
            }
        }
    }

    /// Processes a message of the member, which has received `pings` pings.
    fn handle(
        &mut self,
        pings: u64,
        message: Result<Option<HoldResponse>, Status>,
    ) -> Option<StreamEnd> {
        let response = match message {
            Ok(Some(message)) => message.response?,
            Err(status) if is_session_ended(&status) => {
                return Some(StreamEnd::Lost(reason(&status)));
            }
            Ok(None) | Err(_) => return Some(StreamEnd::Broken),
        };
        match response {
            Response::Renewed(Renewed { ping_id, ttl_seconds }) => {
                // Only the response to the latest ping proves that the lease was renewed after `sent`.
                if ping_id == pings
                    && let Some(sent) = self.ping_sent_at.take()
                {
                    publish_renewal(&self.state, sent, seconds(ttl_seconds));
                }
                None
            }
            Response::RevokeRequested(request) => {
                let by = if request.by.is_empty() { "somebody" } else { &request.by };
                let name = &self.place_request.name;
                notice::print(format_args!("{by} asks for the lock {name}: {}", request.reason));
                None
            }
            Response::Lost(Lost { reason, .. }) => Some(StreamEnd::Lost(reason)),
            Response::NotGranted(_) | Response::Released(_) => {
                Some(StreamEnd::Lost("the member reports that it is not held".to_owned()))
            }
            _ => None,
        }
    }

    /// Publishes the loss. The lease is revoked only after the job has ended, because its key may still block the
    /// queue.
    async fn lose(mut self, reason: String, mut release: oneshot::Receiver<()>) -> ReleaseResult {
        publish_loss(&self.state, &reason);
        released(&mut release).await;
        // If no member answers, the lease expires.
        lease::revoke(&mut self.endpoints, self.lease).await;
        ReleaseResult::Gone(reason)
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
                        return Some(ReleaseResult::Gone(reason));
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

/// Resumes the hold with `token`.
async fn reopen(channel: Channel, open: Open, token: i64) -> Result<Reopened, Status> {
    let opened = async {
        let mut stream = Stream::open(channel, open).await?;
        let first = stream.responses.message().await?;
        Ok::<_, Status>((stream, first.and_then(|first| first.response)))
    };
    Ok(match opened.await {
        Ok((stream, Some(Response::Granted(granted)))) if granted.token == token => {
            Reopened::Stream(Box::new(stream))
        }
        // The lock was lost, and this call has acquired it again.
        Ok((_, Some(Response::Granted(_)))) => Reopened::Lost("the key was deleted".to_owned()),
        Ok((_, Some(Response::Lost(Lost { reason, .. })))) => Reopened::Lost(reason),
        Ok((_, Some(Response::NotGranted(busy)))) => {
            Reopened::Lost(holder_text(busy.holder.as_ref(), busy.position))
        }
        Ok(_) => return Err(Status::unavailable("the stream ended")),
        Err(status) if is_session_ended(&status) => Reopened::Lost(reason(&status)),
        Err(status) if is_refused_for_now(&status) => Reopened::Refused,
        Err(status) => return Err(status),
    })
}
