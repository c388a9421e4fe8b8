//! The common layer around all generated gRPC servers.
//!
//! For requests, the gate rejects everything that is not gRPC, most calls on a learner or a member that is out of
//! service, and those for which the client budget has no room. For responses, it
//! replaces tonic's own errors by those that etcd's clients know. It also counts calls and messages.
//!
//! A client may require a leader with metadata. If such a call arrives during an election, it waits for the new
//! leader for at most one election timeout, and is rejected after that. An open stream that requires a leader
//! ends when the member is leaderless, which means that it has had no leader for three election timeouts.
//! Clients treat that end as final, so a mere change of leader must not cause it.

use std::convert::Infallible;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::response::IntoResponse;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use http_body::Frame;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::Service;

use super::connection::call_memory;
use super::request_head::is_grpc;
use super::request_memory::{RequestLimits, ReservedRequest, call_kind};
use super::status::{self, Refusal};
use super::{callers, dismissal, large};
use crate::call_metrics::{Call, CallMetrics, MessageScanner, grpc_code};
use crate::trailers;
use holdfast_fairness::budget::{CallKind, CallMemory, Exhausted};
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use http_body_util::BodyExt;

/// The metadata key with which a client requires a leader.
static REQUIRES_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The methods that a learner answers, as in etcd. For Range, `kv.rs` rejects linearizable ones.
const OPEN_TO_LEARNERS: [&str; 5] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/holdfast.v1.Monitor/Overview",
    "/holdfast.v1.Monitor/Verify",
];

/// The future of a call, which has the same type in all generated servers.
pub(super) type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// A generated server `S` behind the gate.
#[derive(Clone)]
pub struct Gate<S> {
    service: S,
    // In an `Arc` because services are cloned for each call, and cloning a receiver is expensive.
    state: Arc<GateState>,
    methods: Range<usize>,
    node: Option<Arc<Node>>,
}

/// The state that the gates of all services share.
pub struct GateState {
    pub has_leader: watch::Receiver<bool>,
    /// Whether this member has had no leader for so long that streams which require one must end.
    pub leaderless: watch::Receiver<bool>,
    /// How long a call waits for a leader.
    pub election_timeout: Duration,
    /// Whether this member is a learner.
    pub learner: watch::Receiver<bool>,
    pub calls: Arc<CallMetrics>,
    pub limits: RequestLimits,
}

impl<S: NamedService> Gate<S> {
    pub fn new(service: S, state: Arc<GateState>) -> Gate<S> {
        let methods = state.calls.service(S::NAME);
        Gate { service, state, methods, node: None }
    }

    /// Without a node, the first call of a connection is admitted as that of a caller without a login, and no call is
    /// [dismissed](dismissal).
    pub fn with_users_of(self, node: &Arc<Node>) -> Gate<S> {
        Gate { node: Some(node.clone()), ..self }
    }

    fn admit(
        &self,
        memory: &CallMemory,
        kind: CallKind,
        headers: &HeaderMap,
    ) -> Result<(), Exhausted> {
        memory.admit(kind)?;
        if !kind.is_new_work || !memory.is_crowded() {
            return Ok(());
        }
        if let Some(node) = &self.node {
            // The service reports a wrong token. This only counts the connection for its user.
            _ = callers::caller_now(node, &MetadataMap::from_headers(headers.clone()));
        }
        memory.check_share()
    }
}

