//! One connection to one member, and calls on it with the user's login.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::error::{CLUSTER, Error, NO_BEGIN, NO_FOLLOW, root_cause};
use crate::flight::Flight;
use crate::login::{Login, TOKEN, Token};
use crate::packets::WholeCalls;
use crate::pb::etcd::TxnResponse;
use crate::pb::holdfast::Reason;
use crate::route::{Dialer, UNRESOLVED};
use crate::stall::{Activity, Metered};

/// Above the largest value that a cluster stores.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Far above the window of a stream, so that unread streams stall no other.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// The interval of pings that detect a dead member during a command's call. etcd allows one every 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Proxies allow as few as 100 calls on a connection, and hyper lets further ones wait. The rest is for short calls.
const MAX_LASTING_STREAMS: usize = 80;
pub(crate) const LOGIN_EXPIRED: &str = "the auth token has expired";
/// The limit of [`Link::unary_within`] has passed.
pub(crate) const UNANSWERED: &str = "the call got no response in time";
const SPENT: &str = "the connection takes no more calls";
const FROM_PROXY: &str = "a proxy has responded instead of a member: see the log of the proxy";
const UNNAMED: &str = "the member does not name its cluster: let a proxy pass on the metadata holdfast-cluster, \
    and upgrade the members before their clients";
/// The beginning of the name of a cluster that does not have Holdfast's API.
pub(crate) const ETCD: &str = "etcd";

pub(crate) struct Connection {
    pub channel: Channel,
    pub url: Uri,
    pub address: SocketAddr,
    /// The name of the member's cluster, for which all calls are meant. Empty if it was not asked.
    pub cluster: String,
    /// Whether the member was not asked for that name.
    pub is_assumed: bool,
    /// Ends its streams, and the calls that may be repeated.
    pub abandoned: watch::Sender<bool>,
    pub activity: Arc<Activity>,
    /// The check that its calls share. The failure of a call ends that.
    pub check: Mutex<Flight<()>>,
    pub has_failed: Notify,
    /// Each watch has a permit.
    pub lasting_streams: Arc<Semaphore>,
    is_spent: AtomicBool,
}

impl Connection {
    fn new(
        channel: Channel,
        url: Uri,
        address: SocketAddr,
        cluster: &str,
        activity: Arc<Activity>,
    ) -> Connection {
        Connection {
            channel,
            url,
            address,
            cluster: cluster.to_owned(),
            is_assumed: false,
            abandoned: watch::Sender::default(),
            activity,
            check: Mutex::default(),
            has_failed: Notify::new(),
            lasting_streams: Arc::new(Semaphore::new(MAX_LASTING_STREAMS)),
            is_spent: AtomicBool::new(false),
        }
    }

    /// Connects, and asks for the member's cluster unless calls are to name an `assumed` one. It never dials again,
    /// because another member might answer.
    pub async fn open(
        dialer: Dialer,
        url: Uri,
        address: SocketAddr,
        assumed: Option<&str>,
    ) -> Result<Connection, Status> {
        let activity = Arc::new(Activity::default());
        let stream = WholeCalls::wrap(dialer.dial(&url, address).await?);
        let mut stream = Some(Metered(stream, activity.clone()));
        let once = tower::service_fn(move |_| {
            std::future::ready(
                stream.take().map(TokioIo::new).ok_or_else(|| io::Error::other(SPENT)),
            )
        });
        // Without the box, the compiler cannot prove that the callers' futures are `Send`.
        let channel = endpoint(&url).connect_with_connector(once).boxed().await;
        let channel = channel.map_err(|it| Status::unavailable(root_cause(&it)))?;
        let mut connection =
            Connection::new(channel, url, address, assumed.unwrap_or("?"), activity);
        connection.is_assumed = assumed.is_some();
        if !connection.is_assumed {
            connection.cluster = connection.ask_for_cluster().await?;
        }
        Ok(connection)
    }

    /// For a command, which may examine any member and names its cluster itself. It dials for each call that finds it
    /// closed, but sends no call twice. If `address` is [`UNRESOLVED`], it takes any of `url`.
    pub fn lazy(
        dialer: Dialer,
        url: Uri,
        address: SocketAddr,
        dial_timeout: Duration,
    ) -> Arc<Connection> {
        let activity = Arc::new(Activity::default());
        let shared = (dialer, url.clone(), activity.clone());
        let dial = tower::service_fn(move |_| {
            let (dialer, url, activity) = shared.clone();
            async move {
                let stream = match address {
                    UNRESOLVED => dialer.at_any(&url, |any| dialer.dial(&url, any)).await,
                    chosen => dialer.dial(&url, chosen).await,
                };
                let stream = stream.map_err(|status| io::Error::other(status.message()))?;
                Ok::<_, io::Error>(TokioIo::new(Metered(WholeCalls::wrap(stream), activity)))
            }
        });
        let channel = endpoint(&url)
            .connect_timeout(dial_timeout)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(dial);
        Arc::new(Connection::new(channel, url, address, "", activity))
    }

