//! Metrics: the traffic between this member and each other one, including the calls that it answers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::commit_delay::LocalCalls;
use super::links;
use super::receipts::{Arrivals, SlowTransfers};
use holdfast_base::metrics::{Buckets, Counter, Histogram};
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;
use http_body_util::BodyExt;

/// The traffic with one other member. Bytes are those of gRPC messages with their frames, without HTTP
/// headers.
#[derive(Debug)]
pub struct PeerTraffic {
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    /// Calls to the member that failed.
    pub sent_failures: Counter,
    /// From a heartbeat to its answer. Only a leader measures it.
    pub round_trip: Histogram,
}

/// The traffic with each member, in order of id. Removed members are dropped.
#[derive(Debug, Default)]
pub struct Traffic {
    peers: Mutex<BTreeMap<MemberId, Arc<PeerTraffic>>>,
    pub slow_transfers: Arc<SlowTransfers>,
    pub local_calls: Arc<LocalCalls>,
}

impl Traffic {
    pub fn for_peer(&self, peer: MemberId) -> Arc<PeerTraffic> {
        let mut peers = locked(&self.peers);
        let new = || {
            Arc::new(PeerTraffic {
                sent_bytes: Counter::default(),
                received_bytes: Counter::default(),
                sent_failures: Counter::default(),
                round_trip: Histogram::new(Buckets::ROUND_TRIP),
            })
        };
        peers.entry(peer).or_insert_with(new).clone()
    }

    /// Keeps only the members for which `keep` returns true.
    pub fn retain(&self, keep: impl Fn(MemberId) -> bool) {
        let mut peers = locked(&self.peers);
        peers.retain(|id, _| keep(*id));
    }

    pub fn all(&self) -> Vec<(MemberId, Arc<PeerTraffic>)> {
        let peers = locked(&self.peers);
        peers.iter().map(|(id, traffic)| (*id, traffic.clone())).collect()
    }
}

impl PeerTraffic {
    /// Counts `body` as it is sent to the member.
    fn sending(self: Arc<Self>, body: Body) -> Body {
        Body::new(body.inspect_frame(move |frame| {
            self.sent_bytes.add(frame.data_ref().map_or(0, Bytes::len) as u64)
        }))
    }

    /// Counts `body` as it arrives from the member.
    fn receiving(
        self: Arc<Self>,
        body: Body,
        mut arrivals: Option<Arrivals>,
    ) -> impl BodyExt<Data = Bytes, Error = Status> {
        body.inspect_frame(move |frame| {
            let Some(piece) = frame.data_ref() else { return };
            self.received_bytes.add(piece.len() as u64);
            if let Some(arrivals) = &mut arrivals {
                arrivals.on_piece(piece);
            }
        })
    }
}

/// Counts the calls to one peer.
#[derive(Clone)]
pub struct Outgoing<S> {
    pub service: S,
    pub traffic: Arc<PeerTraffic>,
}

impl<S> Service<Request<Body>> for Outgoing<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let traffic = self.traffic.clone();
        let call = self.service.call(request.map(|body| traffic.clone().sending(body)));
        call.map(move |answer| match answer {
            Ok(response) => Ok(response.map(|body| {
                let body = traffic.clone().receiving(body, None);
                Body::new(body.inspect_err(move |_| traffic.sent_failures.increment()))
            })),
            Err(error) => {
                traffic.sent_failures.increment();
                Err(error)
            }
        })
        .boxed()
    }
}

/// Counts the calls from peers, and reports their progress for [receipts](super::receipts).
#[derive(Clone)]
pub struct Incoming<S> {
    pub service: S,
    pub traffic: Arc<Traffic>,
}

impl<S: NamedService> NamedService for Incoming<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Incoming<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let arrivals = Arrivals::watch(&mut request);
        let Some(caller) = caller(request.headers()) else {
            return self.service.call(request).boxed();
        };
        let traffic = self.traffic.for_peer(caller);
        let request = request.map(|body| Body::new(traffic.clone().receiving(body, arrivals)));
        let call = self.service.call(request);
        call.map(|answer| Ok(answer?.map(|body| traffic.sending(body)))).boxed()
    }
}

fn caller(headers: &HeaderMap) -> Option<MemberId> {
    headers.get(links::ORIGIN_KEY)?.to_str().ok()?.parse().ok().map(MemberId)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn body(text: &'static str) -> Body {
        Body::new(text.to_owned())
    }

    async fn read(body: Body) {
        body.collect().await.unwrap();
    }

    async fn answer(request: Request<Body>) -> Result<Response<Body>, Infallible> {
        read(request.into_body()).await;
        Ok(Response::new(body("four")))
    }

    #[tokio::test]
    async fn both_sides_of_a_call_count_requests_and_answers() {
        let (here, there) = (Traffic::default(), Arc::new(Traffic::default()));
        let served = Incoming { service: tower::service_fn(answer), traffic: there.clone() };
        let mut channel = Outgoing { service: served, traffic: here.for_peer(MemberId(2)) };
        let request = Request::builder().header(links::ORIGIN_KEY, "1");
        let response = channel.call(request.body(body("sixsix")).unwrap()).await.unwrap();
        read(response.into_body()).await;
        let counts =
            |traffic: &PeerTraffic| (traffic.sent_bytes.get(), traffic.received_bytes.get());
        assert_eq!(counts(&here.for_peer(MemberId(2))), (6, 4));
        assert_eq!(counts(&there.for_peer(MemberId(1))), (4, 6));
        assert_eq!(there.all().len(), 1);
    }

    #[tokio::test]
    async fn a_call_that_does_not_reach_the_peer_is_a_failure() {
        let traffic = Traffic::default().for_peer(MemberId(2));
        let refused =
            tower::service_fn(|_: Request<Body>| async { Err::<Response<Body>, _>("no") });
        let mut channel = Outgoing { service: refused, traffic: traffic.clone() };
        channel.call(Request::new(body("x"))).await.unwrap_err();
        assert_eq!(traffic.sent_failures.get(), 1);
    }
}
