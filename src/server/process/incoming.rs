//! Accepts connections: limits their number, performs TLS handshakes, and detects dead peers.

mod authority;
mod frames;
mod huffman;
mod limit;
mod threads;
mod written;

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

pub use self::limit::{ConnectionLimit, WhenFull};

use self::frames::FrameFilter;
use self::limit::Permit;
use super::listeners::{Listener, Plain, Protocols, Socket};
use crate::tls::Acceptor;
use holdfast_grpc::connection::Tracked;

/// File descriptors that a member reserves for its log, its state (twice while that is replaced),
/// connections to other members, and metrics scrapers.
const RESERVED_FILES: u64 = 400;
/// A member does not start if its descriptor limit allows fewer clients.
const MIN_CLIENTS: u64 = 50;

/// How long a new connection to a port with TLS may be silent.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The pause after an accept error that is not specific to one connection, such as running out of
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// TCP keep-alive settings.
#[derive(Debug, Clone, Copy)]
struct KeepAlive {
    idle: Duration,
    probe_interval: Duration,
    probes: u32,
}

/// A client that loses power or its network does not close its connection. Until that is detected,
/// its calls continue: it keeps its place in a lock's queue, and the leases created for it are
/// renewed. HTTP/2 pings would detect it too, but their default interval is two hours, as in etcd.
const KEEP_ALIVE: KeepAlive =
    KeepAlive { idle: Duration::from_secs(15), probe_interval: Duration::from_secs(5), probes: 3 };

impl KeepAlive {
    #[cfg(any(target_os = "linux", test))]
    fn total(self) -> Duration {
        self.idle + self.probes * self.probe_interval
    }

    fn apply(self, stream: &TcpStream) -> io::Result<()> {
        let socket = SockRef::from(stream);
        let keepalive = TcpKeepalive::new().with_time(self.idle);
        let keepalive = keepalive.with_interval(self.probe_interval).with_retries(self.probes);
        socket.set_tcp_keepalive(&keepalive)?;
        // TCP sends no probes while data, such as an event, is unacknowledged. Without this timeout
        // it would retransmit for a quarter of an hour.
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(self.total()))?;
        Ok(())
    }
}

/// A socket, with or without TLS.
type PlainOrTls = Either<Plain, Box<TlsStream<Plain>>>;

/// An accepted connection.
pub type Connection = Tracked<AcceptedStream>;
pub type AcceptedStream = FrameFilter<PlainOrTls>;

/// Accepts connections on `listener` within `limit`. A client whose use of TLS does not match the listener is
/// rejected.
pub fn incoming(
    listener: Listener,
    limit: Arc<ConnectionLimit>,
) -> impl Stream<Item = io::Result<Connection>> + Send {
    let accepted = stream::unfold((listener.socket, limit), |(socket, limit)| async move {
        let admitted = limit.admit(accept(&socket, KEEP_ALIVE)).await;
        Some((admitted, (socket, limit)))
    });
    match listener.protocols {
        Protocols::Plain => {
            accepted.map(|(stream, place)| place.give_to(plain(stream))).left_stream()
        }
        Protocols::Tls(tls) => accept_tls(accepted, tls, false).right_stream(),
        Protocols::Both(tls) => accept_tls(accepted, tls, true).right_stream(),
    }
    .map(Ok)
}

fn plain(stream: Plain) -> Connection {
    let peer = peer(&stream);
    FrameFilter::new(PlainOrTls::Left(stream)).tracked(peer)
}

/// The address of a TCP client, with IPv4-mapped addresses converted to IPv4. `None` for a Unix socket.
fn peer(stream: &Plain) -> Option<SocketAddr> {
    let Either::Left(stream) = stream else { return None };
    let peer = stream.peer_addr().ok()?;
    Some(SocketAddr::new(peer.ip().to_canonical(), peer.port()))
}

