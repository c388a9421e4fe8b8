//! `init --recover`: makes the administrator's folder again, from the folder of one member.
//!
//! No member has the keys of the authorities, so there are new ones. The new folders trust the old authorities too,
//! which lets members and clients change over one by one.

use std::net::IpAddr;
use std::path::Path;

use holdfast_common::trust::CertificateInfo;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::files::read_if_present;
use super::plan::{LOCAL_HOSTS, Member, Plan};
use super::running::RunningCluster;
use super::settings::Settings;
use super::{CA_FILE, Options, Result, SETTINGS_FILE, write_new_cluster};

const NEXT_STEPS: &str = "\
The new folders have new CAs, and trust the old ones too. Finish each step before the next:

  1. Copy only ca.crt and peer-ca.crt to each member, and reload it.
  2. Distribute ca.crt to all clients. A client that has not loaded it cannot connect after step 3.
  3. Copy peer.pem and server.pem to each member, and reload it.
  4. Run `holdfast init --update --drop-old-authorities`, copy the files that it names, reload each member, and repeat step 2.

If you had added settings to a member's holdfast.yaml, add them to its new one too.";

pub async fn run(options: &Options, folder: &Path) -> Result<String> {
    let refusal = |file: &str, problem: &str| {
        let file = folder.join(file);
        format!(
            "{}: {problem}; --recover needs a member's folder from `holdfast init`",
            file.display()
        )
    };
    let read = |file: &str| -> Result<String> {
        Ok(read_if_present(&folder.join(file))?.ok_or_else(|| refusal(file, "it is missing"))?)
    };
    let settings =
        Settings::parse(&read(SETTINGS_FILE)?).map_err(|it| refusal(SETTINGS_FILE, &it))?;
    let get =
        |key| settings.get(key).ok_or_else(|| refusal(SETTINGS_FILE, &format!("it lacks {key}")));
    let member = Member::at(get("name")?, get("advertise-client-urls")?)
        .ok_or_else(|| refusal(SETTINGS_FILE, "advertise-client-urls is not one https URL"))?;
    let mut client_hosts = hosts_of(&read("server.pem")?)
        .ok_or_else(|| refusal("server.pem", "it has no certificate with host names"))?;
    client_hosts.retain(|host| *host != member.host && !LOCAL_HOSTS.contains(&host.as_str()));
    client_hosts.extend(options.client_host.iter().cloned());

    let known = [member];
    let mut cluster = RunningCluster::open(&options.cluster, &folder.join(CA_FILE), &known).await?;
    let password = cluster.root_password().await?;
    let mut plan = Plan::new(&password, client_hosts)?;
    plan.follow(cluster.members(&options.members, &known).await?)?;
    plan.token = get("initial-cluster-token")?.to_owned();
    plan.default_session_ttl = settings.default_session_ttl();
    plan.peers.predecessors = read("peer-ca.crt")?;
    plan.clients.predecessors = read(CA_FILE)?;
    write_new_cluster(&plan, &password, options)?;
    Ok(NEXT_STEPS.to_owned())
}

/// The names and addresses for which the first certificate in `pem` is valid.
fn hosts_of(pem: &str) -> Option<Vec<String>> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let certificate = CertificateInfo::parse(&certificate)?;
    let (_, SubjectAltName(names)) = certificate.fields().get_extension().ok()??;
    let hosts = names.iter().filter_map(|name| match name {
        GeneralName::DnsName(name) => Some(name.as_str().to_owned()),
        GeneralName::IpAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    });
    Some(hosts.collect())
}

#[cfg(test)]
mod tests {
    use super::super::authority::Authority;
    use super::*;

    #[test]
    fn the_hosts_of_clients_are_read_from_a_certificate() {
        let hosts = Vec::from(["locks.example.com", "10.0.0.9", "fd00::9"].map(str::to_owned));
        let authority = Authority::new("test".to_owned()).unwrap();
        let pem = authority.issue("a", hosts.clone(), &[], 1).unwrap();
        assert_eq!(hosts_of(&pem), Some(hosts));
    }
}
