//! Outgoing TLS connections, to other members and from the client commands.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use holdfast_common::trust::{self, AnyCertificate};
use http::Uri;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection};

use super::reload::{Loaded, ReloadingConfig};
use super::{AllowedNames, Expiry, IdentityFiles, Protocol, TlsError, files};
use holdfast_raft::dial::{Dial, DialFuture, Stream, Tcp, host, is_secure};

/// TLS settings for outgoing connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientTls {
    pub identity: Option<IdentityFiles>,
    /// The trusted authorities. `None`: those of the system.
    pub trusted_ca: Option<PathBuf>,
    pub revocations: Option<PathBuf>,
    /// Whether to accept any certificate of the server.
    pub skip_verify: bool,
    pub allowed: AllowedNames,
    pub protocol: Protocol,
}

/// Opens TLS connections and verifies the server's certificate.
pub struct Connector {
    allowed: AllowedNames,
    pub(crate) config: ReloadingConfig<ClientConfig>,
}

impl Connector {
    /// # Errors
    ///
    /// If a file cannot be loaded.
    pub fn new(client_tls: ClientTls) -> Result<Connector, TlsError> {
        let allowed = client_tls.allowed.clone();
        Ok(Connector { allowed, config: ReloadingConfig::new(move || config(&client_tls))? })
    }

    /// # Errors
    ///
    /// Errors of the network; `InvalidData` if the server's certificate is not valid for `url`, or the server
    /// refuses this client.
    pub(super) async fn secure(
        &self,
        url: &Uri,
        plain: impl Future<Output = io::Result<TcpStream>>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host(url)?.to_owned()).map_err(io::Error::other)?;
        let stream = plain.await?;
        let connected = TlsConnector::from(self.config.get().await).connect(name, stream).await;
        let stream = connected.map_err(trust::with_remedy)?;
        let peer_cert = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        self.allowed.check(peer_cert)?;
        Ok(stream)
    }
}

fn config(client_tls: &ClientTls) -> Result<Loaded<ClientConfig>, TlsError> {
    let ClientTls { identity, trusted_ca, revocations, skip_verify, protocol, .. } = client_tls;
    let provider = protocol.provider();
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&protocol.versions())
        .map_err(TlsError::Protocol)?;
    let own = identity.as_ref().map(files::identity).transpose()?;
    let chain = own.as_ref().map_or(&[][..], |(chain, _)| chain);
    let mut certificates =
        Vec::from_iter(identity.as_ref().and_then(|files| Expiry::of_chain(&files.cert, chain)));
    let verifier: Arc<dyn ServerCertVerifier> = if *skip_verify {
        Arc::new(AnyCertificate(provider))
    } else {
        let trust = files::trust(trusted_ca.as_deref(), revocations.as_deref(), &provider)?;
        if let Some(path) = trusted_ca {
            certificates.extend(Expiry::of_authorities(path, &trust.certificates(), chain));
        }
        Arc::new(trust)
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match identity.as_ref().zip(own) {
        None => builder.with_no_client_auth(),
        Some((identity, (chain, key))) => builder
            .with_client_auth_cert(chain, key)
            .map_err(|source| TlsError::invalid_identity(identity, source))?,
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((config, certificates))
}

/// Whether the server at `url` uses TLS. `None` if there is no connection, or no answer within `limit`.
///
/// This only begins a handshake. A complete one without a certificate would be logged as a rejected connection.
pub async fn speaks_tls(url: &Uri, limit: Duration) -> Option<bool> {
    /// The first bytes of an alert and of a handshake message.
    const RECORD_TYPES: [u8; 2] = [0x15, 0x16];
    const PLAIN_REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: member\r\n\r\n";
    let (config, _) = config(&ClientTls { skip_verify: true, ..ClientTls::default() }).ok()?;
    let name = ServerName::try_from(host(url).ok()?.to_owned()).ok()?;
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), name).ok()?.write_tls(&mut hello).ok()?;
    // The limit begins only now: on a busy machine, the first use of the random generator can take all of it.
    let answer = async {
        match first_byte_of_answer(url, &hello).await {
            Ok(first) => Some(RECORD_TYPES.contains(&first)),
            // An etcd without TLS closes the connection. But so does a proxy that has no healthy member.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                let first = first_byte_of_answer(url, PLAIN_REQUEST).await.ok()?;
                Some(RECORD_TYPES.contains(&first))
            }
            Err(_) => None,
        }
    };
    tokio::time::timeout(limit, answer).await.ok().flatten()
}

async fn first_byte_of_answer(url: &Uri, request: &[u8]) -> io::Result<u8> {
    let mut stream = Tcp::connect(url).await?;
    stream.write_all(request).await?;
    stream.read_u8().await
}

/// Connects with TLS if the URL requires it, otherwise without.
pub struct Dialer(pub Option<Arc<Connector>>);

impl Dial for Dialer {
    fn dial(&self, url: &Uri) -> DialFuture {
        let target = url.clone();
        self.dial_over(url, async move { Tcp::connect(&target).await })
    }
}

impl Dialer {
    /// Connects to one `address` of the host in `url`, which must accept within `limit`. The caller limits the handshake,
    /// for which an overloaded member can need much longer.
    pub fn dial_at(&self, url: &Uri, address: SocketAddr, limit: Duration) -> DialFuture {
        let via = format!("http://{address}").parse().unwrap_or_else(|_| url.clone());
        let late = |elapsed| io::Error::new(io::ErrorKind::TimedOut, elapsed);
        self.dial_over(url, async move {
            tokio::time::timeout(limit, Tcp::connect(&via)).await.map_err(late)?
        })
    }

    fn dial_over(
        &self,
        url: &Uri,
        plain: impl Future<Output = io::Result<TcpStream>> + Send + 'static,
    ) -> DialFuture {
        if !is_secure(url) {
            return async move { Ok(Box::new(plain.await?) as Box<dyn Stream>) }.boxed();
        }
        let (connector, url) = (self.0.clone(), url.clone());
        async move {
            let connector = connector.ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::Unsupported,
                    format!("{url} requires TLS, which is not configured"),
                )
            })?;
            Ok(Box::new(connector.secure(&url, plain).await?) as Box<dyn Stream>)
        }
        .boxed()
    }
}
