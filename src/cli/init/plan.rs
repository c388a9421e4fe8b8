//! What `init` knows about a cluster, and the files of a member that follow from it.

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::ServerName;

use super::Result;
use super::authority::Authority;
use crate::node::AuthSettings;

const DEFAULT_PORT: u16 = 2379;
/// The limit of a certificate's common name.
const MAX_NAME_BYTES: usize = 64;

#[derive(Clone, Serialize, Deserialize)]
pub struct Plan {
    pub members: Vec<Member>,
    pub client_hosts: Vec<String>,
    token: String,
    root_password_hash: String,
    /// Only its certificates pass at the peer port.
    peers: Authority,
    /// Clients trust this one.
    pub clients: Authority,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub host: String,
    port: u16,
}

impl Plan {
    pub fn new(password: &str, client_hosts: Vec<String>) -> Result<Plan> {
        let (token, mark) = (random_text()?, &random_text()?[..8]);
        let hash =
            bcrypt::hash_with_salt(password, AuthSettings::default().bcrypt_cost, random()?)?;
        Ok(Plan {
            members: Vec::new(),
            client_hosts,
            token,
            root_password_hash: hash.format_for_version(bcrypt::Version::TwoA),
            peers: Authority::new(format!("Holdfast {mark} for members"))?,
            clients: Authority::new(format!("Holdfast {mark} for clients"))?,
        })
    }

    pub fn add(&mut self, new: Member) -> Result {
        for known in &self.members {
            let problem = if known.name.eq_ignore_ascii_case(&new.name) {
                "have the same name"
            } else if known.host == new.host && known.port.abs_diff(new.port) <= 1 {
                "would share a port: give other hosts, or HOST:PORT with ports that are at least 2 apart"
            } else if known.is_local() != new.is_local() {
                "cannot reach each other, because only one has a loopback address"
            } else {
                continue;
            };
            return Err(format!("the members {} and {} {problem}", known.name, new.name).into());
        }
        self.members.push(new);
        Ok(())
    }

    pub fn certificates(&self, member: &Member, days: u16) -> Result<[(&'static str, String); 2]> {
        let own = vec![member.host.clone()];
        let all =
            [&own[..], &self.client_hosts, &["localhost", "127.0.0.1", "::1"].map(str::to_owned)]
                .concat();
        Ok([
            ("peer.pem", self.peers.issue(&member.name, own, &[ServerAuth, ClientAuth], days)?),
            ("server.pem", self.clients.issue(&member.name, all, &[ServerAuth], days)?),
        ])
    }

    /// A further member gets the settings of a founder too. With them it can be replaced whatever the members are then.
    pub fn settings(&self, member: &Member) -> [(&'static str, String); 4] {
        let Plan { token, root_password_hash, .. } = self;
        let all =
            Vec::from_iter(self.members.iter().map(|it| format!("{}={}", it.name, it.peer_url())))
                .join(",");
        // A container, or a machine behind NAT, does not have the address at which others reach it.
        let listening = Member {
            host: if member.is_local() { member.host.clone() } else { "0.0.0.0".to_owned() },
            ..member.clone()
        };
        let settings = format!(
            "\
# The settings of one member. `holdfast server --help` lists more, and `holdfast check --config-file` checks them.
# Paths are relative to this file. The data are in data/, unless --data-dir or ETCD_DATA_DIR is set.
holdfast-portable: true
name: '{}'
listen-client-urls: '{}'
advertise-client-urls: '{}'
listen-peer-urls: '{}'
initial-advertise-peer-urls: '{}'
initial-cluster: '{all}'
initial-cluster-token: '{token}'
holdfast-root-password-hash: '{root_password_hash}'
client-transport-security:
  cert-file: server.pem
  key-file: server.pem
peer-transport-security:
  cert-file: peer.pem
  key-file: peer.pem
  trusted-ca-file: peer-ca.crt
  client-cert-auth: true
",
            member.name,
            listening.client_url(),
            member.client_url(),
            listening.peer_url(),
            member.peer_url(),
        );
        let unit = "# holdfast.service reads this in /etc/holdfast/member, and copies that folder to /run/holdfast.\n\
                    ETCD_CONFIG_FILE=/run/holdfast/holdfast.yaml\n";
        [
            ("holdfast.yaml", settings),
            ("systemd.env", unit.to_owned()),
            ("peer-ca.crt", self.peers.certificate.clone()),
            ("ca.crt", self.clients.certificate.clone()),
        ]
    }
}

impl Member {
    pub fn client_url(&self) -> String {
        self.url(self.port)
    }

    pub fn peer_url(&self) -> String {
        self.url(self.port + 1)
    }

    fn url(&self, port: u16) -> String {
        if self.host.contains(':') {
            format!("https://[{}]:{port}", self.host)
        } else {
            format!("https://{}:{port}", self.host)
        }
    }

    fn is_local(&self) -> bool {
        self.host == "localhost"
            || self.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }
}

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Member, String> {
        let (name, address) = text
            .split_once('=')
            .filter(|(_, it)| !it.contains('/'))
            .ok_or("write it like a=10.0.0.1 or a=db1.example.com:2379")?;
        let is_plain =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_plain || !name.starts_with(char::is_alphanumeric) || name.len() > MAX_NAME_BYTES {
            return Err(format!(
                "a name has up to {MAX_NAME_BYTES} letters, digits, - and _, and begins with a letter or digit"
            ));
        }
        let (given, port) = match address
            .rsplit_once(':')
            .filter(|_| !address.ends_with(']') && address.parse::<Ipv6Addr>().is_err())
        {
            Some((host, port)) => (
                host,
                port.parse()
                    .ok()
                    .filter(|port| (1..u16::MAX).contains(port))
                    .ok_or("the port must be 1 to 65534")?,
            ),
            None => (address, DEFAULT_PORT),
        };
        Ok(Member { name: name.to_owned(), host: host(given)?, port })
    }
}

/// A host name or an address, in its usual form.
pub fn host(text: &str) -> std::result::Result<String, String> {
    match ServerName::try_from(text.trim_matches(['[', ']']).trim_end_matches('.'))
        .map(|it| it.to_str().to_ascii_lowercase())
    {
        Ok(host) if !["0.0.0.0", "::"].contains(&host.as_str()) => Ok(host),
        _ if text.contains(',') => Err("separate the members by spaces, not by commas".to_owned()),
        _ => Err("give a host name or an address at which other machines reach it".to_owned()),
    }
}

fn random() -> Result<[u8; 16]> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| "this system gives no random numbers")?;
    Ok(bytes)
}

pub fn random_text() -> Result<String> {
    Ok(format!("{:032x}", u128::from_le_bytes(random()?)))
}
