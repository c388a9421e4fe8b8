//! Discovery flags: they find the initial members through DNS or another cluster instead of `--initial-cluster`.

use std::fmt;
use std::time::Duration;

use super::args::flag;
use super::value::{duration, switch};
use super::{ConfigError, urls};

/// All values are text, as in [`super::ServerArgs`].
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Discovery")]
pub struct DiscoveryArgs {
    /// Domain whose SRV records list the members of the new cluster, instead of --initial-cluster
    #[arg(long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,

    /// Suffix in the names of these records, as in _etcd-server-NAME._tcp [default: none]
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,

    /// Token under which another cluster lists the members of the new cluster
    #[arg(long, value_name = "TOKEN")]
    discovery_token: Option<String>,

    /// Endpoints of that cluster, comma-separated
    #[arg(long, value_name = "URLS")]
    discovery_endpoints: Option<String>,

    /// Timeout for connecting to that cluster [default: 2s]
    #[arg(long, value_name = "DURATION")]
    discovery_dial_timeout: Option<String>,

    /// Timeout for its answers [default: 5s]
    #[arg(long, value_name = "DURATION")]
    discovery_request_timeout: Option<String>,

    /// Connect without TLS to endpoints that have no scheme [default: true]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    discovery_insecure_transport: Option<String>,

    /// Accept any TLS certificate of that cluster [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    discovery_insecure_skip_tls_verify: Option<String>,

    /// Certificate file for connecting to that cluster
    #[arg(long, value_name = "PATH")]
    discovery_cert: Option<String>,

    /// Key file of that certificate
    #[arg(long, value_name = "PATH")]
    discovery_key: Option<String>,

    /// File with the authorities that must have signed that cluster's certificate
    #[arg(long, value_name = "PATH")]
    discovery_cacert: Option<String>,

    /// User for that cluster, as NAME or NAME:PASSWORD
    #[arg(long, value_name = "USER")]
    discovery_user: Option<String>,

    /// Password of the user. --discovery-user then contains only the name
    #[arg(long, value_name = "PASSWORD")]
    discovery_password: Option<String>,
}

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
    pub insecure_transport: bool,
    pub skip_verify: bool,
    pub cert: Option<String>,
    pub key: Option<String>,
    pub cacert: Option<String>,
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

impl DiscoveryArgs {
    pub(super) fn settings(&mut self) -> [(&'static str, &mut Option<String>); 13] {
        [
            (flag::DISCOVERY_SRV, &mut self.discovery_srv),
            (flag::DISCOVERY_SRV_NAME, &mut self.discovery_srv_name),
            (flag::DISCOVERY_TOKEN, &mut self.discovery_token),
            (flag::DISCOVERY_ENDPOINTS, &mut self.discovery_endpoints),
            (flag::DISCOVERY_DIAL_TIMEOUT, &mut self.discovery_dial_timeout),
            (flag::DISCOVERY_REQUEST_TIMEOUT, &mut self.discovery_request_timeout),
            (flag::DISCOVERY_PLAIN, &mut self.discovery_insecure_transport),
            (flag::DISCOVERY_UNVERIFIED, &mut self.discovery_insecure_skip_tls_verify),
            ("discovery-cert", &mut self.discovery_cert),
            ("discovery-key", &mut self.discovery_key),
            ("discovery-cacert", &mut self.discovery_cacert),
            ("discovery-user", &mut self.discovery_user),
            ("discovery-password", &mut self.discovery_password),
        ]
    }

    /// # Errors
    ///
    /// If more than one source of members is given, or only one of `--discovery-token` and `--discovery-endpoints`.
    pub(super) fn check(
        mut self,
        has_initial_cluster: bool,
    ) -> Result<Option<Discovery>, ConfigError> {
        for (_, setting) in self.settings() {
            *setting = setting.take().filter(|text| !text.is_empty());
        }
        let endpoints: Vec<String> =
            urls::split(self.discovery_endpoints.as_deref().unwrap_or_default())
                .map(str::to_owned)
                .collect();
        let lists = [has_initial_cluster, self.discovery_srv.is_some(), !endpoints.is_empty()];
        if lists.into_iter().filter(|is_present| *is_present).count() > 1 {
            return Err(ConfigError::ConflictingMemberSources);
        }
        if let Some(domain) = self.discovery_srv {
            return Ok(Some(Discovery::Srv(SrvRecords {
                domain,
                service: self.discovery_srv_name,
            })));
        }
        let (given, missing) = (flag::DISCOVERY_TOKEN, flag::DISCOVERY_ENDPOINTS);
        let token = match (self.discovery_token, endpoints.is_empty()) {
            (Some(token), false) => token,
            (None, true) => return Ok(None),
            (Some(_), true) => return Err(ConfigError::IncompleteKeyPair { given, missing }),
            (None, false) => {
                return Err(ConfigError::IncompleteKeyPair { given: missing, missing: given });
            }
        };
        let user =
            self.discovery_user.map(|user| match (self.discovery_password, user.split_once(':')) {
                (None, Some((name, password))) => (name.to_owned(), Password(password.to_owned())),
                (password, _) => (user, Password(password.unwrap_or_default())),
            });
        Ok(Some(Discovery::Registry(Registry {
            token,
            endpoints,
            dial_timeout: duration(
                flag::DISCOVERY_DIAL_TIMEOUT,
                self.discovery_dial_timeout,
                "2s",
            )?,
            request_timeout: duration(
                flag::DISCOVERY_REQUEST_TIMEOUT,
                self.discovery_request_timeout,
                "5s",
            )?,
            insecure_transport: switch(
                flag::DISCOVERY_PLAIN,
                self.discovery_insecure_transport,
                true,
            )?,
            skip_verify: switch(
                flag::DISCOVERY_UNVERIFIED,
                self.discovery_insecure_skip_tls_verify,
                false,
            )?,
            cert: self.discovery_cert,
            key: self.discovery_key,
            cacert: self.discovery_cacert,
            user,
        })))
    }
}
