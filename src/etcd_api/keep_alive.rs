//! One call of LeaseKeepAlive: runs several renewals at the same time and answers them in order.
//!
//! A client renews all of its leases on one stream, and a member has thousands of such streams, most of them
//! with a single pending renewal. So a stream is only a queue, and polls its first renewal.
//!
//! etcd's clients count the TTL from the arrival of the answer. So an answer states less than a second more than the
//! lease has left. A renewal that took a second or longer is repeated. If the repetition is slow too, the answer states
//! the remaining time, because a cluster that is always slow must still answer.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::header;
use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_grpc::poll_on_wake::PollOnWake;
use holdfast_grpc::stopping::Stopping;
use holdfast_grpc::{callers, status};
use holdfast_messages::pb::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, ResponseHeader,
};
use holdfast_node::{Cadence, Node, Renewal};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::Right;

/// The maximum number of pending renewals of one stream. Flow control then blocks the client.
const KEEP_ALIVES_IN_FLIGHT: usize = 512;

/// The stream of responses, one for each request, in order. A client that half-closes the stream receives all
/// pending responses before the end. When the member stops, all accepted requests are answered before the stream
/// ends.
pub struct KeepAlives<S> {
    node: Arc<Node>,
    metadata: Arc<MetadataMap>,
    /// `None` after the client has half-closed the stream.
    requests: Option<PollOnWake<Requests<S>>>,
    in_flight: VecDeque<KeepAlive>,
    /// Whether some requests still wait for the authentication of the caller.
    any_authenticating: bool,
    cadence: Cadence,
}

/// The requests of a stream. When the member stops, an error takes the place of the next one.
struct Requests<S> {
    stream: S,
    stopping: Stopping,
}

impl<S> Stream for Requests<S>
where
    S: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
{
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        if self.stopping.poll_unpin(context).is_ready() {
            return Poll::Ready(Some(Err(Failure::Stopping.into())));
        }
        self.stream.poll_next_unpin(context).map_err(status::from_stream_error)
    }
}

enum KeepAlive {
    /// Waits for the authentication of the caller.
    Authenticating(BoxFuture<'static, Result<PendingRenewal, Status>>),
    Renewing(PendingRenewal),
    Refused(Option<Status>),
}

struct PendingRenewal {
    id: LeaseId,
    /// Created before the renewal, because clients may rely on the lease being alive at its revision.
    header: ResponseHeader,
    renewal: Renewal,
    /// The TTL counts from this instant at the earliest.
    started_at: Instant,
    is_repeated: bool,
}

impl<S> KeepAlives<S>
where
    S: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
{
    pub fn new(node: Arc<Node>, metadata: MetadataMap, requests: S) -> KeepAlives<S> {
        let requests =
            Requests { stream: requests, stopping: Stopping::new(node.replica.stopping()) };
        let (metadata, requests) = (Arc::new(metadata), Some(PollOnWake::new(requests)));
        let in_flight = VecDeque::new();
        let cadence = Cadence::since(Instant::now());
        KeepAlives { node, metadata, requests, in_flight, any_authenticating: false, cadence }
    }

    fn begin(&mut self, request: Result<LeaseKeepAliveRequest, Status>) -> KeepAlive {
        let id = match request {
            Ok(request) => LeaseId(request.id),
            Err(error) => return KeepAlive::Refused(Some(error)),
        };
        let tick = self.node.leases.renewal_tick(&mut self.cadence);
        if !self.node.logins.auth_enabled() {
            return KeepAlive::Renewing(renew(&self.node, id, tick));
        }
        let (node, metadata) = (self.node.clone(), self.metadata.clone());
        KeepAlive::Authenticating(Box::pin(async move {
            // Renewing a lease preserves its keys, so it needs the caller's permissions.
            let caller = callers::caller(&node, &metadata).await?;
            caller.check_user()?;
            node.logins.check_lease(&caller, Right::Write, id)?;
            Ok(renew(&node, id, tick))
        }))
    }
}

fn renew(node: &Node, id: LeaseId, tick: Option<Instant>) -> PendingRenewal {
    let (header, started_at) = (header::current(node), Instant::now());
    PendingRenewal {
        id,
        header,
        renewal: node.leases.lease_renew_by(id, tick),
        started_at,
        is_repeated: false,
    }
}

/// The TTL to state for lease `id`, whose grant began at `began`. The answer to a grant promises as much as that to a
/// keep-alive, so a lease whose grant took a second is renewed.
///
/// # Errors
///
/// [`Failure::TimedOut`] if the lease has ended already, or its renewal fails or takes the whole TTL.
pub(super) async fn ttl_after_grant(
    node: &Node,
    id: LeaseId,
    ttl_seconds: i64,
    began: Instant,
) -> Result<i64, Failure> {
    if began.elapsed().as_secs() == 0 {
        return Ok(ttl_seconds);
    }
    let mut pending = renew(node, id, None);
    // Other failures would say that the grant was not applied.
    let renewed = (&mut pending.renewal).await.map_err(|_| Failure::TimedOut)?;
    let left = renewed.map(|ttl_seconds| ttl_seconds - pending.lost_seconds());
    left.filter(|left| *left > 0).ok_or(Failure::TimedOut)
}

impl PendingRenewal {
    /// The whole seconds of the TTL that may have passed.
    fn lost_seconds(&self) -> i64 {
        if mutant::is("late-answer-unchecked") {
            return 0;
        }
        let lost = self.started_at.elapsed().as_secs();
        i64::try_from(lost).unwrap_or(i64::MAX)
    }

