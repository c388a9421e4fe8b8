//! What `init` knows about a cluster, and the files of a member that follow from it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::str::FromStr;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::ServerName;

use super::authority::Authority;
use super::files::{at, write};
use super::settings::Settings;
use super::{CA_FILE, PLAN_FILE, Result, SETTINGS_FILE};
use holdfast_base::vfs::read_key_file;
use holdfast_node::AuthSettings;

/// Every member's certificate for clients is valid for these too.
pub const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// With it, a holder outlasts a hung member even if the others are busy.
const DEFAULT_SESSION_TTL: &str = "30s";
const DEFAULT_PORT: u16 = 2379;
/// The limit of a certificate's common name.
const MAX_NAME_BYTES: usize = 64;
/// bcrypt ignores the rest.
const MAX_PASSWORD_BYTES: usize = 72;

#[derive(Clone, Serialize, Deserialize)]
pub struct Plan {
    pub members: Vec<Member>,
    pub client_hosts: Vec<String>,
    /// Whether the cluster was seen running. From then on, no folder gets the settings of a founder.
    #[serde(default)]
    pub is_founded: bool,
    /// Whether the folder is a project of Docker Compose, with a service for each member.
    #[serde(default)]
    pub is_compose: bool,
    pub token: String,
    pub root_password_hash: String,
    /// For the folders that are made. A cluster from before release 0.6.0 has none until its operator sets one.
    #[serde(default)]
    pub default_session_ttl: Option<String>,
    /// Only its certificates pass at the peer port.
    pub peers: Authority,
    /// Clients trust this one.
    pub clients: Authority,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub host: String,
    port: u16,
    /// Under Compose, where the host reaches the client port. `host` is then the name of the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<SocketAddr>,
}

impl Plan {
    pub fn new(password: &str, client_hosts: Vec<String>) -> Result<Plan> {
        let (token, mark) = (random_text()?, &random_text()?[..8]);
        Ok(Plan {
            members: Vec::new(),
            client_hosts,
            is_founded: false,
            is_compose: false,
            token,
            root_password_hash: hash(password)?,
            default_session_ttl: Some(DEFAULT_SESSION_TTL.to_owned()),
            peers: Authority::new(format!("Holdfast {mark} for members"))?,
            clients: Authority::new(format!("Holdfast {mark} for clients"))?,
        })
    }

