//! Listeners: TCP ports and Unix sockets.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use socket2::{Domain, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

use super::ServerError;
use crate::config::{Address, Config, ListenUrl};
use crate::tls::{Acceptor, SelfSigned, ServerTls, TlsError};

/// Connections that the kernel queues until they are accepted. Each further client would try again a second later, which
/// delays a failover. The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// A socket, and the protocols that it accepts.
pub struct Listener {
    pub socket: Socket,
    pub protocols: Protocols,
}

/// The protocols of a listener.
#[derive(Clone)]
pub enum Protocols {
    Plain,
    Tls(Arc<Acceptor>),
    /// Both, for an address that is listed with http and with https.
    Both(Arc<Acceptor>),
}

pub enum Socket {
    Tcp(TcpListener),
    Unix { listener: UnixListener, _file: SocketFile },
}

/// A raw connection, before any TLS.
pub type Plain = Either<TcpStream, UnixStream>;

impl Socket {
    /// # Errors
    ///
    /// Errors of the system, for this connection or for the listener.
    pub async fn accept(&self) -> io::Result<Plain> {
        match self {
            Socket::Tcp(listener) => Ok(Either::Left(listener.accept().await?.0)),
            Socket::Unix { listener, .. } => Ok(Either::Right(listener.accept().await?.0)),
        }
    }
}

/// The file of a Unix socket, removed on drop.
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove a socket file");
        }
    }
}

#[derive(Default)]
pub struct Listeners {
    pub clients: Vec<Listener>,
    pub http: Vec<Listener>,
    pub peers: Vec<Listener>,
}

impl Listeners {
    /// # Errors
    ///
    /// If an address is in use, or a TLS file is invalid.
    pub async fn bind(config: &Config) -> Result<Listeners, ServerError> {
        let (client_acceptor, peer_acceptor) =
            (acceptor(&config.tls.clients)?, acceptor(&config.tls.peers)?);
        Ok(Listeners {
            clients: listen(&config.listen_client, &client_acceptor, "--listen-client-urls")
                .await?,
            http: listen(&config.listen_client_http, &client_acceptor, "--listen-client-http-urls")
                .await?,
            peers: listen(&config.listen_peer, &peer_acceptor, "--listen-peer-urls").await?,
        })
    }
}

/// Listens at `--listen-metrics-urls`, before anything else of the start.
///
/// # Errors
///
/// If an address is in use, or a TLS file is invalid or cannot be generated.
pub async fn listen_for_metrics(config: &Config) -> Result<Vec<Listener>, ServerError> {
    let mut tls = None;
    if config.listen_metrics.iter().any(|url| url.is_secure) {
        config.tls.self_signed.iter().try_for_each(SelfSigned::ensure)?;
        tls = acceptor(&config.tls.clients)?;
    }
    listen(&config.listen_metrics, &tls, "--listen-metrics-urls").await
}

fn acceptor(server_tls: &Option<ServerTls>) -> Result<Option<Arc<Acceptor>>, TlsError> {
    Ok(server_tls.clone().map(Acceptor::new).transpose()?.map(Arc::new))
}

/// Listens at the URLs of `flag`, with `tls` for those that require it.
pub async fn listen(
    urls: &[ListenUrl],
    tls: &Option<Arc<Acceptor>>,
    flag: &'static str,
) -> Result<Vec<Listener>, ServerError> {
    let mut addresses: Vec<(Address, Vec<bool>)> = Vec::new();
    for url in urls {
        let address = merge_wildcards(&url.address, urls);
        match addresses.iter_mut().find(|(known, _)| *known == address && !is_any_port(&address)) {
            Some((_, schemes)) => schemes.push(url.is_secure),
            None => addresses.push((address, vec![url.is_secure])),
        }
    }
    // 0.0.0.0 also binds the IPv6 port. Other addresses on that port must be bound first.
    addresses.sort_by_key(|(address, _)| is_ipv4_wildcard(address));
    let mut listeners = Vec::new();
    for (address, schemes) in addresses {
        let socket = bind(&address).await;
        let socket = socket.map_err(|source| ServerError::Listen { address, source, flag })?;
        let protocols = match (tls, schemes.contains(&true), schemes.contains(&false)) {
            (Some(tls), true, true) => Protocols::Both(tls.clone()),
            (Some(tls), true, false) => Protocols::Tls(tls.clone()),
            _ => Protocols::Plain,
        };
        listeners.push(Listener { socket, protocols });
    }
    Ok(listeners)
}

