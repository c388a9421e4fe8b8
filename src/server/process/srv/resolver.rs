//! Looks up SRV records as the system's resolver would: with the name servers, search domains and options of
//! resolv.conf(5), over UDP, and over TCP if the response is truncated.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::message::{self, ResponseError};
use holdfast_base::clock::{Entropy, SystemEntropy};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// The caps of resolv.conf(5) on its options.
const MAX_NDOTS: u32 = 15;
const MAX_TIMEOUT_SECONDS: u32 = 30;
const MAX_ATTEMPTS: u32 = 5;
/// Without extensions a response over UDP should have at most 512 bytes, but some servers send more.
const MAX_DATAGRAM_BYTES: usize = u16::MAX as usize;

#[derive(Debug, PartialEq, Eq)]
pub struct Resolver {
    pub servers: Vec<SocketAddr>,
    /// Without final dots.
    pub search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    pub ndots: usize,
    /// For one answer.
    pub timeout: Duration,
    /// How often each server is asked.
    pub attempts: usize,
    pub uses_tcp: bool,
}

impl Resolver {
    /// Reads `/etc/resolv.conf` and the variables that override it.
    pub async fn of_system() -> Resolver {
        let mut text = std::fs::read(RESOLV_CONF).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read {RESOLV_CONF}; asking the name server on this machine");
            Vec::new()
        });
        for (variable, keyword) in [("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")] {
            if let Ok(value) = std::env::var(variable) {
                text.extend(format!("\n{keyword} {value}").bytes());
            }
        }
        Resolver::parse(&text).await
    }

    /// Like the system's resolver, ignores what it does not understand.
    pub async fn parse(resolv_conf: &[u8]) -> Resolver {
        let (config, _ignored) = resolv_conf::Config::parse_with_errors(resolv_conf);
        let mut servers = Vec::new();
        for server in config.get_nameservers_or_local() {
            // This asks no name server. It translates the interface in `fe80::1%eth0`.
            match tokio::net::lookup_host((without_needless_zone(&server), DNS_PORT)).await {
                Ok(addresses) => servers.extend(addresses),
                Err(error) => tracing::warn!(%server, %error, "cannot use this name server"),
            }
        }
        let mut search: Vec<String> = config.get_last_search_or_domain().cloned().collect();
        if search.is_empty() {
            search.extend(config.get_system_domain());
        }
        Resolver {
            servers,
            search: search.iter().map(|domain| domain.trim_matches('.').to_owned()).collect(),
            ndots: config.ndots.min(MAX_NDOTS) as usize,
            timeout: Duration::from_secs(config.timeout.clamp(1, MAX_TIMEOUT_SECONDS).into()),
            attempts: config.attempts.clamp(1, MAX_ATTEMPTS) as usize,
            uses_tcp: config.use_vc,
        }
    }

    /// The targets of the first form of `name` that has any, as `HOST:PORT`. Empty if no form has.
    ///
    /// # Errors
    ///
    /// If no form has targets, and the lookup of one has failed.
    pub async fn lookup(&self, name: &str) -> io::Result<Vec<String>> {
        let id = || SystemEntropy.random_u64() as u16;
        // A search domain can make a name too long.
        let questions = self.full_names(name).into_iter();
        let questions: Vec<_> =
            questions.filter_map(|name| message::question(id(), &name)).collect();
        if questions.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a domain name"));
        }
        let mut result = Ok(Vec::new());
        for question in questions {
            match self.ask_servers(&question).await {
                Ok(targets) if targets.is_empty() => {}
                Ok(targets) => return Ok(targets),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The names to try, in order.
    pub fn full_names(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let domains = self.search.iter().filter(|domain| !domain.is_empty());
        let mut names: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let position = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(position, name.to_owned());
        names
    }

    async fn ask_servers(&self, question: &[u8]) -> io::Result<Vec<String>> {
        let mut failure = io::Error::other(format!("{RESOLV_CONF} has no usable name server"));
        for &server in self.servers.iter().cycle().take(self.attempts * self.servers.len()) {
            let result = tokio::time::timeout(self.timeout, self.ask(server, question)).await;
            match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(targets) => return Ok(targets),
                Err(error) => failure = io::Error::new(error.kind(), format!("{server}: {error}")),
            }
        }
        Err(failure)
    }

    async fn ask(&self, server: SocketAddr, question: &[u8]) -> io::Result<Vec<String>> {
        if !self.uses_tcp {
            let socket =
                UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
            // A connected socket drops datagrams from other senders.
            socket.connect(server).await?;
            socket.send(question).await?;
            let mut response = vec![0; MAX_DATAGRAM_BYTES];
            loop {
                let length = socket.recv(&mut response).await?;
                match message::targets(question, &response[..length]) {
                    Err(ResponseError::Unrelated) => {}
                    Err(ResponseError::Truncated) => break,
                    result => return result.map_err(io::Error::other),
                }
            }
        }
        let mut stream = TcpStream::connect(server).await?;
        let length = u16::try_from(question.len()).expect("a question has one name");
        stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
        let mut response = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut response).await?;
        message::targets(question, &response).map_err(io::Error::other)
    }
}

/// The C library accepts the name of an interface only behind a link-local address.
fn without_needless_zone(server: &resolv_conf::ScopedIp) -> String {
    match server {
        resolv_conf::ScopedIp::V6(address, _) if !address.is_unicast_link_local() => {
            address.to_string()
        }
        other => other.to_string(),
    }
}
