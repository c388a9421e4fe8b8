//! Information about the connection of a call, such as the client's address.
//!
//! The server wraps each accepted stream in [`Tracked`], and attaches a [`Connection`] to every call on it.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::grant_tracker::GrantTracker;
use holdfast_fairness::budget::{Backlog, CallMemory};

/// The connection of a call. Empty for streams that are not wrapped in [`Tracked`].
#[derive(Clone, Default)]
pub struct Connection {
    pub peer: Option<SocketAddr>,
    /// `peer` as text, which many calls store.
    pub peer_text: Arc<str>,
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

/// A stream with the information about its connection.
pub struct Tracked<S = TcpStream> {
    stream: S,
    pub connection: Connection,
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
        let peer_text = peer.map(|peer| peer.to_string().into()).unwrap_or_default();
        let connection = Connection { peer, peer_text, ..Connection::default() };
        let backlog = Arc::default();
        Tracked { stream, connection, permit: None, eviction: None, backlog }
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

    #[test]
    fn a_call_has_the_address_of_its_connection() {
        let tracked = Tracked::from_peer(tokio::io::empty(), "10.0.0.1:5".parse().ok());
        let mut extensions = http::Extensions::new();
        assert_eq!(Connection::from_extensions(&extensions).peer_address(), "");
        extensions.insert(tracked.connection);
        assert_eq!(Connection::from_extensions(&extensions).peer_address(), "10.0.0.1:5");
    }
}
