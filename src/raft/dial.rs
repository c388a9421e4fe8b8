//! Outgoing connections: from a URL to a stream of bytes.
//!
//! Members and client commands connect to members this way. `tls` adds TLS on top.

use std::error::Error;
use std::io::{self};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tower::Service;

/// A bidirectional stream of bytes.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection attempt in progress.
pub type DialFuture = BoxFuture<'static, io::Result<Box<dyn Stream>>>;

/// Opens connections.
pub trait Dial: Send + Sync {
    /// Connects to the server at `url`.
    fn dial(&self, url: &Uri) -> DialFuture;
}

/// Connections over TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tcp;

impl Tcp {
    /// # Errors
    ///
    /// Any network error, including a failure to resolve the host of `url`.
    pub async fn connect(url: &Uri) -> io::Result<TcpStream> {
        // The connector tries all addresses of a name.
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        let connected = connector.call(url.clone()).await.map(TokioIo::into_inner);
        connected.map_err(|error| {
            let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
            io::Error::new(cause.map_or(io::ErrorKind::Other, io::Error::kind), error)
        })
    }
}

impl Dial for Tcp {
    fn dial(&self, url: &Uri) -> DialFuture {
        let url = url.clone();
        async move { Ok(Box::new(Tcp::connect(&url).await?) as Box<dyn Stream>) }.boxed()
    }
}

/// A dialer that runs a callback when one of its connections closes.
pub struct WatchedDial {
    pub dial: Arc<dyn Dial>,
    /// Called when a connection is closed, by either side.
    pub on_end: Arc<dyn Fn() + Send + Sync>,
}

impl Dial for WatchedDial {
    fn dial(&self, url: &Uri) -> DialFuture {
        let (dialled, on_end) = (self.dial.dial(url), self.on_end.clone());
        async move {
            Ok(Box::new(WatchedStream { stream: dialled.await?, on_end }) as Box<dyn Stream>)
        }
        .boxed()
    }
}

/// Calls `on_end` when dropped. HTTP/2 drops the stream as soon as the connection has ended.
struct WatchedStream {
    stream: Box<dyn Stream>,
    on_end: Arc<dyn Fn() + Send + Sync>,
}

impl Drop for WatchedStream {
    fn drop(&mut self) {
        (self.on_end)();
    }
}

impl AsyncRead for WatchedStream {
    holdfast_base::delegate_to_stream!(AsyncRead);
}

impl AsyncWrite for WatchedStream {
    holdfast_base::delegate_to_stream!(AsyncWrite);
}

/// Returns the host name or address in `url`, without the brackets of IPv6.
///
/// # Errors
///
/// `InvalidInput` if `url` has no host.
pub fn host(url: &Uri) -> io::Result<&str> {
    let host = url.host().map(|host| host.trim_start_matches('[').trim_end_matches(']'));
    host.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("{url} has no host")))
}

/// Returns whether `url` requires TLS.
pub fn is_secure(url: &Uri) -> bool {
    url.scheme() == Some(&http::uri::Scheme::HTTPS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dialling_a_closed_port_is_refused() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let url = format!("http://{free}").parse().unwrap();
        let refused = Tcp::connect(&url).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
