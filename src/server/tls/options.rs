//! etcdctl's TLS options, for the connections of commands and of discovery.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use clap::builder::BoolishValueParser;

use super::{ClientTls, Connector, Dialer, IdentityFiles, TlsError};
use holdfast_common::secrets::shown_address;

#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    #[error("endpoint {}: write http:// or https://", shown_address(.0))]
    Scheme(String),
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
}

/// The TLS options of a command that connects to members. The variables are those of etcdctl.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct TlsOptions {
    /// PEM file with the CAs to trust for https endpoints [default: those of the system]
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "PATH")]
    pub cacert: Option<String>,

    /// PEM file with the certificate of this client
    #[arg(long, env = "ETCDCTL_CERT", value_name = "PATH", requires = "key")]
    pub cert: Option<String>,

    /// PEM file with the key of that certificate
    #[arg(long, env = "ETCDCTL_KEY", value_name = "PATH", requires = "cert")]
    pub key: Option<String>,

    /// Use TLS, but accept any certificate. Any server can then impersonate a member
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value_parser = BoolishValueParser::new())]
    pub insecure_skip_tls_verify: bool,

    /// Connect without TLS to endpoints that have no scheme, unless another option requires TLS [default: true]
    #[arg(
        long,
        env = "ETCDCTL_INSECURE_TRANSPORT",
        value_name = "BOOL",
        value_parser = BoolishValueParser::new(),
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    pub insecure_transport: Option<bool>,
}

impl TlsOptions {
    /// Adds missing schemes to `endpoints`, and creates the dialer for them.
    ///
    /// # Errors
    ///
    /// The first endpoint with another scheme than http or https; invalid TLS files.
    pub fn open(&self, endpoints: &[String]) -> Result<(Vec<String>, Arc<Dialer>), OptionsError> {
        let [trusted_ca, cert, key] = [&self.cacert, &self.cert, &self.key].map(path);
        let skip_verify = self.insecure_skip_tls_verify;
        // As in etcdctl.
        let requires_tls = trusted_ca.is_some()
            || cert.is_some()
            || skip_verify
            || self.insecure_transport == Some(false);
        let default = if requires_tls { "https" } else { "http" };
        let urls = endpoints.iter().map(|endpoint| {
            with_scheme(endpoint, default).ok_or_else(|| OptionsError::Scheme(endpoint.clone()))
        });
        let urls: Vec<String> = urls.collect::<Result<_, _>>()?;
        let connector = if urls.iter().any(|url| url.starts_with("https")) {
            let identity = cert.zip(key).map(|(cert, key)| IdentityFiles { cert, key });
            let client_tls =
                ClientTls { identity, trusted_ca, skip_verify, ..ClientTls::default() };
            Some(Connector::new(client_tls)?)
        } else {
            None
        };
        Ok((urls, Arc::new(Dialer(connector.map(Arc::new)))))
    }
}

/// An empty path counts as not set, because a variable may exist without a value.
fn path(given: &Option<String>) -> Option<PathBuf> {
    given.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The URL of an endpoint. `None` for other schemes than http and https.
fn with_scheme(endpoint: &str, default: &str) -> Option<String> {
    match endpoint.split_once("://") {
        None => Some(format!("{default}://{endpoint}")),
        Some(("http" | "https", _)) => Some(endpoint.to_owned()),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_may_leave_out_its_scheme() {
        assert_eq!(with_scheme("127.0.0.1:2379", "http").unwrap(), "http://127.0.0.1:2379");
        assert_eq!(with_scheme("127.0.0.1:2379", "https").unwrap(), "https://127.0.0.1:2379");
        assert_eq!(with_scheme("http://a:1", "https").unwrap(), "http://a:1");
        assert_eq!(with_scheme("unix://a", "http"), None);
    }
}