fn is_any_port(address: &Address) -> bool {
    matches!(address, Address::Tcp(address) if address.port() == 0)
}

fn is_ipv4_wildcard(address: &Address) -> bool {
    matches!(address, Address::Tcp(SocketAddr::V4(address)) if address.ip().is_unspecified())
}

/// Replaces 0.0.0.0 by `[::]` if both are listed, because `[::]` includes all addresses of IPv4.
fn merge_wildcards(address: &Address, urls: &[ListenUrl]) -> Address {
    if let Address::Tcp(tcp) = address
        && is_ipv4_wildcard(address)
        && tcp.port() != 0
    {
        let all = Address::Tcp(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), tcp.port()));
        if urls.iter().any(|url| url.address == all) {
            return all;
        }
    }
    address.clone()
}

async fn bind(address: &Address) -> io::Result<Socket> {
    match address {
        Address::Unix(path) => {
            let (listener, _file) = bind_unix(path)?;
            Ok(Socket::Unix { listener, _file })
        }
        Address::Tcp(address) if address.ip().is_unspecified() => {
            let dual_stack = bind_dual_stack(address.port());
            let Err(error) = dual_stack else { return dual_stack.map(Socket::Tcp) };
            let listener = bind_one(address).await?;
            // A machine without IPv6 fails with another error, which needs no warning.
            if error.kind() == io::ErrorKind::AddrInUse {
                tracing::warn!(%address, "another program uses this port on IPv6: listening on IPv4 only");
            }
            Ok(Socket::Tcp(listener))
        }
        Address::Tcp(address) => Ok(Socket::Tcp(bind_one(address).await?)),
    }
}

async fn bind_one(address: &SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    // Listening again only changes the backlog.
    socket2::SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener)
}

/// Listens on all IPv4 and IPv6 addresses, regardless of `net.ipv6.bindv6only`.
fn bind_dual_stack(port: u16) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Replaces a socket file that a killed process has left behind.
fn bind_unix(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let bound = UnixListener::bind(path).or_else(|error| {
        // A connection to an ordinary file is refused too.
        if !path.metadata().is_ok_and(|file| file.file_type().is_socket()) {
            return Err(error);
        }
        let probe = std::os::unix::net::UnixStream::connect(path);
        match probe {
            Err(refused) if refused.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
                UnixListener::bind(path)
            }
            _ => Err(error),
        }
    });
    let bound = (bound?, SocketFile(path.to_owned()));
    holdfast_base::vfs::private::apply_inherited_umask(path, 0o777)?;
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(address: &str) -> ListenUrl {
        ListenUrl { address: Address::Tcp(address.parse().unwrap()), is_secure: false }
    }

    fn port(listener: &Listener) -> u16 {
        match &listener.socket {
            Socket::Tcp(listener) => listener.local_addr().unwrap().port(),
            Socket::Unix { .. } => unreachable!("not a TCP listener"),
        }
    }

    #[tokio::test]
    async fn a_wildcard_listener_covers_ipv6_unless_that_is_listed_separately() {
        // Loopback addresses only. Listening on all addresses is tested in a network namespace.
        let both = [url("0.0.0.0:2379"), url("[::]:2379")];
        assert_eq!(merge_wildcards(&both[0].address, &both), both[1].address);
        assert_eq!(merge_wildcards(&both[0].address, &both[..1]), both[0].address);
        let any = [url("127.0.0.1:0"), url("127.0.0.1:0")];
        let listeners = listen(&any, &None, "--listen-client-urls").await.unwrap();
        assert_eq!(listeners.len(), 2);
        assert_ne!(port(&listeners[0]), port(&listeners[1]));
    }

    #[tokio::test]
    async fn an_ordinary_file_at_the_path_of_a_socket_is_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(bind_unix(file.path()).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        assert!(file.path().is_file());
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_one_in_use_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sock");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let url = ListenUrl { address: Address::Unix(path.clone()), is_secure: false };
        let first =
            listen(std::slice::from_ref(&url), &None, "--listen-client-urls").await.unwrap();
        let second = listen(std::slice::from_ref(&url), &None, "--listen-client-urls").await;
        let refused = second.err().unwrap().to_string();
        assert!(refused.contains("sock") && refused.contains("--listen-client-urls"), "{refused}");
        drop(first);
        assert!(!path.exists());
    }
}
