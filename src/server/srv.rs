//! `--discovery-srv`: the members of a new cluster, listed in SRV records.
//!
//! The standard library resolves addresses only. So this queries the name servers in `/etc/resolv.conf` directly, over
//! UDP, and over TCP if the response is truncated (RFC 1035, RFC 2782).

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::clock::{Entropy, SystemEntropy};
use crate::config::{Config, SrvRecords};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// Each name server is asked twice, and gets this long to answer.
const ATTEMPTS: usize = 2;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest response over UDP without extensions.
const UDP_BYTES: usize = 512;
const SRV: u16 = 33;
const CLASS_IN: u16 = 1;
/// The response code for a name that does not exist.
const NXDOMAIN: u8 = 3;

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
         one of them"
    )]
    NotListed { listed: String, advertised: String },
}

/// Returns the members with their peer URLs, sorted, so that all founders start with the same list. Host names
/// serve as member names until each member publishes its own.
///
/// # Errors
///
/// If no name server answers, no records exist, or this member is not listed.
pub async fn members(
    config: &Config,
    records: &SrvRecords,
) -> Result<Vec<(String, Vec<String>)>, SrvError> {
    let SrvRecords { domain, service } = records;
    let suffix = service.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
    let [ssl, plain] = ["-ssl", ""]
        .map(|kind| format!("_etcd-server{kind}{suffix}._tcp.{}", domain.trim_matches('.')));
    let servers = name_servers(&std::fs::read_to_string(RESOLV_CONF).unwrap_or_default());
    let mut urls = Vec::new();
    for (name, scheme) in [(&ssl, "https"), (&plain, "http")] {
        let found = lookup(&servers, name).await;
        let found = found.map_err(|source| SrvError::Lookup { name: name.clone(), source })?;
        urls.extend(
            found.into_iter().map(|target| (target.clone(), format!("{scheme}://{target}"))),
        );
    }
    if urls.is_empty() {
        return Err(SrvError::NoRecords { ssl, plain });
    }
    urls.sort();
    urls.dedup();
    let advertised = &config.initial_advertise_peer_urls;
    if !matches!(advertised.as_slice(), [own] if urls.iter().any(|(_, url)| url == own)) {
        let listed: Vec<&str> = urls.iter().map(|(_, url)| url.as_str()).collect();
        let (listed, advertised) = (listed.join(","), advertised.join(","));
        return Err(SrvError::NotListed { listed, advertised });
    }
    Ok(urls.into_iter().map(|(name, url)| (name, vec![url])).collect())
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let addresses = resolv_conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next()?.parse::<IpAddr>().ok())?
    });
    let mut servers: Vec<SocketAddr> =
        addresses.map(|address| SocketAddr::new(address, DNS_PORT)).collect();
    if servers.is_empty() {
        // The default of the system's resolver.
        servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DNS_PORT));
    }
    servers
}

/// Returns the targets of `name`, as `HOST:PORT`. Empty if the name does not exist.
async fn lookup(servers: &[SocketAddr], name: &str) -> io::Result<Vec<String>> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "there is no name server");
    for server in servers.iter().cycle().take(ATTEMPTS * servers.len()) {
        let id = SystemEntropy.random_u64().to_le_bytes();
        let result =
            tokio::time::timeout(RESPONSE_TIMEOUT, query(*server, [id[0], id[1]], name)).await;
        match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(targets) => return Ok(targets),
            Err(error) => failure = io::Error::new(error.kind(), format!("{server}: {error}")),
        }
    }
    Err(failure)
}

async fn query(server: SocketAddr, id: [u8; 2], name: &str) -> io::Result<Vec<String>> {
    let question = question(id, name)?;
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    // A connected socket drops datagrams from other senders.
    socket.connect(server).await?;
    socket.send(&question).await?;
    let mut response = vec![0; UDP_BYTES];
    let length = loop {
        let length = socket.recv(&mut response).await?;
        if length >= 2 && response[..2] == id {
            break length;
        }
    };
    response.truncate(length);
    let is_truncated = response.get(2).is_some_and(|flags| flags & 2 != 0);
    if is_truncated {
        let mut stream = TcpStream::connect(server).await?;
        let length = u16::try_from(question.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), question.as_slice()].concat()).await?;
        response = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut response).await?;
    }
    targets(&response)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "its answer is malformed"))?
}

