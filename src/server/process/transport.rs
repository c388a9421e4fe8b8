//! Serves HTTP/1 and HTTP/2 on incoming connections, with the limits for clients or for other members.
//!
//! hyper calls the services directly. tonic's server would wrap each call in six layers.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, future};
use http::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;
use tower::Service;

use crate::config::Config;
use crate::process::coalesce::CoalescedWrites;
use crate::process::metered::{ConnectionMeter, MeteredRequest, MeteredResponse, head_bytes};
use holdfast_fairness::budget::{Account, Budget, CallMemory};
use holdfast_fairness::fair::{self, ACCEPTS_PER_TURN, Purpose, Scheduler};
use holdfast_grpc::call_metrics::grpc_timeout;
use holdfast_grpc::connection::{Connection, Tracked};
use holdfast_grpc::request_head;
use holdfast_raft::commit_delay::LocalCalls;
use holdfast_raft::dial::Stream;

/// Concurrent calls from one member to another.
const PEER_STREAMS: u32 = 100_000;
/// Flow-control windows: how many bytes a client may send on one stream, and on a whole connection, before the
/// server has read them.
///
/// The HTTP/2 library closes a connection when small unread frames, counted as 256 bytes each, fill more than
/// half of the connection window. Clients send each keep-alive in its own frame, so the stream window must stop
/// a stream long before that. With these sizes, fifteen streams can be full of such frames.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// The same windows for other members, whose frames are large.
const PEER_STREAM_WINDOW_BYTES: u32 = 1 << 20;
const PEER_CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The limit of calls on one connection that were cancelled before the member processed them.
///
/// While a member is paused, its clients keep calling and cancel the calls that time out, and all of these
/// calls are pending when the member continues. At the limit the connection is closed, with its watches and
/// locks. The limit bounds the memory that a client can occupy by making and cancelling calls, about 20 MB.
const PENDING_CANCELLED_CALLS: usize = 10_000;
/// The headers of one request that the HTTP/2 library decodes. It answers larger ones with a bare 431, so this is
/// far above the limit of metadata, at which a call gets a status.
pub(super) const MAX_HEADER_LIST_BYTES: u32 = 4 << 20;
/// Interval and timeout of HTTP/2 pings to other members. The interval is shorter than for clients, because a
/// dead member may leave behind a half-received snapshot.
const PEER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const PEER_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The connections that one listener accepts.
pub type Incoming<S> = BoxStream<'static, io::Result<Tracked<S>>>;

/// A group of listeners that have the same limits and stop together. Dropping it closes the listeners.
pub struct Transport {
    builder: Builder<Executor>,
    listeners: JoinSet<()>,
    closing: CancellationToken,
    /// `None` for other members, whose messages have their own limits.
    budget: Option<Arc<Budget>>,
    /// `None` for other members, which never wait for clients, and for the ports of metrics and probes.
    pub scheduler: Option<Arc<Scheduler>>,
    /// `None` in the same cases as the scheduler.
    pub local_calls: Option<Arc<LocalCalls>>,
}

/// Runs the calls of a connection as its work.
#[derive(Clone)]
struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        tokio::spawn(fair::inherit(Box::pin(call)));
    }
}

