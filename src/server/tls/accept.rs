//! Incoming TLS connections, from clients and from other members.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::trust;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{self, AlertDescription, ServerConfig};
use tokio_rustls::server::TlsStream;

use super::names::{AllowedNames, common_name};
use super::reload::{Loaded, ReloadingConfig};
use super::{Expiry, IdentityFiles, Protocol, TlsError, files};

/// The maximum duration of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// TLS settings for incoming connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerTls {
    pub identity: IdentityFiles,
    /// The authorities that must have signed the certificate of the other end. `None`: no certificate is
    /// requested.
    pub trusted_ca: Option<PathBuf>,
    pub revocations: Option<PathBuf>,
    pub allowed: AllowedNames,
    /// Whether the common name of a client certificate authenticates a user.
    pub cn_is_user: bool,
    pub protocol: Protocol,
}

/// A connection after its handshake.
pub struct Accepted<S> {
    pub stream: TlsStream<S>,
    /// The user that the client's certificate names, if `cn_is_user` is set. Empty if the certificate has no
    /// common name.
    pub user: Option<String>,
}

pub struct Acceptor {
    allowed: AllowedNames,
    cn_is_user: bool,
    pub(crate) config: ReloadingConfig<ServerConfig>,
}

impl Acceptor {
    /// # Errors
    ///
    /// If a file cannot be loaded.
    pub fn new(server_tls: ServerTls) -> Result<Acceptor, TlsError> {
        let (allowed, cn_is_user) = (server_tls.allowed.clone(), server_tls.cn_is_user);
        Ok(Acceptor {
            allowed,
            cn_is_user,
            config: ReloadingConfig::new(move || config(&server_tls))?,
        })
    }

    /// # Errors
    ///
    /// Errors of the network; `InvalidData` or `PermissionDenied` if the handshake fails or the certificate is
    /// not allowed.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<Accepted<S>> {
        let acceptor = TlsAcceptor::from(self.config.get().await);
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
        let stream = handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream = stream.map_err(|error| self.explain(error))?;
        let peer_cert = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        self.allowed.check(peer_cert)?;
        let peer_cert = peer_cert.filter(|_| self.cn_is_user);
        let user = peer_cert.map(|certificate| common_name(certificate).unwrap_or_default());
        Ok(Accepted { stream, user })
    }

    /// Names this member's certificate if the other end has refused that. The alert alone suggests a fault of the
    /// caller.
    fn explain(&self, error: io::Error) -> io::Error {
        use AlertDescription::{BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA};
        let Some(rustls::Error::AlertReceived(
            alert @ (BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA),
        )) = error.get_ref().and_then(|inner| inner.downcast_ref())
        else {
            return trust::with_remedy(error);
        };
        let Some(own) = self.config.certificates().into_iter().next() else { return error };
        let why = match own.has_expired(UnixTime::now().as_secs()) {
            true => format!("it expired at {}", own.date()),
            false => format!("{alert:?}"),
        };
        let file = own.file.display();
        let text = format!("the caller refuses this member's certificate {file}: {why}");
        io::Error::new(error.kind(), text)
    }
}

fn config(server_tls: &ServerTls) -> Result<Loaded<ServerConfig>, TlsError> {
    let ServerTls { identity, trusted_ca, revocations, protocol, .. } = server_tls;
    let provider = protocol.provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&protocol.versions())
        .map_err(TlsError::Protocol)?;
    let (chain, key) = files::identity(identity)?;
    let mut certificates = Vec::from_iter(Expiry::of_chain(&identity.cert, &chain));
    let builder = match trusted_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let trust = files::trust(Some(path), revocations.as_deref(), &provider)?;
            if let Some(list) = revocations
                && !trust.knows_signers_of_revocations(&chain)
            {
                let problem = format!(
                    "no CA in {} has signed this list, so it would revoke nothing: pass the list \
                     of that CA, or add the one that has signed it",
                    path.display()
                );
                return Err(TlsError::Pem { path: list.clone(), problem });
            }
            certificates.extend(Expiry::of_authorities(path, &trust.certificates(), &chain));
            builder.with_client_cert_verifier(Arc::new(trust))
        }
    };
    let mut config = builder
        .with_single_cert(chain, key)
        .map_err(|source| TlsError::invalid_identity(identity, source))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((config, certificates))
}