    pub fn read(out: &Path) -> Result<Plan> {
        let file = out.join(PLAN_FILE);
        let stored = read_key_file(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let advice =
            "; --out must be the folder that `holdfast init` made. If that is lost, use --recover";
        let mut plan: Plan = stored.map_err(|error| at(&file)(error) + advice)?;
        plan.follow_folders(out);
        Ok(plan)
    }

    /// Adopts the default TTL of the members' folders, which the operator may have edited. Folders may also have been
    /// moved to their machines or rewritten in another form, so those that cannot be read do not count.
    fn follow_folders(&mut self, out: &Path) {
        let read = |member: &Member| {
            let text = std::fs::read_to_string(out.join(&member.name).join(SETTINGS_FILE)).ok()?;
            Settings::parse(&text).ok()
        };
        let files = Vec::from_iter(self.members.iter().filter_map(read));
        if !files.is_empty() {
            self.default_session_ttl = files.iter().find_map(Settings::default_session_ttl);
        }
    }

    pub fn write(&self, out: &Path) -> Result {
        write(&out.join(PLAN_FILE), &serde_json::to_string_pretty(self)?)
    }

    /// Replaces the members by those of the running cluster.
    pub fn follow(&mut self, members: Vec<Member>) -> Result {
        self.is_founded = true;
        self.members.clear();
        members.into_iter().try_for_each(|member| self.add(member))
    }

    /// Keeps a hash that fits, so that a repetition changes no file.
    pub fn set_root_password(&mut self, password: &str) -> Result {
        if !bcrypt::verify(password, &self.root_password_hash)? {
            self.root_password_hash = hash(password)?;
        }
        Ok(())
    }

    /// The member that the operator means by `given`. Under Compose its address is the one that Docker publishes.
    pub fn place(&self, given: Member) -> Result<Member> {
        if !self.is_compose {
            return Ok(given);
        }
        let Member { name, port, .. } = given;
        let address = if given.host == "localhost" {
            Ok(Ipv4Addr::LOCALHOST.into())
        } else {
            given.host.parse()
        };
        let address: IpAddr = address.map_err(|_| {
            format!("under Compose, pass the IP address and port that the host publishes, as in {name}=127.0.0.1:42379")
        })?;
        if host(&name).as_ref() != Ok(&name) || name == "localhost" {
            return Err(format!("under Compose, {name} is also a host name: choose one in lower case, such as member4").into());
        }
        Ok(Member {
            host: name.clone(),
            name,
            port: DEFAULT_PORT,
            published: Some((address, port).into()),
        })
    }

    pub fn add(&mut self, new: Member) -> Result {
        for known in &self.members {
            let problem = if known.name.eq_ignore_ascii_case(&new.name) {
                "have the same name"
            } else if known.host == new.host && known.port.abs_diff(new.port) <= 1 {
                "would share a port: pass other hosts, or HOST:PORT with ports that are at least 2 apart"
            } else if known.published.is_some() && known.published == new.published {
                "would share a port: assign each its own HOST:PORT"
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
        let mut all = [&own[..], &self.client_hosts, &LOCAL_HOSTS.map(str::to_owned)].concat();
        let published = member.published.map(|address| address.ip().to_string());
        all.extend(published.filter(|host| !all.contains(host)));
        Ok([
            ("peer.pem", self.peers.issue(&member.name, own, &[ServerAuth, ClientAuth], days)?),
            ("server.pem", self.clients.issue(&member.name, all, &[ServerAuth], days)?),
        ])
    }

    pub fn initial_cluster(&self) -> String {
        let members = self.members.iter().map(|it| format!("{}={}", it.name, it.peer_url()));
        Vec::from_iter(members).join(",")
    }

    /// All files of a member but its own certificates.
    pub fn settings(&self, member: &Member) -> [(&'static str, String); 4] {
        let Plan { token, root_password_hash, .. } = self;
        let urls = member.urls().map(|(key, url)| format!("{key}: '{url}'")).join("\n");
        let all = self.initial_cluster();
        let state = if self.is_founded { "\ninitial-cluster-state: existing" } else { "" };
        let ttl = self.default_session_ttl.as_ref().map_or(String::new(), |ttl| {
            format!(
                "\n# For applications that choose no TTL. A crashed holder blocks its lock for this long.\n\
                 holdfast-default-session-ttl: {ttl}"
            )
        });
        let settings = format!(
            "\
# The settings of one member. `holdfast server --help` lists more, and `holdfast check --config-file` checks them.
# Paths are relative to this file. The data is in data/, unless --data-dir or ETCD_DATA_DIR is set.
# Once the cluster runs, the member adds a file founded-ID here, which keeps it from bootstrapping a second cluster.
holdfast-portable: true
name: '{}'
{urls}
initial-cluster: '{all}'{state}
initial-cluster-token: '{token}'{ttl}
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
        );
        let unit = "# holdfast.service reads this in /etc/holdfast/member, and copies that folder to /run/holdfast.\n\
                    ETCD_CONFIG_FILE=/run/holdfast/holdfast.yaml\n";
        [
            (SETTINGS_FILE, settings),
            ("systemd.env", unit.to_owned()),
            ("peer-ca.crt", self.peers.trusted()),
            (CA_FILE, self.clients.trusted()),
        ]
    }
}

impl Member {
    /// `None` unless `init` could have made a member with this name and URL.
    pub fn at(name: &str, client_url: &str) -> Option<Member> {
        format!("{name}={}", client_url.strip_prefix("https://")?).parse().ok()
    }

    /// The settings that follow from its address.
    pub fn urls(&self) -> [(&'static str, String); 4] {
        // A container, or a machine behind NAT, does not have the address at which others reach it.
        let host = if self.is_local() { &self.host } else { "0.0.0.0" };
        let listening = Member { host: host.to_owned(), ..self.clone() };
        [
            ("listen-client-urls", listening.client_url()),
            ("advertise-client-urls", self.client_url()),
            ("listen-peer-urls", listening.peer_url()),
            ("initial-advertise-peer-urls", self.peer_url()),
        ]
    }

    pub fn client_url(&self) -> String {
        self.url(self.port)
    }

    /// The client URL for the administrator's machine.
    pub fn endpoint(&self) -> String {
        self.published.map_or_else(|| self.client_url(), |address| format!("https://{address}"))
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

/// As the command line has it.
impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.endpoint().trim_start_matches("https://"))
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
        Ok(Member { name: name.to_owned(), host: host(given)?, port, published: None })
    }
}

/// A host name or an address, in its usual form.
pub fn host(text: &str) -> std::result::Result<String, String> {
    match ServerName::try_from(text.trim_matches(['[', ']']).trim_end_matches('.'))
        .map(|it| it.to_str().to_ascii_lowercase())
    {
        Ok(host) if !["0.0.0.0", "::"].contains(&host.as_str()) => Ok(host),
        _ if text.contains(',') => Err("separate the members by spaces, not by commas".to_owned()),
        _ => Err("pass a host name or an address at which other machines reach it".to_owned()),
    }
}

/// As a member with default settings makes it.
pub fn hash(password: &str) -> Result<String> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(format!("a password has at most {MAX_PASSWORD_BYTES} bytes").into());
    }
    let hash = bcrypt::hash_with_salt(password, AuthSettings::default().bcrypt_cost, random()?)?;
    Ok(hash.format_for_version(bcrypt::Version::TwoA))
}

fn random() -> Result<[u8; 16]> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| "this system provides no random numbers")?;
    Ok(bytes)
}

pub fn random_text() -> Result<String> {
    Ok(format!("{:032x}", u128::from_le_bytes(random()?)))
}
