//! From an endpoint's URL to a stream of bytes, with TLS if the URL asks for it.

use std::fmt::{self, Display};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_common::secrets::shown_path;
use holdfast_common::trust::{AnyCertificate, Trust, with_remedy};
use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::error::Error;
use crate::flight::{Flight, locked};

/// A host accepts a connection at once, even if its member is overloaded. After a partition, the kernel's own retries
/// would be up to a minute apart.
const ACCEPT_TIME: Duration = Duration::from_secs(2);

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

type Dial = dyn Fn(Uri, SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> + Send + Sync;

#[derive(Clone)]
pub(crate) struct Connector {
    pub dial: Arc<Dial>,
    /// Whether `dial` needs an address. If not, it finds the host itself.
    pub takes_address: bool,
}

impl Connector {
    pub fn new<F, S>(dial: impl Fn(Uri, SocketAddr) -> F + Send + Sync + 'static) -> Connector
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: Io + 'static,
    {
        let dial = move |url, at| dial(url, at).map(|it| Ok(Box::new(it?) as Box<dyn Io>)).boxed();
        Connector { dial: Arc::new(dial), takes_address: true }
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Tls {
    pub cacert: Option<PathBuf>,
    /// The files of the certificate and of its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub skip_verify: bool,
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let identity =
            self.identity.as_ref().map(|(cert, key)| [shown_path(cert), shown_path(key)]);
        let mut fields = formatter.debug_struct("Tls");
        fields.field("cacert", &self.cacert.as_deref().map(shown_path));
        fields.field("identity", &identity).field("skip_verify", &self.skip_verify).finish()
    }
}

/// Connections share one reading of the files, so that a disk that hangs occupies only one thread.
type Loading = Mutex<Flight<Result<ClientConfig, String>>>;

impl Tls {
    /// Fails if one of `urls` needs a file that cannot be used now.
    pub fn connector(self, urls: &[Uri]) -> Result<Connector, Error> {
        if urls.iter().any(is_secure) {
            self.load().map_err(Error::Invalid)?;
        }
        let loading = Arc::new(Loading::default());
        Ok(Connector::new(move |url, address| self.clone().dial(url, address, loading.clone())))
    }

    async fn dial(
        self,
        url: Uri,
        address: SocketAddr,
        loading: Arc<Loading>,
    ) -> io::Result<Box<dyn Io>> {
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no response in time");
        let stream = timeout(ACCEPT_TIME, TcpStream::connect(address)).await.map_err(late)??;
        stream.set_nodelay(true)?;
        if !is_secure(&url) {
            return Ok(Box::new(stream));
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let loaded = locked(&loading).or_start(self.load_on_thread());
        let config = loaded.await.map_err(io::Error::other)?;
        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(secure) => Ok(Box::new(secure)),
            Err(error) if error.to_string().ends_with("UnknownIssuer") => {
                let cure = "pass the members' CA as cacert, or set ETCDCTL_CACERT";
                Err(io::Error::new(error.kind(), format!("{error}: {cure}")))
            }
            Err(error) => Err(with_remedy(error)),
        }
    }

    /// Large files or a slow disk must not delay the announcement of a loss.
    #[allow(clippy::disallowed_methods, reason = "files are read; simulations have no TLS")]
    async fn load_on_thread(self) -> Result<ClientConfig, String> {
        let loaded = tokio::task::spawn_blocking(move || self.load()).await;
        loaded.map_err(|error| error.to_string())?
    }

    fn load(&self) -> Result<ClientConfig, String> {
        let provider = provider()?;
        let verifier: Arc<dyn ServerCertVerifier> = match self.skip_verify {
            true => Arc::new(AnyCertificate(provider.clone())),
            false => Arc::new(self.trust(&provider)?),
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("cannot use the provider of rustls: {error}"))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let secret = PrivateKeyDer::from_pem_slice(read("key", key)?.as_bytes());
                let secret = secret.map_err(|error| unusable("key", key, error))?;
                let config = builder.with_client_auth_cert(certificates("cert", cert)?, secret);
                config.map_err(|error| unusable("cert", cert, error))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn trust(&self, provider: &CryptoProvider) -> Result<Trust, String> {
        let Some(path) = &self.cacert else {
            let missing = "the system has no trusted CAs: set ETCDCTL_CACERT";
            return Trust::of_system(provider).ok_or_else(|| missing.to_owned());
        };
        let trust = Trust::new(certificates("cacert", path)?, provider);
        trust.map_err(|problem| unusable("cacert", path, problem))
    }
}

/// The application's provider of cryptography, or else the library's own.
fn provider() -> Result<Arc<CryptoProvider>, String> {
    let cure = "TLS needs a provider of cryptography on this system: call rustls's CryptoProvider::install_default first";
    let installed = CryptoProvider::get_default().cloned();
    installed.or_else(|| bundled_provider().map(Arc::new)).ok_or_else(|| cure.to_owned())
}

/// It is none of the two that are features of rustls. If the application had enabled the other one, its rustls would refuse
/// to choose, and panic. `None` on a processor on which it would panic itself.
fn bundled_provider() -> Option<CryptoProvider> {
    cfg_select! {
        all(feature = "bundled-tls", target_arch = "x86_64") => {
            use std::arch::is_x86_feature_detected as has;
            let is_supported = has!("aes") && has!("pclmulqdq") && has!("adx") && has!("avx2") && has!("bmi1") && has!("bmi2");
            is_supported.then(rustls_graviola::default_provider)
        }
        all(feature = "bundled-tls", target_arch = "aarch64") => {
            use std::arch::is_aarch64_feature_detected as has;
            (has!("neon") && has!("aes") && has!("sha2")).then(rustls_graviola::default_provider)
        }
        _ => None,
    }
}

pub(crate) fn is_secure(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn certificates(option: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(read(option, path)?.as_bytes())
        .collect::<Result<Vec<_>, _>>()
    {
        Ok(found) if found.is_empty() => {
            Err(unusable(option, path, "it has no certificate in PEM form"))
        }
        found => found.map_err(|error| unusable(option, path, error)),
    }
}

fn read(option: &str, path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| unusable(option, path, error))?;
    let text = holdfast_common::text::decode(&bytes);
    text.map(str::to_owned).map_err(|cause| unusable(option, path, cause))
}

fn unusable(option: &str, path: &Path, error: impl Display) -> String {
    format!("cannot use {} for TLS, as {option}: {error}", shown_path(path))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_host_that_drops_packets_is_given_up() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        // This fills the backlog, so Linux ignores the next one.
        let _first = TcpStream::connect(address).await.unwrap();
        let dial = Tls::default().dial(Uri::from_static("http://m"), address, Arc::default());
        let dialed = timeout(2 * ACCEPT_TIME, dial).await.expect("it has no limit");
        assert_eq!(dialed.err().map(|it| it.kind()), Some(io::ErrorKind::TimedOut));
    }
}
