//! `--discovery-srv`: the members of a new cluster, listed in SRV records (RFC 2782).

use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::{Name, RData, rdata::SRV};
use hickory_resolver::{TokioResolver, system_conf::read_system_conf};

use crate::config::{Config, RESOLUTION_WAIT, SrvRecords, find_own_urls};

type ResolvConf = (ResolverConfig, ResolverOpts);

#[derive(Debug, thiserror::Error)]
pub enum SrvError {
    #[error("--discovery-srv: cannot use the name servers of /etc/resolv.conf: {0}")]
    Resolver(Box<dyn std::error::Error + Send + Sync>),
    #[error(
        "--discovery-srv: a record has the target {0:?}, which is not HOST:PORT; correct the record"
    )]
    Target(String),
    #[error("--discovery-srv: no name server resolves {name}: {source}")]
    Lookup { name: String, source: NetError },
    #[error(
        "--discovery-srv: no name server has returned records {ssl} or {plain}; add them, check the servers, or use --initial-cluster"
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
    let conf = read_system_conf().map_err(|error| SrvError::Resolver(error.into()))?;
    let members = members(&conf, records).await?;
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
    conf: &ResolvConf,
    records: &SrvRecords,
) -> Result<Vec<(String, String)>, SrvError> {
    let SrvRecords { domain, service } = records;
    let suffix = service.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
    let [ssl, plain] = ["-ssl", ""]
        .map(|kind| format!("_etcd-server{kind}{suffix}._tcp.{}", domain.trim_start_matches('.')));
    let (mut members, mut failure) = (Vec::new(), None);
    for (name, scheme) in [(&ssl, "https"), (&plain, "http")] {
        let found = match lookup(conf, name).await {
            Ok(found) => found,
            Err(error) if error.is_no_records_found() => continue,
            Err(source) => {
                failure = Some(SrvError::Lookup { name: name.clone(), source });
                continue;
            }
        };
        for record in found.answers() {
            // Aliases may have led to the records. The target "." means that the service does not exist.
            if let RData::SRV(record) = &record.data
                && !record.target.is_root()
            {
                let target = target(record)?;
                members.push((target.clone(), format!("{scheme}://{target}")));
            }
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

/// Asks the name servers in their order, as the C library does. One resolver for all of them would take the quickest
/// response, although a fallback may not know an internal domain.
async fn lookup((config, options): &ResolvConf, name: &str) -> Result<Lookup, NetError> {
    // The conversion from UTF-8 would reject an underscore within a label.
    let name = Name::from_ascii(name)?;
    let mut result = Err(NetError::NoConnections);
    for server in config.name_servers() {
        let (domain, search, _) = config.clone().into_parts();
        let config = ResolverConfig::from_parts(domain, search, vec![server.clone()]);
        let builder = TokioResolver::builder_with_config(config, Default::default());
        result = builder.with_options(options.clone()).build()?.srv_lookup(name.clone()).await;
        if result.as_ref().err().is_none_or(NetError::is_nx_domain) {
            break;
        }
    }
    result
}

/// `HOST:PORT` in lower case. It becomes part of a URL, but DNS allows any byte in a label.
fn target(record: &SRV) -> Result<String, SrvError> {
    let labels = Vec::from_iter(record.target.iter());
    let target = format!("{}:{}", String::from_utf8_lossy(&labels.join(&b'.')), record.port);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    match record.port != 0 && labels.concat().iter().all(is_plain) {
        true => Ok(target.to_ascii_lowercase()),
        false => Err(SrvError::Target(target)),
    }
}

#[cfg(test)]
mod tests;
