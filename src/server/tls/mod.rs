//! TLS for incoming connections ([`Acceptor`]) and for outgoing ones ([`Connector`]).
//!
//! Certificates and keys are PEM files. They are reloaded regularly, so new files apply to new connections
//! without a restart. If the new files are invalid, the previous ones stay in use. The verifier is
//! [`holdfast_common::trust`].

mod accept;
mod check;
mod connect;
mod expiry;
mod files;
mod names;
mod options;
mod reload;
mod self_signed;

use std::path::PathBuf;
use std::sync::Arc;

use holdfast_common::secrets::shown_path;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{self, CipherSuite, SupportedProtocolVersion};

pub use accept::{Accepted, Acceptor, ServerTls};
pub(crate) use check::Side;
pub use connect::{ClientTls, Connector, Dialer, speaks_tls};
pub use expiry::Expiry;
pub use names::AllowedNames;
pub use options::{OptionsError, TlsOptions};
pub(crate) use reload::RELOAD_INTERVAL;
pub use self_signed::SelfSigned;

/// The files of a certificate chain and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    #[default]
    Tls12,
    Tls13,
}

/// The protocol versions and cipher suites that a handshake may choose from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protocol {
    pub min_version: Version,
    pub max_version: Version,
    /// Cipher suites for TLS 1.2. Empty: all secure ones. Those of TLS 1.3 are always enabled.
    pub cipher_suites: Vec<CipherSuite>,
}

impl Default for Protocol {
    fn default() -> Protocol {
        Protocol {
            min_version: Version::Tls12,
            max_version: Version::Tls13,
            cipher_suites: Vec::new(),
        }
    }
}

impl Protocol {
    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let known = [(Version::Tls12, &TLS12), (Version::Tls13, &TLS13)];
        let enabled =
            known.into_iter().filter(|(it, _)| (self.min_version..=self.max_version).contains(it));
        enabled.map(|(_, version)| version).collect()
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = aws_lc_rs::default_provider();
        if !self.cipher_suites.is_empty() {
            provider.cipher_suites.retain(|suite| {
                suite.tls13().is_some() || self.cipher_suites.contains(&suite.suite())
            });
        }
        Arc::new(provider)
    }
}

/// The supported cipher suites, with the names that Go and etcd's flag use.
pub fn cipher_suites() -> impl Iterator<Item = (String, CipherSuite)> {
    aws_lc_rs::ALL_CIPHER_SUITES.iter().map(|suite| {
        let name = format!("{:?}", suite.suite());
        (name.replacen("TLS13_", "TLS_", 1), suite.suite())
    })
}

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{}: {source}", shown_path(path))]
    File { path: PathBuf, source: std::io::Error },
    #[error("{}: {problem}", path.display())]
    Pem { path: PathBuf, problem: String },
    #[error("{}: {source}", path.display())]
    Certificate { path: PathBuf, source: rustls::Error },
    #[error("{}: {} does not belong to this certificate", .0.cert.display(), .0.key.display())]
    KeyMismatch(IdentityFiles),
    #[error("this system has no trusted CAs; pass a file with their certificates")]
    NoAuthorities,
    #[error(transparent)]
    Protocol(rustls::Error),
}

impl TlsError {
    /// Why a certificate and its key cannot be used.
    fn invalid_identity(files: &IdentityFiles, source: rustls::Error) -> TlsError {
        match source {
            rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch(files.clone()),
            source => TlsError::Certificate { path: files.cert.clone(), source },
        }
    }
}

#[cfg(test)]
mod tests;
