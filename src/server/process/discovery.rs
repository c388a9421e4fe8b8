//! `--discovery-token`: the members of a new cluster, listed in another cluster.
//!
//! The operator stores the number of members there. Each member adds itself and waits for the others:
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size    3
//! /_etcd/registry/TOKEN/members/ID      NAME=PEER_URL,NAME=PEER_URL
//! ```
//!
//! Only the first `size` entries by create revision are used, so all members read the same list.

use std::time::Duration;

use holdfast_client::internal::Login;

use crate::client::ClientError;
use crate::client::endpoints::Endpoints;
use crate::client::tls::TlsOptions;
use crate::config::{Config, ConfigError, Registry, listed_members};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::{PutRequest, RangeRequest};
use holdfast_messages::pb::mvccpb::KeyValue;

/// The interval between reads of the list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// More members than any cluster has.
const MAX_MEMBERS: usize = 100;

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("--discovery-endpoints: {0}")]
    Session(#[from] ClientError),
    #[error(
        "--discovery-token: the key {0} in the other cluster does not hold the cluster size: store the number of members there"
    )]
    NoSize(String),
    #[error("--discovery-token: the cluster of {size} members is full; use another token")]
    Full { size: usize },
    #[error("--discovery-token: {0}")]
    List(ConfigError),
    #[error(
        "--discovery-token: {found} names are listed for {size} members; give each its own --name"
    )]
    SharedName { found: usize, size: usize },
}

/// Adds this member to the list and waits until the list is complete. Returns the names with peer URLs.
///
/// # Errors
///
/// If the list is full or has no size, or the other cluster rejects a request. Retries while that cluster does
/// not answer.
pub async fn members(
    config: &Config,
    registry: &Registry,
) -> Result<Vec<(String, Vec<String>)>, RegistryError> {
    let mut list = RegistryClient::open(registry)?;
    let size = list.size().await?;
    let own_key = format!("{}{}", list.members, config.member_id());
    let urls = config.initial_advertise_peer_urls.iter();
    let value = urls.map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let mut last_missing = 0;
    loop {
        let mut found = list.read(&list.members.clone(), true).await?;
        found.truncate(size);
        let is_listed = found.iter().any(|pair| pair.key == own_key.as_bytes());
        if !is_listed {
            if found.len() == size {
                return Err(RegistryError::Full { size });
            }
            list.write(&own_key, &value).await?;
        } else if found.len() == size {
            let values = found.iter().map(|pair| String::from_utf8_lossy(&pair.value));
            let members = listed_members(&values.collect::<Vec<_>>().join(","));
            let members = members.map_err(RegistryError::List)?;
            let found = members.len();
            return if found == size {
                Ok(members)
            } else {
                Err(RegistryError::SharedName { found, size })
            };
        } else {
            let missing = size - found.len();
            if std::mem::replace(&mut last_missing, missing) != missing {
                tracing::info!(size, missing, "waiting for the other members to be listed");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

struct RegistryClient {
    endpoints: Endpoints,
    request_timeout: Duration,
    size: String,
    members: String,
}

impl RegistryClient {
    fn open(registry: &Registry) -> Result<RegistryClient, ClientError> {
        let tls = TlsOptions {
            cacert: registry.cacert.clone(),
            cert: registry.cert.clone(),
            key: registry.key.clone(),
            insecure_skip_tls_verify: registry.skip_verify,
            insecure_transport: Some(registry.insecure_transport),
        };
        let login = registry.user.clone().map(|(name, password)| Login::new((name, password.0)));
        let endpoints = Endpoints::new(&registry.endpoints, &tls, registry.dial_timeout)?;
        let prefix = format!("/_etcd/registry/{}", registry.token.trim_matches('/'));
        Ok(RegistryClient {
            endpoints: endpoints.with_login(login),
            request_timeout: registry.request_timeout,
            size: format!("{prefix}/_config/size"),
            members: format!("{prefix}/members/"),
        })
    }

    async fn size(&mut self) -> Result<usize, RegistryError> {
        let found = self.read(&self.size.clone(), false).await?;
        let size = found
            .first()
            .and_then(|pair| std::str::from_utf8(&pair.value).ok()?.trim().parse().ok());
        let size = size.filter(|size| (1..=MAX_MEMBERS).contains(size));
        size.ok_or_else(|| RegistryError::NoSize(self.size.clone()))
    }

    /// Reads the pair of `key`, or all pairs whose keys begin with `key`, the oldest first.
    async fn read(&mut self, key: &str, is_prefix: bool) -> Result<Vec<KeyValue>, ClientError> {
        // `key` ends with a slash, and `0` is the character after it.
        let end = key.strip_suffix('/').filter(|_| is_prefix).map(|prefix| format!("{prefix}0"));
        let request = RangeRequest {
            key: key.to_owned().into(),
            range_end: end.unwrap_or_default().into(),
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        loop {
            let call = |channel| {
                let request = request.clone();
                async move { KvClient::new(channel).range(request).await }
            };
            match self.endpoints.call_with_retry(self.request_timeout, call).await {
                Err(error @ ClientError::Unreachable(_)) => warn_and_back_off(&error).await,
                response => return Ok(response?.kvs),
            }
        }
    }

    async fn write(&mut self, key: &str, value: &str) -> Result<(), ClientError> {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let request = PutRequest { key, value, ..PutRequest::default() };
        loop {
            let call = |channel| {
                let request = request.clone();
                async move { KvClient::new(channel).put(request).await }
            };
            match self.endpoints.call_with_retry(self.request_timeout, call).await {
                Err(error @ ClientError::Unreachable(_)) => warn_and_back_off(&error).await,
                response => return response.map(|_| ()),
            }
        }
    }
}

async fn warn_and_back_off(error: &ClientError) {
    tracing::warn!(%error, "the cluster in --discovery-endpoints does not answer; retrying");
    tokio::time::sleep(POLL_INTERVAL).await;
}
