//! From an endpoint's URL to a stream of bytes, with TLS if the URL asks for it.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::error::Error;
use crate::trust::Trust;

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

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tls {
    pub cacert: Option<PathBuf>,
    /// The files of the certificate and of its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub skip_verify: bool,
}

impl Tls {
    /// Fails if one of `urls` needs a file that cannot be used now.
    pub fn connector(self, urls: &[Uri]) -> Result<Connector, Error> {
        if urls.iter().any(is_secure) {
            self.load().map_err(Error::Invalid)?;
        }
        Ok(Connector::new(move |url, address| self.clone().dial(url, address)))
    }

    async fn dial(self, url: Uri, address: SocketAddr) -> io::Result<Box<dyn Io>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        if !is_secure(&url) {
            return Ok(Box::new(stream));
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = self.load().map_err(io::Error::other)?;
        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(secure) => Ok(Box::new(secure)),
            Err(error) if error.to_string().ends_with("UnknownIssuer") => {
                let cure = "give the authority of the members as cacert, or set ETCDCTL_CACERT";
                Err(io::Error::new(error.kind(), format!("{error}: {cure}")))
            }
            Err(error) => Err(error),
        }
    }

    fn load(&self) -> Result<ClientConfig, String> {
        let provider = aws_lc_rs::default_provider();
        let listed = (!self.skip_verify).then(|| self.authorities()).transpose()?;
        let trust = Trust { listed, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trust));
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let secret = PrivateKeyDer::from_pem_file(key).map_err(|it| unusable(key, it))?;
                let config = builder.with_client_auth_cert(certificates(cert)?, secret);
                config.map_err(|error| unusable(cert, error))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn authorities(&self) -> Result<(Vec<CertificateDer<'static>>, RootCertStore), String> {
        let mut store = RootCertStore::empty();
        let Some(path) = &self.cacert else {
            let listed = rustls_native_certs::load_native_certs().certs;
            store.add_parsable_certificates(listed.clone());
            if store.is_empty() {
                return Err("the system trusts no authority for TLS: set ETCDCTL_CACERT".to_owned());
            }
            return Ok((listed, store));
        };
        let listed = certificates(path)?;
        for certificate in listed.clone() {
            store.add(certificate).map_err(|error| unusable(path, error))?;
        }
        Ok((listed, store))
    }
}

pub(crate) fn is_secure(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(found) if found.is_empty() => Err(unusable(path, "it has no certificate in PEM form")),
        found => found.map_err(|error| unusable(path, error)),
    }
}

fn unusable(path: &Path, error: impl Display) -> String {
    format!("cannot use {} for TLS: {error}", path.display())
}
