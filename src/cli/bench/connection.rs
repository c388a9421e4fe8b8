//! A single HTTP/2 connection without any extra layers.
//!
//! tonic's own channel passes each call to another task, and reconnects. Both would distort the measurement:
//! they take a quarter of the generator's time for a small call, on cores that it shares with the members. Each call takes
//! one write, as with the lean clients that drive other systems.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_client::internal::TOKEN;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::body::Body;
use tower::Service;

use holdfast_raft::dial::Dial;
use holdfast_server::process::CoalescedWrites;
use holdfast_server::tls::Dialer;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Large enough that flow control never delays an answer.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// A handle of a shared connection.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Body>,
    server: Uri,
    token: Option<HeaderValue>,
}

impl Connection {
    /// Connects to `url` with `dialer`. Each call carries `token`.
    ///
    /// # Errors
    ///
    /// A malformed URL, or a server that cannot be reached within 5 s.
    pub async fn open(
        url: &str,
        dialer: &Dialer,
        token: Option<HeaderValue>,
    ) -> io::Result<Connection> {
        let malformed = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
        let uri: Uri = url.parse().map_err(|error| malformed(format!("{error}")))?;
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, dialer.dial(&uri))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no response within 5 s"))??;
        let (requests, connection) = Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(CoalescedWrites::of_requests(stream)))
            .await
            .map_err(io::Error::other)?;
        // When the connection ends, all of its calls fail with its error.
        tokio::spawn(connection.map(drop));
        Ok(Connection { requests, server: uri, token })
    }

    fn uri(&self, path: Option<&PathAndQuery>) -> Uri {
        let mut parts = self.server.clone().into_parts();
        parts.path_and_query = Some(path.cloned().unwrap_or(PathAndQuery::from_static("/")));
        Uri::from_parts(parts).expect("scheme, authority and path are set")
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Response<Incoming>, hyper::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.requests.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        *request.uri_mut() = self.uri(request.uri().path_and_query());
        if let Some(token) = &self.token {
            request.headers_mut().insert(TOKEN, token.clone());
        }
        self.requests.send_request(request).boxed()
    }
}
