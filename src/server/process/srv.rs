//! `--discovery-srv`: the members of a new cluster, listed in SRV records (RFC 2782).
//!
//! The standard library resolves addresses only. So [`resolver`] asks the system's name servers directly, with the
//! messages of [`message`].

mod message;
mod resolver;

use std::io;

use self::resolver::Resolver;
use crate::config::{Config, RESOLUTION_WAIT, SrvRecords, find_own_urls};

#[derive(Debug, thiserror::Error)]
pub enum SrvError {
    #[error("--discovery-srv: no name server resolves {name}: {source}")]
    Lookup { name: String, source: io::Error },
    #[error(
        "--discovery-srv: there are no records {ssl} or {plain}; add them, or use --initial-cluster"
    )]
    NoRecords { ssl: String, plain: String },
    #[error(
        "--discovery-srv lists the members {listed}, and --initial-advertise-peer-urls is {advertised}; make it \
         one of them, or the address of exactly one"
    )]
    NotListed { listed: String, advertised: String },
}

/// Sets the initial members in `config`, sorted, so that all founders start with the same list. Host names serve as
/// member names until each member publishes its own. This member's peer URL becomes the listed one.
///
/// # Errors
///
/// If no name server answers, no records exist, or this member is not listed.
pub async fn discover(config: &mut Config, records: &SrvRecords) -> Result<(), SrvError> {
    let members = members(&Resolver::of_system().await, records).await?;
    let listed: Vec<String> = members.iter().map(|(_, url)| url.clone()).collect();
    let advertised = &config.initial_advertise_peer_urls;
    // Each record is a member.
    let own =
        find_own_urls(advertised, &listed, RESOLUTION_WAIT).await.filter(|own| own.len() == 1);
    config.initial_advertise_peer_urls = own.ok_or_else(|| SrvError::NotListed {
        listed: listed.join(","),
        advertised: advertised.join(","),
    })?;
    config.initial_cluster = members.into_iter().map(|(name, url)| (name, vec![url])).collect();
    Ok(())
}

/// The name and peer URL of each member. As in etcd, records of one kind are enough if the lookup of the other
/// kind fails: some name servers refuse or drop questions for names that they do not have.
async fn members(
    resolver: &Resolver,
    records: &SrvRecords,
) -> Result<Vec<(String, String)>, SrvError> {
    let SrvRecords { domain, service } = records;
    let suffix = service.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
    let [ssl, plain] = ["-ssl", ""]
        .map(|kind| format!("_etcd-server{kind}{suffix}._tcp.{}", domain.trim_start_matches('.')));
    let (mut members, mut failure) = (Vec::new(), None);
    for (name, scheme) in [(&ssl, "https"), (&plain, "http")] {
        match resolver.lookup(name).await {
            Ok(targets) => members.extend(
                targets.into_iter().map(|target| (target.clone(), format!("{scheme}://{target}"))),
            ),
            Err(source) => failure = Some(SrvError::Lookup { name: name.clone(), source }),
        }
    }
    if members.is_empty() {
        return Err(failure.unwrap_or(SrvError::NoRecords { ssl, plain }));
    }
    if let Some(error) = failure {
        tracing::warn!(%error, "one kind of SRV records is unknown; only the other kind lists the members");
    }
    members.sort();
    members.dedup();
    Ok(members)
}

#[cfg(test)]
mod tests;