impl<S> Gate<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer>
        + NamedService
        + Clone
        + Send
        + 'static,
{
    /// Generated servers are always ready, so this does not ask them.
    pub fn call(&mut self, mut request: Request<Body>) -> GateFuture {
        if !is_grpc(request.headers()) {
            return GateFuture::Refused(Some(not_found()));
        }
        callers::set_certificate_user(&mut request);
        self.node.as_ref().inspect(|node| callers::note_old_token(node, &request));
        let path = request.uri().path();
        let call = self.state.calls.begin(self.methods.clone(), path, request.headers());
        if *self.state.learner.borrow() && !OPEN_TO_LEARNERS.contains(&path) {
            return refused(call, Refusal::on_learner_for(S::NAME, request.headers()));
        }
        if let Some(node) = &self.node
            && let Some(refusal) = dismissal::refusal(node, path, request.headers())
        {
            return refused(call, refusal);
        }
        let is_stream = call.as_ref().is_some_and(|call| call.rpc_kind().is_stream());
        let memory = call_memory(request.extensions());
        if let Err(exhausted) = self.admit(&memory, call_kind(path, is_stream), request.headers()) {
            return refused(call, exhausted);
        }
        let request = self.wrap_body(request, call.as_ref(), memory);
        if !requires_leader(request.headers()) {
            return self.forward(request, call, None);
        }
        let leader_loss =
            is_stream.then(|| leader_lost(self.state.leaderless.clone(), self.node.clone()));
        if *self.state.has_leader.borrow() {
            return self.forward(request, call, leader_loss);
        }
        let mut gate = self.clone();
        let begin: StartCall = Box::new(move |call| gate.forward(request, call, leader_loss));
        GateFuture::Waiting { ready: elected(&self.state), call, begin: Some(begin) }
    }
    /// Makes the messages of `request` count in the metrics and in the client budget.
    fn wrap_body(
        &self,
        request: Request<Body>,
        call: Option<&Call>,
        memory: CallMemory,
    ) -> Request<Body> {
        let (path, limits) = (request.uri().path_and_query().cloned(), self.state.limits);
        request.map(|body| match call {
            Some(call) => {
                let mut counter = call.receive_counter();
                let body = body.inspect_frame(move |frame| {
                    counter.scan(frame.data_ref().map_or(&[], |data| data))
                });
                let is_stream = call.rpc_kind().is_stream();
                Body::new(ReservedRequest::new(body, memory, path, limits, is_stream))
            }
            None => Body::new(ReservedRequest::new(body, memory, path, limits, true)),
        })
    }

    /// Passes `request` to the service.
    fn forward(
        &mut self,
        request: Request<Body>,
        call: Option<Call>,
        leader_loss: Option<LeaderLoss>,
    ) -> GateFuture {
        let path = request.uri().path_and_query().cloned();
        let future =
            match self.node.as_ref().and_then(|node| dismissal::signal(node, request.uri().path()))
            {
                Some(signal) => {
                    let is_stream = call.as_ref().is_none_or(|call| call.rpc_kind().is_stream());
                    dismissal::until_dismissed(signal, self.service.call(request), is_stream)
                        .boxed()
                }
                None => self.service.call(request),
            };
        GateFuture::Running { future, service: S::NAME, path, call, leader_loss }
    }
}

fn refused(mut call: Option<Call>, reason: impl Into<Status>) -> GateFuture {
    let status = reason.into();
    if let Some(call) = &mut call {
        call.end(status.code());
    }
    GateFuture::Refused(Some(status.into_http()))
}

/// Completes when the member is leaderless.
type LeaderLoss = BoxFuture<'static, ()>;

fn leader_lost(mut leaderless: watch::Receiver<bool>, node: Option<Arc<Node>>) -> LeaderLoss {
    // A member that is out of service ends its streams with an error that clients do not treat as final.
    let is_in_service = move || node.as_ref().is_none_or(|node| !node.replica.is_out_of_service());
    async move {
        if leaderless.wait_for(|leaderless| *leaderless && is_in_service()).await.is_err() {
            // The member has stopped, and its connections will be closed soon.
            std::future::pending().await
        }
    }
    .boxed()
}

/// Waits for the end of an election. Returns whether there is a leader.
fn elected(state: &GateState) -> BoxFuture<'static, bool> {
    let (mut has_leader, mut leaderless) = (state.has_leader.clone(), state.leaderless.clone());
    let timeout = state.election_timeout;
    async move {
        tokio::select! {
            biased;
            found = has_leader.wait_for(|has_leader| *has_leader) => found.is_ok(),
            _ = leaderless.wait_for(|leaderless| *leaderless) => false,
            () = tokio::time::sleep(timeout) => false,
        }
    }
    .boxed()
}