/// Yields the connections that complete a TLS handshake and, if `allows_plain`, those without TLS.
fn accept_tls(
    accepted: impl Stream<Item = (Plain, Permit)> + Send + 'static,
    tls: Arc<Acceptor>,
    allows_plain: bool,
) -> impl Stream<Item = Connection> + Send {
    threads::spread(threads::count(), accepted, move |(stream, place)| {
        let tls = tls.clone();
        async move {
            let peer = peer(&stream).map(tracing::field::display);
            match place.unless_evicted(handshake(stream, &tls, allows_plain)).await? {
                Ok(stream) => return Some(place.give_to(stream)),
                // Probes of load balancers, and clients that open several connections and keep one.
                Err(error) if is_abandoned(&error) => {
                    tracing::debug!(peer, %error, "abandoned connection")
                }
                Err(error) => tracing::warn!(peer, %error, "rejected connection"),
            }
            None
        }
    })
}

/// Whether the other end has given up a handshake without a complaint.
fn is_abandoned(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, TimedOut, UnexpectedEof};
    is_connection_error(error) || matches!(error.kind(), BrokenPipe | TimedOut | UnexpectedEof)
}

async fn handshake(stream: Plain, tls: &Acceptor, allows_plain: bool) -> io::Result<Connection> {
    let first = tokio::time::timeout(FIRST_BYTE_TIMEOUT, first_byte(&stream)).await??;
    if first != TLS_HANDSHAKE {
        if allows_plain {
            return Ok(plain(stream));
        }
        let text =
            "the client does not use TLS: connect over https, or add an http URL to listen on";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let peer = peer(&stream);
    let accepted = tls.accept(stream).await?;
    let stream = FrameFilter::new(PlainOrTls::Right(Box::new(accepted.stream)));
    Ok(stream.tracked(peer).with_tls(accepted.user))
}

/// Waits for the first byte and leaves it in the socket.
async fn first_byte(stream: &Plain) -> io::Result<u8> {
    loop {
        let peeked = match stream {
            Either::Left(stream) => {
                stream.readable().await?;
                stream.try_io(Interest::READABLE, || peek(SockRef::from(stream)))
            }
            Either::Right(stream) => {
                stream.readable().await?;
                stream.try_io(Interest::READABLE, || peek(SockRef::from(stream)))
            }
        };
        match peeked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            peeked => return peeked,
        }
    }
}

fn peek(socket: SockRef) -> io::Result<u8> {
    let mut first = [MaybeUninit::uninit()];
    match socket.peek(&mut first)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        // SAFETY: the kernel has initialized as many bytes as it reports, at least one.
        _ => Ok(unsafe { first[0].assume_init() }),
    }
}

