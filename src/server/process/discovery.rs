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

use super::registry::{ClientError, RegistryClient};
use crate::config::{Config, ConfigError, Registry, listed_members};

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
    let prefix = format!("/_etcd/registry/{}", registry.token.trim_matches('/'));
    let size = size(&mut list, format!("{prefix}/_config/size")).await?;
    let members = format!("{prefix}/members/");
    let own_key = format!("{members}{}", config.member_id());
    let urls = config.initial_advertise_peer_urls.iter();
    let value = urls.map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let mut last_missing = 0;
    loop {
        let mut found = list.read(&members).await?;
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

async fn size(list: &mut RegistryClient, key: String) -> Result<usize, RegistryError> {
    let found = list.read(&key).await?;
    let size = found.first().and_then(|pair| str::from_utf8(&pair.value).ok()?.trim().parse().ok());
    size.filter(|size| (1..=MAX_MEMBERS).contains(size)).ok_or(RegistryError::NoSize(key))
}