impl Transport {
    pub fn for_clients(config: &Config, budget: Arc<Budget>) -> Transport {
        let mut transport = Transport { budget: Some(budget), ..Transport::new() };
        // The library would otherwise copy responses into a buffer that the budget does not see.
        transport.builder.http1().writev(true);
        transport
            .builder
            .http2()
            .max_concurrent_streams(config.max_concurrent_streams)
            .max_header_list_size(MAX_HEADER_LIST_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(config.keepalive_interval)
            .keep_alive_timeout(config.keepalive_timeout);
        transport
    }

    pub fn for_peers() -> Transport {
        let mut transport = Transport::new();
        transport
            .builder
            .http2()
            .max_concurrent_streams(PEER_STREAMS)
            .initial_stream_window_size(PEER_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(PEER_CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(PEER_KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(PEER_KEEP_ALIVE_TIMEOUT);
        transport
    }

    fn new() -> Transport {
        let mut builder = Builder::new(Executor);
        builder.http1().timer(TokioTimer::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_pending_accept_reset_streams(PENDING_CANCELLED_CALLS)
            // Disabled: the count never resets, so it would eventually close a long-lived connection with its
            // watches and locks.
            .max_local_error_reset_streams(None);
        Transport {
            builder,
            listeners: JoinSet::new(),
            closing: CancellationToken::new(),
            budget: None,
            scheduler: None,
            local_calls: None,
        }
    }

    /// Serves `services` on each of the `listeners`, in the background. `poll_ready` is never called, so the
    /// services must always be ready.
    pub fn serve<S, T, B>(&mut self, listeners: Vec<Incoming<S>>, services: &T)
    where
        S: Stream + 'static,
        T: Service<Request<Body>, Response = Response<B>, Error = Infallible>
            + Clone
            + Send
            + 'static,
        T::Future: Send + Unpin,
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        for mut incoming in listeners {
            let (builder, services) = (self.builder.clone(), services.clone());
            let (closing, budget) = (self.closing.child_token(), self.budget.clone());
            let (scheduler, local_calls) = (self.scheduler.clone(), self.local_calls.clone());
            self.listeners.spawn(async move {
                // The guard closes the connections even if this task is aborted.
                let close_connections = closing.clone().drop_guard();
                let connections = TaskTracker::new();
                let mut allowed = ACCEPTS_PER_TURN;
                while let Some(Some(accepted)) = closing.run_until_cancelled(incoming.next()).await
                {
                    match accepted {
                        Ok(stream) => {
                            let (builder, services) = (builder.clone(), services.clone());
                            let closing = closing.child_token();
                            let eviction = stream.eviction.as_deref().cloned();
                            let peer = stream.connection.peer;
                            let account = budget
                                .as_ref()
                                .map(|it| Account::open(it, peer, stream.backlog.clone()));
                            let flow =
                                scheduler.as_ref().zip(account.as_ref()).map(|(it, account)| {
                                    it.connection_flow(&stream.connection.peer_address(), account)
                                });
                            let serving = serve_connection(
                                builder,
                                stream,
                                services,
                                closing,
                                account,
                                local_calls.clone(),
                            )
                            .boxed();
                            let serving = match flow {
                                Some(flow) => flow.run(Purpose::Keeping, serving).boxed(),
                                None => serving,
                            };
                            match eviction {
                                Some(it) => {
                                    _ = connections.spawn(it.run_until_cancelled_owned(serving))
                                }
                                None => _ = connections.spawn(serving),
                            }
                        }
                        Err(error) => tracing::debug!(%error, "cannot accept a connection"),
                    }
                    allowed -= 1;
                    if allowed == 0 {
                        allowed = match &scheduler {
                            Some(scheduler) => scheduler.turn_of_newcomers().await,
                            None => tokio::task::yield_now().map(|()| ACCEPTS_PER_TURN).await,
                        };
                    }
                }
                drop((incoming, close_connections));
                connections.close();
                connections.wait().await;
            });
        }
    }

    /// Accepts no more connections, and no more calls on open ones (HTTP/2 GOAWAY).
    pub fn close(&self) {
        self.closing.cancel();
    }

    /// After [`Transport::close`]: whether all connections end within `timeout`.
    pub async fn drains_within(&mut self, timeout: Duration) -> bool {
        let drained = async { while self.listeners.join_next().await.is_some() {} };
        tokio::time::timeout(timeout, drained).await.is_ok()
    }

    /// Closes the listeners without waiting for calls.
    pub async fn abort(&mut self) {
        self.listeners.shutdown().await;
    }
}

/// Serves one connection until it ends. After `closing` it accepts no more calls. Drops it if the
/// budget closes its `account`.
async fn serve_connection<S, T, B>(
    builder: Builder<Executor>,
    stream: Tracked<S>,
    services: T,
    closing: CancellationToken,
    account: Option<Arc<Account>>,
    local_calls: Option<Arc<LocalCalls>>,
) where
    S: Stream + 'static,
    T: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone,
    T::Future: Send + Unpin + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
{
    let connection = stream.connection.clone();
    let backlog = account.is_some().then(|| stream.backlog.clone());
    let mut meter = account
        .as_ref()
        .map(|it| ConnectionMeter::new(it, stream.backlog.clone(), connection.is_secure));
    let has_ended = Arc::new(AtomicBool::new(false));
    let ending = has_ended.clone();
    let service = hyper::service::service_fn(move |mut request: Request<hyper::body::Incoming>| {
        let begin = |account| CallMemory::begin(account, head_bytes(&request));
        let mut memory = account.as_ref().map(begin).unwrap_or_default();
        // hyper starts the task of this call next.
        let purpose = request_head::purpose(request.uri().path());
        fair::set_purpose(purpose);
        let has_ended = (account.is_some() && purpose == Purpose::Other).then(|| has_ended.clone());
        let is_grpc = request_head::is_grpc(request.headers());
        if let Some(refusal) = request_head::refusal(&request) {
            let refusal = MeteredResponse::wrap(refusal, memory, is_grpc, None);
            return future::ok::<_, Infallible>(refusal).left_future();
        }
        request
            .extensions_mut()
            .insert(Connection { memory: memory.clone(), ..connection.clone() });
        let reads_own_state = request_head::reads_own_state(request.uri().path());
        let mut local_call =
            local_calls.as_ref().filter(|_| reads_own_state).map(LocalCalls::enter);
        // The gateway keeps its own deadline. This refusal has the status 200, which a script would take for a success.
        let timeout = grpc_timeout(request.headers()).filter(|_| is_grpc);
        let mut response = services
            .clone()
            .call(request.map(|body| Body::new(MeteredRequest::new(body, backlog.clone()))));
        // Set after the call has begun, so that it does not expire before the service's own deadline.
        let mut deadline = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        std::future::poll_fn(move |context| {
            // hyper would notice only after the next step, and thousands of calls may wait for theirs.
            if has_ended.as_ref().is_some_and(|it| it.load(Ordering::Relaxed)) {
                let refusal = Status::cancelled("the connection has ended").into_http();
                let refusal = MeteredResponse::wrap(refusal, CallMemory::default(), is_grpc, None);
                return Poll::Ready(Ok(refusal));
            }
            // Poll the service first, so that its own deadline error takes precedence.
            let Ok(response) = ready!(match (response.poll_unpin(context), &mut deadline) {
                (Poll::Pending, Some(deadline)) => deadline
                    .poll_unpin(context)
                    .map(|()| Ok(Status::cancelled("Timeout expired").into_http())),
                (polled, _) => polled.map_ok(|response| response.map(Some)),
            });
            let memory = std::mem::take(&mut memory);
            Poll::Ready(Ok(MeteredResponse::wrap(response, memory, is_grpc, local_call.take())))
        })
        .right_future()
    });
    let stream = TokioIo::new(CoalescedWrites::new(stream));
    let mut serving = pin!(builder.serve_connection(stream, service));
    let mut closing = pin!(closing.cancelled().fuse());
    let served = std::future::poll_fn(|context| {
        if meter.as_ref().is_some_and(|meter| meter.poll_closed(context).is_ready()) {
            return Poll::Ready(Ok(()));
        }
        if closing.as_mut().poll(context).is_ready() {
            serving.as_mut().graceful_shutdown();
        }
        match &mut meter {
            Some(meter) => meter.around(|| serving.as_mut().poll(context)),
            None => serving.as_mut().poll(context),
        }
    });
    let served = served.await;
    ending.store(true, Ordering::Relaxed);
    if let Err(error) = served {
        tracing::debug!(%error, "a connection has failed");
    }
}