    /// The same connection, for calls that name this `cluster`.
    pub fn naming(&self, cluster: &str) -> Arc<Connection> {
        let same = Connection::new(
            self.channel.clone(),
            self.url.clone(),
            self.address,
            cluster,
            self.activity.clone(),
        );
        Arc::new(Connection { abandoned: self.abandoned.clone(), ..same })
    }

    /// Whether both go to the same address.
    pub fn is_beside(&self, other: &Connection) -> bool {
        (&self.url, self.address) == (&other.url, other.address)
    }

    pub async fn until_abandoned(&self) {
        _ = self.abandoned.subscribe().wait_for(|it| *it).await;
    }

    /// The connection must name the cluster `?`.
    pub async fn ask_for_cluster(&self) -> Result<String, Status> {
        let refusal = self
            .unary_once::<(), ()>(None, "/holdfast.v1.Locks/Get", (), MetadataMap::new())
            .await
            .err();
        let Some(refusal) = refusal.filter(|it| it.code() != Code::InvalidArgument) else {
            return Err(Status::failed_precondition(UNNAMED));
        };
        if let Some(name) = refusal.metadata().get(CLUSTER).and_then(|name| name.to_str().ok()) {
            return Ok(name.to_owned());
        }
        if Error::from_status(&refusal).reason() != Reason::ClusterVersion {
            return Err(refusal);
        }
        // On etcd, only this call has the id and needs no login.
        let answer: TxnResponse = self.anonymous("/etcdserverpb.KV/Txn", ()).await?;
        Ok(format!("{ETCD} {:x}", answer.header.unwrap_or_default().cluster_id))
    }

    /// Whether its cluster is known to be one of Holdfast. Only their names have an incarnation.
    pub fn is_holdfast(&self) -> bool {
        self.cluster.contains('-')
    }

    /// Whether a login has found that it takes no more. Its streams may continue.
    pub fn is_spent(&self) -> bool {
        self.is_spent.load(Ordering::Relaxed)
    }

    /// Returns when a member has accepted the call.
    pub async fn streaming<Q, A>(
        &self,
        path: &'static str,
        metadata: MetadataMap,
        messages: BoxStream<'static, Q>,
    ) -> Result<BoxStream<'static, Result<A, Status>>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let request = self.request(messages, metadata);
        let mut grpc = self.ready().await?;
        let opened = grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::new());
        let (answers, activity) = (self.check_beginning(opened.await)?, self.activity.clone());
        let answers = answers.into_inner().inspect_ok(move |_| activity.note_response());
        Ok(answers.map_err(self.excuse_proxy()).boxed())
    }

    /// Makes the refusal of a proxy one that passes, if a member has answered here before: the proxy is probably being
    /// reloaded. A member of Holdfast serves all calls of this library, or names a reason.
    fn excuse_proxy(&self) -> impl Fn(Status) -> Status + Copy + use<> {
        let has_member = self.is_holdfast();
        move |status| if has_member && has_no_route(&status) { from_proxy() } else { status }
    }

    /// The same for an answer that is not gRPC.
    fn check_beginning<T>(
        &self,
        begun: Result<Response<T>, Status>,
    ) -> Result<Response<T>, Status> {
        let response = begun.map_err(self.excuse_proxy())?;
        if self.is_holdfast() && !is_grpc(response.metadata().as_ref()) {
            return Err(from_proxy());
        }
        Ok(response)
    }

    /// Makes a call without a login.
    pub async fn anonymous<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let answer = self.unary(None, path, message, MetadataMap::new()).await;
        self.is_spent.fetch_or(answer.as_ref().is_err_and(is_spent), Ordering::Relaxed);
        Ok(answer?.into_inner())
    }

    async fn unary<Q, A>(
        &self,
        limit: Option<Duration>,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        match self.unary_once(limit, path, message.clone(), metadata.clone()).await {
            Err(status) if is_from_stray(&status) => {
                self.unary_once(limit, path, message, metadata).await
            }
            answer => answer,
        }
    }

    async fn unary_once<Q, A>(
        &self,
        limit: Option<Duration>,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (request, path) = (self.request(message, metadata), PathAndQuery::from_static(path));
        let mut grpc = self.ready().await?;
        let begun = grpc.server_streaming(request, path, ProstCodec::new());
        let response = match limit {
            Some(limit) => {
                timeout(limit, begun).await.map_err(|_| Status::unavailable(UNANSWERED))?
            }
            None => begun.await,
        };
        let (mut metadata, mut body, extensions) = self.check_beginning(response)?.into_parts();
        // The answer has begun, so the call was processed, even if a proxy now resets it as refused.
        let processed = |status: Status| match status.source() {
            Some(source) => Status::unavailable(root_cause(source)),
            None => self.excuse_proxy()(status),
        };
        let answer = body.message().await.map_err(processed)?;
        let answer = answer.ok_or_else(|| Status::internal("the response has no message"))?;
        let trailers = body.trailers().await.map_err(processed)?;
        metadata.as_mut().extend(trailers.unwrap_or_default().into_headers());
        self.activity.note_response();
        Ok(Response::from_parts(metadata, answer, extensions))
    }

    fn request<T>(&self, message: T, mut metadata: MetadataMap) -> Request<T> {
        if !self.cluster.is_empty() {
            metadata.insert(CLUSTER, self.cluster.parse().expect("it has come from a header"));
        }
        Request::from_parts(metadata, tonic::Extensions::new(), message)
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc =
            Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready().await.map_err(|_| Status::unavailable(SPENT))?;
        Ok(grpc)
    }
}