    fn repeat(&mut self, node: &Node) {
        *self = PendingRenewal { is_repeated: true, ..renew(node, self.id, None) };
    }
}

impl KeepAlive {
    /// Starts the renewal if the caller is authenticated by now. Returns whether it still waits.
    fn poll_authentication(&mut self, context: &mut Context<'_>) -> bool {
        let KeepAlive::Authenticating(authentication) = self else { return false };
        let Poll::Ready(result) = authentication.poll_unpin(context) else { return true };
        *self = match result {
            Ok(renewing) => KeepAlive::Renewing(renewing),
            Err(refusal) => KeepAlive::Refused(Some(refusal)),
        };
        false
    }

    /// `None` if the renewal took too long, and must be repeated.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<LeaseKeepAliveResponse, Status>>> {
        match self {
            KeepAlive::Renewing(pending) => {
                let ttl =
                    match (ready!(pending.renewal.poll_unpin(context))?, pending.lost_seconds()) {
                        (None, _) => 0,
                        (Some(ttl), 0) => ttl,
                        (Some(ttl), lost) if pending.is_repeated && lost < ttl => ttl - lost,
                        (Some(_), _) => return Poll::Ready(None),
                    };
                Poll::Ready(Some(Ok(LeaseKeepAliveResponse {
                    header: Some(pending.header),
                    id: pending.id.0,
                    ttl,
                })))
            }
            KeepAlive::Refused(refusal) => {
                Poll::Ready(Some(Err(refusal.take().expect("a refusal is polled only once"))))
            }
            KeepAlive::Authenticating(_) => Poll::Pending,
        }
    }
}

impl<S> Stream for KeepAlives<S>
where
    S: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
{
    type Item = Result<LeaseKeepAliveResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while this.in_flight.len() < KEEP_ALIVES_IN_FLIGHT
            && let Some(requests) = &mut this.requests
            && let Poll::Ready(request) = requests.poll_next_unpin(context)
        {
            match request {
                Some(request) => {
                    // After an error no request can be decoded: tonic would parse the same bytes again.
                    let is_last = request.is_err();
                    let keep_alive = this.begin(request);
                    this.any_authenticating |= matches!(keep_alive, KeepAlive::Authenticating(_));
                    this.in_flight.push_back(keep_alive);
                    if is_last {
                        this.requests = None;
                    }
                }
                None => this.requests = None,
            }
        }
        if this.any_authenticating {
            // Poll all of them, so that their renewals are sent together.
            let pending = this.in_flight.iter_mut().map(|it| it.poll_authentication(context));
            this.any_authenticating = pending.fold(false, |any, pending| any | pending);
        }
        let response = loop {
            let Some(first) = this.in_flight.front_mut() else {
                return if this.requests.is_none() { Poll::Ready(None) } else { Poll::Pending };
            };
            if let Some(response) = ready!(first.poll(context)) {
                break response;
            }
            // Repeat all that are late at once, instead of one per round trip.
            for keep_alive in &mut this.in_flight {
                if let KeepAlive::Renewing(pending) = keep_alive
                    && pending.lost_seconds() > 0
                {
                    pending.repeat(&this.node);
                }
            }
        };
        this.in_flight.pop_front();
        Poll::Ready(Some(response))
    }
}