/// Waits for the next connection. Retries after errors.
async fn accept(socket: &Socket, keep_alive: KeepAlive) -> Plain {
    let mut failed = false;
    loop {
        let configured = socket.accept().await.and_then(|stream| {
            // A Unix socket closes with its process, so it needs no keep-alive.
            if let Either::Left(stream) = &stream {
                if has_given_up(stream) {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                stream.set_nodelay(true)?;
                keep_alive.apply(stream)?;
            }
            Ok(stream)
        });
        match configured {
            Ok(stream) => return stream,
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                if !std::mem::replace(&mut failed, true) {
                    tracing::error!(%error, "cannot accept connections; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Whether a client of HTTP/2 or TLS has closed its connection while that waited in the kernel. Serving such connections
/// would keep the next ones waiting until they give up too. A client of HTTP/1 may close its side and still read.
fn has_given_up(stream: &TcpStream) -> bool {
    #[cfg(target_os = "linux")]
    const CLOSED: PollFlags = PollFlags::RDHUP;
    #[cfg(not(target_os = "linux"))]
    const CLOSED: PollFlags = PollFlags::HUP;
    let mut first = [MaybeUninit::new(0); 3];
    let is_closed = poll(&mut [PollFd::new(stream, CLOSED)], Some(&Timespec::default())) == Ok(1);
    if !is_closed || SockRef::from(stream).peek(&mut first).is_err() {
        return false;
    }
    // SAFETY: all bytes were initialized above.
    let first = first.map(|byte| unsafe { byte.assume_init() });
    first[0] == TLS_HANDSHAKE || first == *b"PRI"
}

/// Whether the error concerns only this attempt, as when the client disconnected before the accept.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

/// Raises the limit of open files to the hard limit, and returns how many clients may be connected
/// at a time. Even an idle connection takes a descriptor, and a member stops if none is left for
/// its log.
///
/// # Errors
///
/// If the limit is too low for a member.
pub fn max_client_connections() -> Result<usize, TooFewFiles> {
    if let Err(error) = holdfast_base::vfs::raise_file_limit() {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
    clients_within(getrlimit(Resource::Nofile).current)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this process may open {0} files, a member needs {min} at least: raise the limit (ulimit -n, \
     LimitNOFILE)",
    min = RESERVED_FILES + MIN_CLIENTS
)]
pub struct TooFewFiles(u64);

/// How many clients a limit of `files` descriptors allows. `None` means unlimited.
fn clients_within(files: Option<u64>) -> Result<usize, TooFewFiles> {
    let files = files.unwrap_or(u64::MAX);
    let clients = files.checked_sub(RESERVED_FILES).filter(|clients| *clients >= MIN_CLIENTS);
    let clients = clients.ok_or(TooFewFiles(files))?;
    Ok(usize::try_from(clients).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// How long a test waits for what must happen.
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    async fn within<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(TEST_TIMEOUT, future).await.expect("too late")
    }

    async fn listening() -> (Socket, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (Socket::Tcp(listener), address)
    }

    #[tokio::test]
    async fn a_connection_over_the_limit_waits_until_another_closes() {
        let (socket, address) = listening().await;
        let limit = ConnectionLimit::new(2, WhenFull::Wait);
        let mut incoming = pin!(incoming(Listener { socket, protocols: Protocols::Plain }, limit));
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(within(TcpStream::connect(address)).await.unwrap());
        }
        let first = within(incoming.next()).await.unwrap().unwrap();
        let mut second = within(incoming.next()).await.unwrap().unwrap();
        let mut third = incoming.next();
        assert!(futures::poll!(&mut third).is_pending());
        clients[1].write_u8(7).await.unwrap();
        assert_eq!(within(second.read_u8()).await.unwrap(), 7, "accepted clients are served");
        drop(first);
        let mut third = within(third).await.unwrap().unwrap();
        clients[2].write_u8(8).await.unwrap();
        assert_eq!(within(third.read_u8()).await.unwrap(), 8);
    }

    /// The client's socket drops all incoming packets, as if its machine were down.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_dead_client_is_detected_with_or_without_unacknowledged_data() {
        let second = Duration::from_secs(1);
        let keep_alive = KeepAlive { idle: second, probe_interval: second, probes: 2 };
        let (socket, address) = listening().await;
        let drop_all = [socket2::SockFilter::new(0x06, 0, 0, 0)];
        let mut gone = Vec::new();
        let mut streams = Vec::new();
        for _ in 0..2 {
            let client = within(TcpStream::connect(address)).await.unwrap();
            streams.push(within(accept(&socket, keep_alive)).await);
            SockRef::from(&client).attach_filter(&drop_all).unwrap();
            gone.push(client);
        }
        streams[1].write_u8(7).await.unwrap();
        for mut stream in streams {
            let ended = within(stream.read_u8()).await.unwrap_err();
            assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        }
    }

    #[test]
    fn a_vanished_client_keeps_its_place_in_a_queue_for_half_a_minute() {
        assert_eq!(KEEP_ALIVE.total(), Duration::from_secs(30));
    }

    #[test]
    fn a_member_keeps_descriptors_for_itself() {
        assert_eq!(clients_within(Some(1_024)), Ok(624));
        assert_eq!(clients_within(None), Ok(Semaphore::MAX_PERMITS));
        assert_eq!(clients_within(Some(450)), Ok(50));
        assert_eq!(clients_within(Some(449)), Err(TooFewFiles(449)));
        let refusal = TooFewFiles(64).to_string();
        assert!(refusal.starts_with("this process may open 64 files, a member needs 450"));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_closed_connections_of_http2_and_tls_count_as_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (first, expected) in [(b"PRI", true), (b"\x16\x03\x01", true), (b"POS", false)] {
            let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            io::Write::write_all(&mut client, first).unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            assert!(!has_given_up(&accepted));
            drop(client);
            poll(&mut [PollFd::new(&accepted, PollFlags::RDHUP)], None).unwrap();
            assert_eq!(has_given_up(&accepted), expected);
        }
    }
}