fn endpoint(url: &Uri) -> Endpoint {
    // If the application enables tonic's own TLS, that refuses an https endpoint that it has not configured.
    let endpoint = Endpoint::from_static("http://member").origin(url.clone());
    endpoint.initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

pub(crate) fn is_grpc(headers: &http::HeaderMap) -> bool {
    headers.get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Whether this is how a proxy that speaks gRPC answers a call for which it has no route. A call of `once` would
/// silently wait for hours if it took a member without Begin for that.
pub(crate) fn has_no_route(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        && !status.metadata().contains_key("holdfast-reason")
        && ![NO_BEGIN, NO_FOLLOW].contains(&status.message())
}

pub(crate) fn from_proxy() -> Status {
    Status::unavailable(FROM_PROXY)
}

/// Whether a member or a proxy has answered that it lacks the method.
pub(crate) fn is_unserved(status: &Status) -> bool {
    status.code() == Code::Unimplemented || status.message() == FROM_PROXY
}

/// Whether a member of another cluster has refused a call, and done nothing. Such a call is tried once more on its
/// connection. Otherwise a proxy that alternates could give the true member only the question of each new connection.
pub(crate) fn is_from_stray(status: &Status) -> bool {
    status.metadata().contains_key(CLUSTER)
}

/// Whether a call has certainly not reached the member, because its connection has ended or is about to.
pub(crate) fn is_spent(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    status.message() == SPENT
        || causes.any(|cause| {
            match (cause.downcast_ref::<h2::Error>(), cause.downcast_ref::<hyper::Error>()) {
                // Only streams above the last id of a GOAWAY get it as their error.
                (Some(error), _) => {
                    error.is_remote()
                        && (error.reason() == Some(h2::Reason::REFUSED_STREAM)
                            || error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR))
                }
                (_, Some(error)) => error.is_canceled(),
                _ => cause.to_string() == SPENT,
            }
        })
}

#[derive(Clone)]
pub(crate) struct Link {
    pub connection: Arc<Connection>,
    pub login: Option<Login>,
}

impl Link {
    /// Makes a call with one answer. If the token is refused, it logs in and repeats the call once.
    pub async fn unary<Q, A>(
        &self,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.unary_within(None, path, message, metadata).await
    }

    /// As [`Link::unary`], with a `limit` until the answer begins.
    pub async fn unary_within<Q, A>(
        &self,
        limit: Option<Duration>,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let mut may_repeat = true;
        loop {
            let token = self.token().await?;
            match self
                .connection
                .unary(limit, path, message.clone(), with_token(metadata.clone(), &token))
                .await
            {
                Err(status) if self.forget(&token, &status) && may_repeat => may_repeat = false,
                answer => return answer,
            }
        }
    }

    /// Opens a stream. A refused token ends it with UNAVAILABLE, and the next call logs in.
    pub async fn streaming<Q, A>(
        &self,
        path: &'static str,
        messages: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<A, Status>>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (link, token) = (self.clone(), self.token().await?);
        let metadata = for_stream(&token);
        let retryable = move |status: Status| match link.forget(&token, &status) {
            true => Status::unavailable(LOGIN_EXPIRED),
            false => status,
        };
        let opened = self.connection.streaming(path, metadata, messages.boxed());
        let answers = opened.await.map_err(&retryable)?;
        Ok(answers.map(move |answer| answer.map_err(&retryable)).boxed())
    }

    pub async fn token(&self) -> Result<Token, Status> {
        match &self.login {
            Some(login) => login.token(&self.connection).await,
            None => Ok(None),
        }
    }

    pub fn forget(&self, used: &Token, status: &Status) -> bool {
        self.login.as_ref().is_some_and(|login| login.forget(used, status))
    }
}

/// The metadata of a stream, which asks for heartbeats.
pub(crate) fn for_stream(token: &Token) -> MetadataMap {
    let mut metadata = with_token(MetadataMap::new(), token);
    metadata.insert("holdfast-heartbeat", AsciiMetadataValue::from_static("true"));
    metadata
}

fn with_token(mut metadata: MetadataMap, token: &Token) -> MetadataMap {
    // A member without a leader then refuses, instead of waiting for one.
    metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Some(token) = token {
        metadata.insert(TOKEN, token.clone());
    }
    metadata
}
