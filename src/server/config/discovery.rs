//! Discovery flags: they find the initial members through DNS or another cluster instead of `--initial-cluster`.

use std::fmt;
use std::time::Duration;

use super::{ConfigError, ServerArgs, flags};
use crate::tls::TlsOptions;

/// The external list of the initial members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    Srv(SrvRecords),
    Registry(Registry),
}

/// DNS records: `_etcd-server._tcp.DOMAIN`, and `_etcd-server-ssl._tcp.DOMAIN` for members that use TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvRecords {
    pub domain: String,
    /// A suffix for `_etcd-server` and `_etcd-server-ssl`, after a dash.
    pub service: Option<String>,
}

/// Keys in another cluster, below `/_etcd/registry/TOKEN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registry {
    pub token: String,
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub tls: TlsOptions,
    pub user: Option<(String, Password)>,
}

/// A password. Its debug output is hidden.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// # Errors
///
/// If more than one source of members is given, or only one of `--discovery-token` and `--discovery-endpoints`.
pub(super) fn check(args: &ServerArgs) -> Result<Option<Discovery>, ConfigError> {
    let (domain, endpoints) =
        (args.get(flags::DISCOVERY_SRV)?, args.get(flags::DISCOVERY_ENDPOINTS)?);
    let lists =
        [!args.get(flags::INITIAL_CLUSTER)?.is_empty(), domain.is_some(), !endpoints.is_empty()];
    if lists.into_iter().filter(|is_present| *is_present).count() > 1 {
        return Err(ConfigError::ConflictingMemberSources);
    }
    if let Some(domain) = domain {
        return Ok(Some(Discovery::Srv(SrvRecords {
            domain,
            service: args.get(flags::DISCOVERY_SRV_NAME)?,
        })));
    }
    let (given, missing) = (flags::DISCOVERY_TOKEN.name(), flags::DISCOVERY_ENDPOINTS.name());
    let token = match (args.get(flags::DISCOVERY_TOKEN)?, endpoints.is_empty()) {
        (Some(token), false) => token,
        (None, true) => return Ok(None),
        (Some(_), true) => return Err(ConfigError::IncompleteKeyPair { given, missing }),
        (None, false) => {
            return Err(ConfigError::IncompleteKeyPair { given: missing, missing: given });
        }
    };
    let password = args.get(flags::DISCOVERY_PASSWORD)?;
    let user =
        args.get(flags::DISCOVERY_USER)?.map(|user| match (password, user.split_once(':')) {
            (None, Some((name, password))) => (name.to_owned(), Password(password.to_owned())),
            (password, _) => (user, Password(password.unwrap_or_default())),
        });
    Ok(Some(Discovery::Registry(Registry {
        token,
        endpoints,
        dial_timeout: args.get(flags::DISCOVERY_DIAL_TIMEOUT)?,
        request_timeout: args.get(flags::DISCOVERY_REQUEST_TIMEOUT)?,
        tls: TlsOptions {
            insecure_transport: Some(args.get(flags::DISCOVERY_INSECURE_TRANSPORT)?),
            insecure_skip_tls_verify: args.get(flags::DISCOVERY_INSECURE_SKIP_TLS_VERIFY)?,
            cert: args.get(flags::DISCOVERY_CERT)?,
            key: args.get(flags::DISCOVERY_KEY)?,
            cacert: args.get(flags::DISCOVERY_CACERT)?,
        },
        user,
    })))
}