/// Passes a call that has waited to its service.
type StartCall = Box<dyn FnOnce(Option<Call>) -> GateFuture + Send>;

/// The future response of a [`Gate`].
pub enum GateFuture {
    Refused(Option<Response<Body>>),
    /// The call requires a leader, and an election is running.
    Waiting {
        /// Returns whether the election has produced a leader. Otherwise the call is rejected.
        ready: BoxFuture<'static, bool>,
        call: Option<Call>,
        begin: Option<StartCall>,
    },
    Running {
        future: Answer,
        service: &'static str,
        path: Option<PathAndQuery>,
        /// `None` if the method does not exist.
        call: Option<Call>,
        /// Set for a stream that requires a leader.
        leader_loss: Option<LeaderLoss>,
    },
}

impl Future for GateFuture {
    type Output = Result<Response<CountedResponse>, Infallible>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if let GateFuture::Waiting { ready, call, begin } = this {
            let next = match ready.poll_unpin(context) {
                Poll::Ready(true) => begin.take().expect("a call begins once")(call.take()),
                Poll::Ready(false) => refused(call.take(), Refusal::NoLeader),
                Poll::Pending if call.as_ref().is_some_and(Call::is_past_deadline) => {
                    refused(call.take(), Failure::TimedOut)
                }
                Poll::Pending => return Poll::Pending,
            };
            *this = next;
        }
        match this {
            GateFuture::Waiting { .. } => unreachable!("a call waits once"),
            GateFuture::Refused(response) => {
                let response = response.take().expect("a future is not polled after its end");
                Poll::Ready(Ok(response.map(|body| CountedResponse::new(body, None, None))))
            }
            GateFuture::Running { future, service, path, call, leader_loss } => {
                let response = if is_ready(leader_loss, context) {
                    Status::from(Refusal::NoLeader).into_http()
                } else {
                    match Pin::new(future).poll(context)? {
                        Poll::Ready(response) => {
                            large::insert_encoded(translate_error(response, service, path.as_ref()))
                        }
                        // The transport also enforces the client's deadline, with a different error text. It polls
                        // this future first, so this error takes precedence.
                        Poll::Pending if call.as_ref().is_some_and(Call::is_past_deadline) => {
                            Status::from(Failure::TimedOut).into_http()
                        }
                        Poll::Pending => return Poll::Pending,
                    }
                };
                let (mut call, mut leader_loss) = (call.take(), leader_loss.take());
                // A status in the headers means that the call was rejected. Otherwise the status follows the
                // messages.
                if let Some(code) = grpc_code(response.headers()) {
                    leader_loss = None;
                    if let Some(call) = &mut call {
                        call.end(code);
                    }
                }
                Poll::Ready(Ok(response.map(|body| CountedResponse::new(body, call, leader_loss))))
            }
        }
    }
}

fn is_ready(leader_loss: &mut Option<LeaderLoss>, context: &mut Context<'_>) -> bool {
    leader_loss.as_mut().is_some_and(|leader_loss| leader_loss.poll_unpin(context).is_ready())
}

/// A response body that counts its messages and records the final status.
pub struct CountedResponse {
    body: Body,
    call: Option<Call>,
    frames: MessageScanner,
    leader_loss: Option<LeaderLoss>,
}

impl CountedResponse {
    fn new(body: Body, call: Option<Call>, leader_loss: Option<LeaderLoss>) -> CountedResponse {
        CountedResponse { body, call, frames: MessageScanner::default(), leader_loss }
    }

    fn end(&mut self, code: Code) {
        self.leader_loss = None;
        if let Some(call) = &mut self.call {
            call.end(code);
        }
    }
}