fn question(id: [u8; 2], name: &str) -> io::Result<Vec<u8>> {
    // Recursion desired, one question.
    let mut bytes = [id.as_slice(), &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in name.split('.') {
        let length = u8::try_from(label.len()).ok().filter(|length| (1..64).contains(length));
        let length = length.ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?} is not a domain name"))
        })?;
        bytes.push(length);
        bytes.extend(label.as_bytes());
    }
    bytes.push(0);
    bytes.extend(SRV.to_be_bytes());
    bytes.extend(CLASS_IN.to_be_bytes());
    Ok(bytes)
}

/// Parses a response; `None` if it is malformed.
fn targets(response: &[u8]) -> Option<io::Result<Vec<String>>> {
    let code = response.get(3)? & 0xF;
    if code == NXDOMAIN {
        return Some(Ok(Vec::new()));
    }
    if code != 0 {
        let text = format!("it answers with DNS error code {code}");
        return Some(Err(io::Error::other(text)));
    }
    let mut at = 12;
    for _ in 0..u16_at(response, 4)? {
        at = name_at(response, at)?.1 + 4;
    }
    let mut found = Vec::new();
    for _ in 0..u16_at(response, 6)? {
        let record = name_at(response, at)?.1;
        let data = record + 10;
        if u16_at(response, record)? == SRV {
            let port = u16_at(response, data + 4)?;
            found.push(format!("{}:{port}", name_at(response, data + 6)?.0));
        }
        at = data + usize::from(u16_at(response, record + 8)?);
    }
    Some(Ok(found))
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]))
}

/// Returns the name that begins at `at`, in lower case, and the offset after it. Follows compression pointers
/// to earlier parts of the message.
fn name_at(bytes: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut end = None;
    // A name has at most 127 labels, so more steps mean a loop of pointers.
    for _ in 0..128 {
        let length = *bytes.get(at)?;
        if length == 0 {
            return Some((labels.join("."), end.unwrap_or(at + 1)));
        }
        if length & 0xC0 == 0xC0 {
            end = end.or(Some(at + 2));
            at = usize::from(u16_at(bytes, at)? & 0x3FFF);
        } else {
            let label = bytes.get(at + 1..at + 1 + usize::from(length))?;
            labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
            at += 1 + usize::from(length);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The response to `question`: two records, whose targets end with a pointer to `example.org` in the question.
    fn response(question: &[u8]) -> Vec<u8> {
        let mut bytes = question.to_vec();
        (bytes[2], bytes[7]) = (0x81, 2);
        let domain = question.windows(7).position(|part| part == b"example").unwrap() - 1;
        for host in [b"A", b"b"] {
            bytes.extend([
                0xC0, 12, 0, 33, 0, 1, 0, 0, 0, 9, 0, 10, 0, 0, 0, 0, 0x09, 0x4C, 1, host[0],
            ]);
            bytes.extend([0xC0, u8::try_from(domain).unwrap()]);
        }
        bytes
    }

    #[tokio::test]
    async fn a_silent_name_server_is_skipped() {
        let bind = || UdpSocket::bind("127.0.0.1:0");
        let (silent, server) = (bind().await.unwrap(), bind().await.unwrap());
        let servers = [silent.local_addr().unwrap(), server.local_addr().unwrap()];
        drop(silent);
        let serve = tokio::spawn(async move {
            let mut question = [0; 512];
            let (length, from) = server.recv_from(&mut question).await.unwrap();
            server.send_to(&response(&question[..length]), from).await.unwrap();
        });
        let found = lookup(&servers, "_etcd-server._tcp.example.org").await.unwrap();
        assert_eq!(found, ["a.example.org:2380", "b.example.org:2380"]);
        serve.await.unwrap();
    }

    #[test]
    fn a_malformed_response_is_rejected_and_an_unknown_name_has_no_targets() {
        let question = question([1, 2], "_etcd-server._tcp.example.org").unwrap();
        let whole = response(&question);
        for length in 0..whole.len() {
            assert!(targets(&whole[..length]).is_none(), "{length}");
        }
        let mut unknown = whole.clone();
        unknown[3] = NXDOMAIN;
        assert_eq!(targets(&unknown).unwrap().unwrap(), [""; 0]);
        let mut pointer_loop = whole;
        pointer_loop[12] = 0xC0;
        pointer_loop[13] = 12;
        assert!(targets(&pointer_loop).is_none());
        assert!(super::question([0; 2], "a..b").is_err());
    }

    #[test]
    fn name_servers_are_those_of_the_system() {
        let text =
            "# by hand\nsearch example.org\nnameserver 10.0.0.1\nnameserver ::1\nnameserver x\n";
        let servers: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(name_servers("").len(), 1);
    }
}
