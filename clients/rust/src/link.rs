//! One connection to one member, and calls on it with the user's login.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::sync::watch;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::dial::Connector;
use crate::error::{CLUSTER, Error, root_cause};
use crate::login::{Login, Token};
use crate::pb::etcd::TxnResponse;
use crate::pb::holdfast::{Reason, SessionRequest, SessionResponse};

/// Above the largest value that a cluster stores.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Far above the window of a stream, so that unread streams stall no other.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
pub(crate) const LOGIN_EXPIRED: &str = "the login has expired";
const SPENT: &str = "the connection takes no more calls";
/// The beginning of the name of a cluster that does not have Holdfast's API.
pub(crate) const ETCD: &str = "etcd";

/// It never dials again, because another member might answer.
pub(crate) struct Connection {
    channel: Channel,
    pub url: Uri,
    pub address: SocketAddr,
    /// The name of the member's cluster, for which all calls are meant.
    pub cluster: String,
    /// Ends its reads and streams.
    pub abandoned: watch::Sender<bool>,
}

impl Connection {
    /// Connects, and asks for the member's cluster.
    pub async fn open(
        connector: Connector,
        url: Uri,
        address: SocketAddr,
    ) -> Result<Connection, Status> {
        let stream = (connector.dial)(url.clone(), address).await;
        let mut stream = Some(stream.map_err(|it| Status::unavailable(root_cause(&it)))?);
        let once = tower::service_fn(move |_| {
            std::future::ready(
                stream.take().map(TokioIo::new).ok_or_else(|| io::Error::other(SPENT)),
            )
        });
        // If the application enables tonic's own TLS, that refuses an https endpoint that it has not configured.
        let endpoint = Endpoint::from_static("http://member").origin(url.clone());
        let endpoint = endpoint.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        // Without the box, Rust 1.90 cannot prove that the callers' futures are `Send`.
        let channel = endpoint.connect_with_connector(once).boxed().await;
        let channel = channel.map_err(|it| Status::unavailable(root_cause(&it)))?;
        let (cluster, abandoned) = ("?".to_owned(), watch::Sender::default());
        let unknown = Connection { channel, url, address, cluster, abandoned };
        Ok(Connection { cluster: unknown.ask_for_cluster().await?, ..unknown })
    }

    async fn ask_for_cluster(&self) -> Result<String, Status> {
        let refusal = self.anonymous::<(), ()>("/holdfast.v1.Locks/Get", ()).await.err();
        let refusal = refusal.unwrap_or_else(|| Status::invalid_argument(""));
        let kind = match refusal.metadata().get(CLUSTER).and_then(|name| name.to_str().ok()) {
            Some(name) => return Ok(name.to_owned()),
            None if refusal.code() == Code::InvalidArgument => "",
            None if Error::from_status(&refusal).reason() == Reason::ClusterVersion => ETCD,
            None => return Err(refusal),
        };
        // On etcd and before release 0.4.0, only this call has the id and needs no login.
        let answer: TxnResponse = self.anonymous("/etcdserverpb.KV/Txn", ()).await?;
        Ok(format!("{kind} {:x}", answer.header.unwrap_or_default().cluster_id).trim().to_owned())
    }

    /// Whether the member sends heartbeats. Those that do also show their incarnation.
    pub fn has_heartbeats(&self) -> bool {
        self.cluster.contains('-')
    }

    /// Makes a call without a login.
    pub async fn anonymous<Q, A>(&self, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        Ok(self.unary(path, message, MetadataMap::new()).await?.into_inner())
    }

    async fn unary<Q, A>(
        &self,
        path: &'static str,
        message: Q,
        metadata: MetadataMap,
    ) -> Result<Response<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (request, path) = (self.request(message, metadata), PathAndQuery::from_static(path));
        self.ready().await?.unary(request, path, ProstCodec::new()).await
    }

    fn request<T>(&self, message: T, mut metadata: MetadataMap) -> Request<T> {
        metadata.insert(CLUSTER, self.cluster.parse().expect("it has come from a header"));
        Request::from_parts(metadata, tonic::Extensions::new(), message)
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc =
            Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        grpc.ready().await.map_err(|_| Status::unavailable(SPENT))?;
        Ok(grpc)
    }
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
    /// Opens `Locks/Session`.
    pub async fn session(
        &self,
        requests: impl Stream<Item = SessionRequest> + Send + 'static,
    ) -> Result<BoxStream<'static, Result<SessionResponse, Status>>, Status> {
        self.streaming("/holdfast.v1.Locks/Session", requests).await
    }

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
        let mut may_repeat = true;
        loop {
            let token = self.token().await?;
            match self
                .connection
                .unary(path, message.clone(), with_token(metadata.clone(), &token))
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
        let mut metadata = with_token(MetadataMap::new(), &token);
        metadata.insert("holdfast-heartbeat", AsciiMetadataValue::from_static("true"));
        let request = self.connection.request(messages.boxed(), metadata);
        let retryable = move |status: Status| match link.forget(&token, &status) {
            true => Status::unavailable(LOGIN_EXPIRED),
            false => status,
        };
        let mut grpc = self.connection.ready().await?;
        let opened = grpc.streaming(request, PathAndQuery::from_static(path), ProstCodec::new());
        let answers: Streaming<A> = opened.await.map_err(&retryable)?.into_inner();
        Ok(answers.map(move |answer| answer.map_err(&retryable)).boxed())
    }

    pub async fn token(&self) -> Result<Token, Status> {
        match &self.login {
            Some(login) => login.token(&self.connection).await,
            None => Ok(None),
        }
    }

    fn forget(&self, used: &Token, status: &Status) -> bool {
        self.login.as_ref().is_some_and(|login| login.forget(used, status))
    }
}

fn with_token(mut metadata: MetadataMap, token: &Token) -> MetadataMap {
    // A member without a leader then refuses, instead of waiting for one.
    metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Some(token) = token {
        metadata.insert("token", token.clone());
    }
    metadata
}