impl http_body::Body for CountedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if is_ready(&mut this.leader_loss, context) {
            this.body = Body::empty();
            let status = Status::from(Refusal::NoLeader);
            this.end(status.code());
            return Poll::Ready(Some(trailers::of(&status).map(Frame::trailers)));
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let (Some(data), Some(call)) = (frame.data_ref(), &this.call) {
                    call.sent(this.frames.scan(data));
                }
                if let Some(trailers) = frame.trailers_ref() {
                    this.end(grpc_code(trailers).unwrap_or(Code::Unknown));
                }
            }
            Some(Err(status)) => this.end(status.code()),
            None => this.end(Code::Unknown),
        }
        Poll::Ready(frame)
    }

    holdfast_base::delegate_to_body!();
}

/// Replaces an error of tonic by the corresponding one of etcd. Returns other responses unchanged.
fn translate_error(
    response: Response<Body>,
    service: &str,
    path: Option<&PathAndQuery>,
) -> Response<Body> {
    // A status in the headers means that the call was rejected.
    if !response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    // For unknown methods, the generated servers return a status code without a text.
    let replacement = if status.code() == Code::Unimplemented && status.message().is_empty() {
        path.map(|path| status::unknown_path(path.path(), Some(service)))
    } else {
        status::translate_tonic_error(&status)
    };
    replacement.map_or(response, |status| status.into_http())
}

/// Answers requests to unknown paths.
pub async fn unknown(request: Request<axum::body::Body>) -> Response<Body> {
    if is_grpc(request.headers()) {
        status::unknown_path(request.uri().path(), None).into_http()
    } else {
        not_found()
    }
}

fn not_found() -> Response<Body> {
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response().map(Body::new)
}

