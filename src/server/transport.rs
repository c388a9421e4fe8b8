//! Serves HTTP/1 and HTTP/2 on incoming connections, with the limits for clients or for other members.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use http::{Request, Response};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::transport::server::Server;
use tower::Service;

use crate::api::connection::Tracked;
use crate::config::Config;
use crate::dial::Stream;
use crate::gather::CoalescedWrites;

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
/// Interval and timeout of HTTP/2 pings to other members. The interval is shorter than for clients, because a
/// dead member may leave behind a half-received snapshot.
const PEER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const PEER_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The connections that one listener accepts.
pub type Incoming<S> = BoxStream<'static, io::Result<Tracked<S>>>;

/// A group of listeners that have the same limits and stop together. Dropping it closes the listeners.
pub struct Transport {
    builder: Server,
    listeners: JoinSet<()>,
    closing: CancellationToken,
}

impl Transport {
    pub fn for_clients(config: &Config) -> Transport {
        Transport::new(
            Server::builder()
                .max_concurrent_streams(config.max_concurrent_streams)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .http2_keepalive_interval(config.keepalive_interval)
                .http2_keepalive_timeout(Some(config.keepalive_timeout)),
        )
    }

    pub fn for_peers() -> Transport {
        Transport::new(
            Server::builder()
                .max_concurrent_streams(PEER_STREAMS)
                .initial_stream_window_size(PEER_STREAM_WINDOW_BYTES)
                .initial_connection_window_size(PEER_CONNECTION_WINDOW_BYTES)
                .http2_keepalive_interval(Some(PEER_KEEP_ALIVE_INTERVAL))
                .http2_keepalive_timeout(Some(PEER_KEEP_ALIVE_TIMEOUT)),
        )
    }

    fn new(builder: Server) -> Transport {
        let builder = builder
            .http2_max_pending_accept_reset_streams(Some(PENDING_CANCELLED_CALLS))
            .accept_http1(true);
        Transport { builder, listeners: JoinSet::new(), closing: CancellationToken::new() }
    }

    /// Serves `services` on each of the `listeners`, in the background.
    pub fn serve<S, T, B>(&mut self, listeners: Vec<Incoming<S>>, services: &T)
    where
        S: Stream + 'static,
        T: Service<Request<Body>, Response = Response<B>, Error = Infallible>
            + Clone
            + Send
            + 'static,
        T::Future: Send,
        B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        for incoming in listeners {
            let incoming = incoming.map_ok(CoalescedWrites::new);
            let (server, services) = (self.builder.clone(), services.clone());
            let closing = self.closing.clone().cancelled_owned();
            self.listeners.spawn(async move {
                let served = server.serve_with_incoming_shutdown(services, incoming, closing).await;
                if let Err(error) = served {
                    tracing::error!(%error, "a listener failed; this member accepts no more connections on its address");
                }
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
