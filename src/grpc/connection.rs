//! Information about the connection of a call: the client's address, and whether the connection is still open.
//!
//! The server wraps each accepted stream in [`Tracked`], and attaches a [`Connection`] to every call on
//! it. The connection counts as closed when the stream is dropped, for whatever reason. The transport's
//! keep-alive detects clients that have disappeared.

use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::grant_tracker::GrantTracker;
use holdfast_fairness::budget::{Backlog, CallMemory};

/// The connection of a call. Empty for streams that are not wrapped in [`Tracked`].
#[derive(Clone, Default)]
pub struct Connection {
    pub peer: Option<SocketAddr>,
    /// `peer` as text, which many calls store.
    pub peer_text: Arc<str>,
    pub lifetime: Option<Lifetime>,
    /// The round-trip time of the connection.
    pub round_trip: RoundTrip,
    /// Tracks grants that may not have reached the client.
    pub grant_tracker: GrantTracker,
    /// Whether the connection uses TLS.
    pub is_secure: bool,
    /// The user in the client's certificate. Empty if the certificate names none.
    pub user: Option<Arc<str>>,
    /// What this call occupies of the client budget.
    pub memory: CallMemory,
}

/// What the call with these `extensions` occupies of the client budget.
pub fn call_memory(extensions: &http::Extensions) -> CallMemory {
    extensions.get::<Connection>().map(|it| it.memory.clone()).unwrap_or_default()
}

impl Connection {
    pub fn from_extensions(extensions: &http::Extensions) -> Connection {
        extensions.get::<Connection>().cloned().unwrap_or_default()
    }

    /// The client's address as text. Empty if it is unknown.
    pub fn peer_address(&self) -> String {
        self.peer_text.as_ref().to_owned()
    }
}

/// Lasts as long as a connection, and counts the locks that end with it.
#[derive(Debug, Clone)]
pub struct Lifetime(watch::Receiver<AtomicUsize>);

impl Lifetime {
    /// Returns when the connection has closed. Until then, or until this is dropped, the connection has a lock.
    pub async fn carry_lock(mut self) {
        self.0.borrow().fetch_add(1, Ordering::Relaxed);
        let _carried = DropGuard::new(self.0.clone(), |locks| {
            _ = locks.borrow().fetch_sub(1, Ordering::Relaxed)
        });
        // Nothing is ever sent on it.
        _ = self.0.changed().await;
    }

    pub fn has_locks(&self) -> bool {
        self.0.borrow().load(Ordering::Relaxed) > 0
    }
}

impl PartialEq for Lifetime {
    fn eq(&self, other: &Lifetime) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// The round-trip time at the beginning of a connection, as soon as it is measured.
#[derive(Debug, Clone, Default)]
pub struct RoundTrip(Arc<OnceLock<Duration>>);

impl RoundTrip {
    pub fn measured(&self) -> Option<Duration> {
        self.0.get().copied()
    }

    /// Sets the round-trip time. Later calls have no effect.
    pub fn record(&self, round_trip: Duration) {
        self.0.get_or_init(|| round_trip);
    }
}

/// A stream that notifies its calls when it is closed.
pub struct Tracked<S = TcpStream> {
    stream: S,
    pub connection: Connection,
    /// Dropped together with the stream.
    _alive: watch::Sender<AtomicUsize>,
    /// Holds a place within the connection limit until the stream is closed.
    pub permit: Option<OwnedSemaphorePermit>,
    /// Cancelled when the connection must be closed for another.
    pub eviction: Option<Arc<CancellationToken>>,
    /// The estimate to which the stream's frame filter reports.
    pub backlog: Arc<Backlog>,
}

impl<S> Tracked<S> {
    /// Wraps a stream of any type from `peer`.
    pub fn from_peer(stream: S, peer: Option<SocketAddr>) -> Tracked<S> {
        let (alive, lifetime) = watch::channel(AtomicUsize::new(0));
        let peer_text = peer.map(|peer| peer.to_string().into()).unwrap_or_default();
        let connection = Connection {
            peer,
            peer_text,
            lifetime: Some(Lifetime(lifetime)),
            ..Connection::default()
        };
        let backlog = Arc::default();
        Tracked { stream, connection, _alive: alive, permit: None, eviction: None, backlog }
    }

    /// Marks the connection as encrypted, with the user in the client's certificate.
    pub fn with_tls(mut self, user: Option<String>) -> Tracked<S> {
        self.connection.is_secure = true;
        self.connection.user = user.map(Arc::from);
        self
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    holdfast_base::delegate_to_stream!(AsyncRead);
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    holdfast_base::delegate_to_stream!(AsyncWrite);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connections_lifetime_ends_with_its_stream_and_not_with_a_call() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let client = client.unwrap();
        let (stream, peer) = accepted.unwrap();
        let tracked = Tracked::from_peer(stream, Some(peer));
        let mut extensions = http::Extensions::new();
        extensions.insert(tracked.connection.clone());
        let connection = Connection::from_extensions(&extensions);
        assert_eq!(connection.peer_address(), client.local_addr().unwrap().to_string());
        let mut lifetime = connection.lifetime.unwrap().0;
        drop(extensions);
        assert!(futures::poll!(Box::pin(lifetime.changed())).is_pending());
        drop(tracked);
        lifetime.changed().await.unwrap_err();
        assert_eq!(Connection::from_extensions(&http::Extensions::new()).peer_address(), "");
    }
}