/// Whether the client requires a leader.
fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(&REQUIRES_LEADER).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tonic_health::pb::health_server::HealthServer;

    use super::*;
    use crate::health::HealthService;
    use holdfast_base::clock::ManualClock;
    use holdfast_base::metrics::Page;

    const CHECK: &str = "/grpc.health.v1.Health/Check";
    const WATCH: &str = "/grpc.health.v1.Health/Watch";

    /// A message without content.
    const EMPTY: &str = "\0\0\0\0\0";

    struct Fixture {
        leader: watch::Sender<bool>,
        leaderless: watch::Sender<bool>,
        election_timeout: Duration,
        calls: Arc<CallMetrics>,
    }

    impl Fixture {
        /// Creates a member that has a leader, or has had none for a long time.
        fn new(leader: bool) -> Fixture {
            let calls = Arc::new(CallMetrics::new(Arc::new(ManualClock::default()), false));
            let (leader, leaderless) = (watch::Sender::new(leader), watch::Sender::new(!leader));
            Fixture { leader, leaderless, election_timeout: Duration::from_secs(3600), calls }
        }

        /// Creates a member that has just lost its leader.
        fn in_election() -> Fixture {
            let fixture = Fixture::new(true);
            fixture.leader.send_replace(false);
            fixture
        }

        /// Calls a gated health service that accepts messages of at most 100 bytes.
        async fn call(
            &self,
            request: http::request::Builder,
            body: &str,
        ) -> Response<CountedResponse> {
            let state = GateState {
                has_leader: self.leader.subscribe(),
                leaderless: self.leaderless.subscribe(),
                election_timeout: self.election_timeout,
                learner: watch::channel(false).1,
                calls: self.calls.clone(),
                limits: RequestLimits { max_message_bytes: 100, max_txn_ops: 1 },
            };
            let server = HealthServer::new(HealthService).max_decoding_message_size(100);
            let request = request.method("POST").body(Body::new(body.to_owned())).unwrap();
            Gate::new(server, Arc::new(state)).call(request).await.unwrap()
        }

        /// Returns the counters of the health service that are not zero.
        fn counted(&self) -> Vec<String> {
            let mut page = Page::default();
            self.calls.write(&mut page);
            let text = page.into_text();
            let lines = text.lines().filter(|line| !line.starts_with('#') && !line.ends_with(" 0"));
            lines
                .map(|line| {
                    line.replace(",grpc_service=\"grpc.health.v1.Health\"", "")
                        .replace(['"', '{', '}'], " ")
                        .replace("grpc_", "")
                })
                .collect()
        }
    }

    async fn call(
        leader: bool,
        request: http::request::Builder,
        body: &str,
    ) -> Response<CountedResponse> {
        Fixture::new(leader).call(request, body).await
    }

    fn grpc(path: &str) -> http::request::Builder {
        Request::builder().uri(path).header("content-type", "application/grpc")
    }

    fn refusal<B>(response: &Response<B>) -> Option<(Code, String)> {
        let status = Status::from_header_map(response.headers())?;
        Some((status.code(), status.message().to_owned()))
    }

    /// The frames of a response.
    fn frames(
        response: Response<CountedResponse>,
    ) -> impl futures::Stream<Item = Result<Frame<Bytes>, Status>> + Unpin {
        let mut body = response.into_body();
        futures::stream::poll_fn(move |context| {
            http_body::Body::poll_frame(Pin::new(&mut body), context)
        })
    }

    #[tokio::test]
    async fn a_call_passes_unchanged() {
        let response = call(false, grpc(CHECK), EMPTY).await;
        assert_eq!((response.status(), refusal(&response)), (StatusCode::OK, None));
    }

    #[tokio::test]
    async fn a_refusal_of_the_service_passes_unchanged() {
        let response = call(true, grpc(CHECK), "\0\0\0\0\x03\x0a\x01x").await;
        assert_eq!(refusal(&response), Some((Code::NotFound, "unknown service".into())));
    }

    #[tokio::test]
    async fn without_a_leader_only_calls_that_require_one_are_refused() {
        let request = || grpc(CHECK).header("hasleader", "true");
        let response = call(false, request(), EMPTY).await;
        assert_eq!(refusal(&response), Some((Code::Unavailable, "etcdserver: no leader".into())));
        assert_eq!(refusal(&call(true, request(), EMPTY).await), None);
        let request = grpc(CHECK).header("hasleader", "false");
        assert_eq!(refusal(&call(false, request, EMPTY).await), None);
    }

    #[tokio::test]
    async fn an_unknown_method_is_named() {
        let response = call(true, grpc("/grpc.health.v1.Health/Nope"), EMPTY).await;
        let text = "unknown method Nope for service grpc.health.v1.Health";
        assert_eq!(refusal(&response), Some((Code::Unimplemented, text.into())));
    }

    #[tokio::test]
    async fn a_message_above_the_limit_is_refused_as_the_go_library_does() {
        let response = call(true, grpc(CHECK), "\0\0\0\x01\x01").await;
        let text = "grpc: received message larger than max (257 vs. 100)";
        assert_eq!(refusal(&response), Some((Code::ResourceExhausted, text.into())));
    }

    #[tokio::test]
    async fn undecodable_bytes_are_an_internal_error() {
        let response = call(true, grpc(CHECK), "\0\0\0\0\x01\x0a").await;
        assert_eq!(refusal(&response).map(|(code, _)| code), Some(Code::Internal));
    }

    #[tokio::test]
    async fn a_non_grpc_request_gets_not_found() {
        let request = Request::builder().uri(CHECK).header("content-type", "application/json");
        let response = call(true, request, "{}").await;
        assert_eq!((response.status(), refusal(&response)), (StatusCode::NOT_FOUND, None));
    }

    #[tokio::test]
    async fn a_path_without_a_service_is_answered_in_the_callers_protocol() {
        let request = |request: http::request::Builder| {
            request.body(axum::body::Body::empty()).expect("the request is well formed")
        };
        let response = unknown(request(grpc("/a.B/C"))).await;
        assert_eq!(refusal(&response), Some((Code::Unimplemented, "unknown service a.B".into())));
        let response = unknown(request(Request::builder().uri("/v2/keys"))).await;
        assert_eq!((response.status(), refusal(&response)), (StatusCode::NOT_FOUND, None));
    }

    #[tokio::test]
    async fn a_call_that_requires_a_leader_waits_for_the_end_of_an_election() {
        let fixture = Fixture::in_election();
        let request = || grpc(CHECK).header("hasleader", "true");
        let mut call = std::pin::pin!(fixture.call(request(), EMPTY));
        assert!(futures::poll!(&mut call).is_pending());
        fixture.leader.send_replace(true);
        assert_eq!(refusal(&call.await), None);
    }

    #[tokio::test]
    async fn a_call_is_refused_when_no_leader_is_elected_in_time() {
        let no_leader = Some((Code::Unavailable, "etcdserver: no leader".to_owned()));
        let request = || grpc(CHECK).header("hasleader", "true");
        let short = Duration::from_millis(1);
        let fixture = Fixture { election_timeout: short, ..Fixture::in_election() };
        assert_eq!(refusal(&fixture.call(request(), EMPTY).await), no_leader);

        let fixture = Fixture::in_election();
        let mut call = std::pin::pin!(fixture.call(request(), EMPTY));
        assert!(futures::poll!(&mut call).is_pending());
        fixture.leaderless.send_replace(true);
        assert_eq!(refusal(&call.await), no_leader);
    }

    #[tokio::test]
    async fn a_stream_that_requires_a_leader_ends_when_the_member_is_leaderless() {
        let fixture = Fixture::new(true);
        let requiring = fixture.call(grpc(WATCH).header("hasleader", "true"), EMPTY).await;
        let mut requiring = frames(requiring);
        let mut other = frames(fixture.call(grpc(WATCH), EMPTY).await);
        assert!(requiring.next().await.unwrap().unwrap().is_data());
        assert!(other.next().await.unwrap().unwrap().is_data());

        fixture.leader.send_replace(false);
        assert!(
            futures::poll!(requiring.next()).is_pending(),
            "an election does not end the stream"
        );
        fixture.leaderless.send_replace(true);
        let trailers = requiring.next().await.unwrap().unwrap().into_trailers().unwrap();
        let status = Status::from_header_map(&trailers).unwrap();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
        assert!(requiring.next().await.is_none());
        assert!(futures::poll!(other.next()).is_pending(), "the call did not require a leader");
    }

    #[tokio::test]
    async fn a_stream_ends_with_no_leader_only_if_there_is_no_leader() {
        let fixture = Fixture::new(true);
        let requiring = fixture.call(grpc(WATCH).header("hasleader", "true"), EMPTY).await;
        let mut requiring = frames(requiring);
        assert!(requiring.next().await.unwrap().unwrap().is_data());
        // Dropping the fixture stops the member.
        drop(fixture);
        assert!(futures::poll!(requiring.next()).is_pending());
    }

    #[tokio::test]
    async fn a_call_is_counted_when_its_answer_has_ended() {
        let fixture = Fixture::new(true);
        let mut answer = frames(fixture.call(grpc(CHECK), EMPTY).await);
        let counters = fixture.counted();
        assert!(counters.iter().all(|line| !line.starts_with("server_handled")), "{counters:?}");
        while answer.next().await.is_some() {}
        assert_eq!(
            fixture.counted(),
            [
                "etcd_network_client_sent_bytes_total 2",
                "server_started_total method= Check ,type= unary   1",
                "server_msg_received_total method= Check ,type= unary   1",
                "server_msg_sent_total method= Check ,type= unary   1",
                "server_handled_total code= OK ,method= Check ,type= unary   1",
            ]
        );
    }

    #[tokio::test]
    async fn refusals_and_aborted_streams_are_counted_with_their_codes() {
        let fixture = Fixture::new(false);
        fixture.call(grpc(CHECK), "\0\0\0\0\x03\x0a\x01x").await;
        fixture.call(grpc(CHECK).header("hasleader", "true"), EMPTY).await;
        drop(fixture.call(grpc(WATCH), EMPTY).await);
        let handled = fixture.counted();
        let handled: Vec<_> =
            handled.iter().filter_map(|line| line.strip_prefix("server_handled_total ")).collect();
        assert_eq!(
            handled,
            [
                "code= NotFound ,method= Check ,type= unary   1",
                "code= Unavailable ,method= Check ,type= unary   1",
                "code= Canceled ,method= Watch ,type= server_stream   1",
            ]
        );
    }
}
