//! Parses URLs in flags: `http://HOST:PORT` or `https://HOST:PORT` without a path, and `unix://PATH` or
//! `unixs://PATH` for clients on the same machine.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use super::flag::Spec;
use holdfast_common::secrets::shown_address;
use url::Url;

use super::ConfigError;
use crate::api::http::cors::Origins;

/// An address to listen on, with or without TLS.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ListenUrl {
    pub address: Address,
    /// Whether the URL begins with `https` or `unixs`.
    pub is_secure: bool,
}

/// An address to listen on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Address {
    /// Port 0 lets the system choose one.
    Tcp(SocketAddr),
    /// The path of a socket.
    Unix(PathBuf),
}

impl Address {
    /// False for port 0, where each URL gets a port of its own, so that equal URLs are not duplicates.
    fn is_fixed(&self) -> bool {
        !matches!(self, Address::Tcp(address) if address.port() == 0)
    }

    /// Whether the system would refuse to listen on both addresses, as far as this is known without trying.
    pub(super) fn overlaps(&self, other: &Address) -> bool {
        match (self, other) {
            (Address::Tcp(one), Address::Tcp(two)) => {
                one.port() == two.port()
                    && one.port() != 0
                    && (one.ip() == two.ip()
                        || one.is_ipv4() == two.is_ipv4()
                            && (one.ip().is_unspecified() || two.ip().is_unspecified()))
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => address.fmt(f),
            Address::Unix(path) => path.display().fmt(f),
        }
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (&self.address, self.is_secure) {
            (Address::Tcp(_), is_secure) => scheme(is_secure),
            (Address::Unix(_), false) => "unix",
            (Address::Unix(_), true) => "unixs",
        };
        write!(f, "{scheme}://{}", self.address)
    }
}

/// An error in a URL. The text follows the URL in the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("is not a URL; write it like http://10.0.0.1:2379")]
    NoScheme,
    #[error("is a unix socket, which other members cannot reach; use http://HOST:PORT")]
    UnixSocket,
    #[error("names no path; write it like unix:///run/holdfast.sock")]
    NoPath,
    #[error("has an unknown scheme; use http://HOST:PORT")]
    UnknownScheme,
    #[error("carries a user name; remove all between // and @")]
    UserName,
    #[error("does not end after the port; remove what follows it")]
    Path,
    #[error("has no host; write it like http://10.0.0.1:2379")]
    NoHost,
    #[error("has a malformed host; use a name, an IPv4 address or an IPv6 address in brackets")]
    Host,
    #[error("has no port; write it like http://10.0.0.1:2379")]
    NoPort,
    #[error("has a malformed port; choose 1 to 65535")]
    Port,
    #[error(
        "has a name as host, but listening needs an IP address or localhost; 0.0.0.0 listens on \
         every interface"
    )]
    ListenOnName,
}

/// Parses the comma-separated URLs in `flag` to listen on. Repeated URLs count once. An address may have one
/// URL with TLS and one without.
///
/// # Errors
///
/// If the list is empty, a URL is malformed, or two URLs cannot be listened on together.
pub(super) fn listen_urls(spec: &Spec, text: &str) -> Result<Vec<ListenUrl>, ConfigError> {
    let (flag, example) = (spec.name, spec.default);
    let mut urls: Vec<ListenUrl> = Vec::new();
    for url in split(text) {
        let parsed = match unix(url) {
            Some(parsed) => parsed,
            None => parse(url).and_then(|parsed| parsed.to_listen()),
        };
        let parsed = parsed.map_err(malformed(flag, url))?;
        if parsed.address.is_fixed() && urls.contains(&parsed) {
            continue;
        }
        let mut others = urls.iter().filter(|earlier| earlier.address != parsed.address);
        if let Some(other) = others.find(|earlier| earlier.address.overlaps(&parsed.address)) {
            let (one, other) = (other.to_string(), parsed.to_string());
            return Err(ConfigError::Overlapping { flag, one, other });
        }
        urls.push(parsed);
    }
    if urls.is_empty() { Err(ConfigError::NoUrl { flag, example }) } else { Ok(urls) }
}

/// Parses the comma-separated URLs in `flag` at which others connect. Repeated URLs count once. The result is
/// normalised: lower case, and nothing after the port.
///
/// # Errors
///
/// If the list is empty or a URL is malformed.
pub(super) fn advertised_urls(flag: &Spec, text: &str) -> Result<Vec<String>, ConfigError> {
    distinct(flag, text, |url| advertised_url(flag.name, url))
}

/// As [`advertised_urls`], for clients. Allows sockets on this machine, and port 0 for an address without a
/// fixed port.
pub(super) fn client_urls(flag: &Spec, text: &str) -> Result<Vec<String>, ConfigError> {
    distinct(flag, text, |url| {
        let parsed = match unix(url) {
            Some(parsed) => parsed.map(|url| url.to_string()),
            None => parse(url).map(|url| url.to_string()),
        };
        parsed.map_err(malformed(flag.name, url))
    })
}

fn malformed(flag: &'static str, url: &str) -> impl FnOnce(UrlError) -> ConfigError {
    move |problem| ConfigError::Url { flag, url: shown_address(url).into(), problem }
}

fn distinct(
    &Spec { name: flag, default: example, .. }: &Spec,
    text: &str,
    normalise: impl Fn(&str) -> Result<String, ConfigError>,
) -> Result<Vec<String>, ConfigError> {
    let mut urls: Vec<String> = Vec::new();
    for url in split(text) {
        let url = normalise(url)?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    if urls.is_empty() { Err(ConfigError::NoUrl { flag, example }) } else { Ok(urls) }
}

/// Parses and normalises one URL at which others connect.
pub(super) fn advertised_url(flag: &'static str, url: &str) -> Result<String, ConfigError> {
    match parse(url) {
        Ok(parsed) if parsed.port == 0 => Err(UrlError::Port),
        Ok(parsed) => Ok(parsed.to_string()),
        Err(problem) => Err(problem),
    }
    .map_err(malformed(flag, url))
}

/// Whether a normalised URL requires TLS.
pub(super) fn is_secure(url: &str) -> bool {
    url.starts_with("https:")
}

fn scheme(is_secure: bool) -> &'static str {
    if is_secure { "https" } else { "http" }
}

/// Parses the origins in `--cors` into the form that browsers send. Browsers omit default ports; etcd keeps
/// them, so that such an origin never matches. `*` allows all.
///
/// # Errors
///
/// The first item that is not an origin.
pub(super) fn origins(text: &str) -> Result<Origins, ConfigError> {
    match text.trim() {
        "" => return Ok(Origins::Listed(Vec::new())),
        "*" => return Ok(Origins::All),
        _ => {}
    }
    let origins = split(text).map(|item| {
        let url = Url::parse(item).ok().filter(|url| {
            let is_web = matches!(url.scheme(), "http" | "https");
            is_web && url.path() == "/" && url.query().is_none() && url.fragment().is_none()
        });
        let origin = url.map(|url| url.origin().ascii_serialization());
        origin.ok_or_else(|| ConfigError::NotAnOrigin(shown_address(item).into()))
    });
    Ok(Origins::Listed(origins.collect::<Result<_, _>>()?))
}

/// Whether a normalised URL contains no specific address or port, such as `http://0.0.0.0:2379`.
pub(super) fn is_unspecified(url: &str) -> bool {
    parse(url)
        .is_ok_and(|url| url.port == 0 || matches!(url.host, Host::Ip(ip) if ip.is_unspecified()))
}

/// Whether two normalised URLs have the same scheme and port.
pub(super) fn differ_only_in_host(one: &str, other: &str) -> bool {
    is_secure(one) == is_secure(other) && one.rsplit(':').next() == other.rsplit(':').next()
}

/// The host name or address in a normalised URL, without brackets. `None` for a socket.
pub(super) fn host(url: &str) -> Option<String> {
    match parse(url).ok()?.host {
        Host::Ip(ip) => Some(ip.to_string()),
        Host::Name(name) => Some(name),
    }
}

/// Splits a comma-separated list and trims its items. Ignores empty items, because a list may come from a
/// folded YAML line or end with a comma.
pub(super) fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

struct HttpUrl {
    is_secure: bool,
    host: Host,
    port: u16,
}

enum Host {
    Ip(IpAddr),
    Name(String),
}

impl HttpUrl {
    fn to_listen(&self) -> Result<ListenUrl, UrlError> {
        let ip = match &self.host {
            Host::Ip(ip) => *ip,
            Host::Name(name) if name == "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            Host::Name(_) => return Err(UrlError::ListenOnName),
        };
        let address = Address::Tcp(SocketAddr::new(ip, self.port));
        Ok(ListenUrl { address, is_secure: self.is_secure })
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = scheme(self.is_secure);
        match &self.host {
            Host::Ip(ip) => write!(f, "{scheme}://{}", SocketAddr::new(*ip, self.port)),
            Host::Name(name) => write!(f, "{scheme}://{name}:{}", self.port),
        }
    }
}

/// Parses the URL of a socket. `None` for other URLs. As in etcd, everything after the slashes is the path.
fn unix(url: &str) -> Option<Result<ListenUrl, UrlError>> {
    let (scheme, path) = url.split_once("://")?;
    let is_secure = match scheme.to_ascii_lowercase().as_str() {
        "unix" => false,
        "unixs" => true,
        _ => return None,
    };
    Some(match path {
        "" => Err(UrlError::NoPath),
        path => Ok(ListenUrl { address: Address::Unix(path.into()), is_secure }),
    })
}

/// The `url` crate drops an explicit port 80, but a flag must contain a port, so this parses the URL itself.
fn parse(url: &str) -> Result<HttpUrl, UrlError> {
    let (scheme, rest) = url.split_once("://").ok_or(UrlError::NoScheme)?;
    let is_secure = match scheme.to_ascii_lowercase().as_str() {
        "http" => false,
        "https" => true,
        "unix" | "unixs" => return Err(UrlError::UnixSocket),
        _ => return Err(UrlError::UnknownScheme),
    };
    let authority_end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(authority_end);
    if authority.contains('@') {
        return Err(UrlError::UserName);
    }
    if !matches!(path, "" | "/") {
        return Err(UrlError::Path);
    }
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or(UrlError::Host)?;
            let address: Ipv6Addr = address.parse().map_err(|_| UrlError::Host)?;
            let port = port.strip_prefix(':').ok_or(UrlError::NoPort)?;
            (Host::Ip(IpAddr::V6(address)), port)
        }
        None => {
            if authority.is_empty() {
                return Err(UrlError::NoHost);
            }
            let (host, port) = authority.split_once(':').ok_or(UrlError::NoPort)?;
            (parse_host(host)?, port)
        }
    };
    if port.is_empty() {
        return Err(UrlError::NoPort);
    }
    // `u16` would also accept a leading plus sign.
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(if port.contains(':') { UrlError::Host } else { UrlError::Port });
    }
    Ok(HttpUrl { is_secure, host, port: port.parse().map_err(|_| UrlError::Port)? })
}

fn parse_host(host: &str) -> Result<Host, UrlError> {
    if host.is_empty() {
        return Err(UrlError::NoHost);
    }
    if let Ok(ip) = host.parse::<Ipv4Addr>() {
        return Ok(Host::Ip(IpAddr::V4(ip)));
    }
    let is_name_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    // No top-level domain is a number, so 10.0.0.300 is a mistyped address.
    let mistyped_ip = last_label.bytes().all(|byte| byte.is_ascii_digit());
    if mistyped_ip || !host.bytes().all(is_name_byte) {
        return Err(UrlError::Host);
    }
    Ok(Host::Name(host.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags;

    fn normalised(url: &str) -> String {
        parse(url).unwrap().to_string()
    }

    fn refusal(url: &str) -> UrlError {
        parse(url).err().unwrap_or_else(|| panic!("{url} was accepted"))
    }

    #[test]
    fn urls_are_normalised_as_text() {
        assert_eq!(normalised("http://localhost:2379"), "http://localhost:2379");
        assert_eq!(normalised("HTTP://Node-1.Example:2379/"), "http://node-1.example:2379");
        assert_eq!(normalised("http://node_1:80"), "http://node_1:80");
        assert_eq!(normalised("http://[0:0::1]:02379"), "http://[::1]:2379");
    }

    #[test]
    fn a_malformed_url_is_refused_with_the_reason() {
        for (url, problem) in [
            ("", UrlError::NoScheme),
            ("localhost:2379", UrlError::NoScheme),
            ("http:/localhost:2379", UrlError::NoScheme),
            ("unix://localhost:2379", UrlError::UnixSocket),
            ("unixs:///run/etcd.sock", UrlError::UnixSocket),
            ("ftp://localhost:2379", UrlError::UnknownScheme),
            ("http://u:p@localhost:2379", UrlError::UserName),
            ("http://localhost:2379/v3", UrlError::Path),
            ("http://localhost:2379?a=b", UrlError::Path),
            ("http://localhost:2379#a", UrlError::Path),
            ("http://localhost:2379//", UrlError::Path),
            ("http://", UrlError::NoHost),
            ("http://:2379", UrlError::NoHost),
            ("http://a b:2379", UrlError::Host),
            ("http://10.0.0.300:2379", UrlError::Host),
            ("http://10.0.1:2379", UrlError::Host),
            ("http://...:2379", UrlError::Host),
            ("http://::1:2379", UrlError::NoHost),
            ("http://fe80::1:2379", UrlError::Host),
            ("http://[::1:2379", UrlError::Host),
            ("http://[localhost]:2379", UrlError::Host),
            ("http://localhost", UrlError::NoPort),
            ("http://localhost:", UrlError::NoPort),
            ("http://[::1]", UrlError::NoPort),
            ("http://localhost:+80", UrlError::Port),
            ("http://localhost:65536", UrlError::Port),
            ("http://localhost:http", UrlError::Port),
        ] {
            assert_eq!(refusal(url), problem, "{url}");
        }
    }

    #[test]
    fn listening_needs_an_address_and_localhost_is_one() {
        let listen = |text| listen_urls(&flags::LISTEN_CLIENT_URLS.spec, text);
        let urls = listen("http://localhost:2379, http://[::]:0,").unwrap();
        let shown: Vec<String> = urls.iter().map(ListenUrl::to_string).collect();
        assert_eq!(shown, ["http://127.0.0.1:2379", "http://[::]:0"]);
        assert!(matches!(
            listen("http://node:2379"),
            Err(ConfigError::Url { problem: UrlError::ListenOnName, .. })
        ));
        assert!(matches!(listen(" , "), Err(ConfigError::NoUrl { .. })));
    }

    #[test]
    fn a_socket_is_named_by_its_path() {
        let listen = |text| listen_urls(&flags::LISTEN_CLIENT_URLS.spec, text);
        let urls = listen("unix:///run/a.sock,unixs://localhost:2379,unix:///run/a.sock").unwrap();
        let shown: Vec<String> = urls.iter().map(ListenUrl::to_string).collect();
        assert_eq!(shown, ["unix:///run/a.sock", "unixs://localhost:2379"]);
        assert_eq!(urls[1].address, Address::Unix("localhost:2379".into()));
        let refused = listen("unix://").unwrap_err().to_string();
        assert!(refused.contains("names no path"), "{refused}");
        let advertise = |text| client_urls(&flags::ADVERTISE_CLIENT_URLS.spec, text);
        let both = vec!["http://a:0".to_owned(), "unix:///run/a.sock".to_owned()];
        assert_eq!(advertise("http://a:0,unix:///run/a.sock"), Ok(both));
        assert!(matches!(advertise(""), Err(ConfigError::NoUrl { .. })));
    }

    #[test]
    fn listeners_that_the_system_would_refuse_are_refused() {
        let listen = |text| listen_urls(&flags::LISTEN_CLIENT_URLS.spec, text);
        for text in
            ["http://127.0.0.1:2379,http://0.0.0.0:2379", "http://[::]:2379,http://[::1]:2379"]
        {
            assert!(matches!(listen(text), Err(ConfigError::Overlapping { .. })), "{text}");
        }
        let repeated = "http://127.0.0.1:2379,http://localhost:2379";
        assert_eq!(listen(repeated).map(|urls| urls.len()), Ok(1));
        for text in [
            "http://127.0.0.1:2379,https://127.0.0.1:2379",
            "http://127.0.0.1:2379,http://127.0.0.1:2378",
            "http://127.0.0.1:2379,http://10.0.0.1:2379",
            "http://127.0.0.1:2379,http://[::1]:2379",
            "http://127.0.0.1:0,http://127.0.0.1:0",
        ] {
            assert_eq!(listen(text).map(|urls| urls.len()), Ok(2), "{text}");
        }
    }

    #[test]
    fn advertised_urls_name_a_port_and_differ() {
        let advertise = |text| advertised_urls(&flags::ADVERTISE_CLIENT_URLS.spec, text);
        assert_eq!(
            advertise("http://a:1,http://b:1/"),
            Ok(vec!["http://a:1".into(), "http://b:1".into()])
        );
        assert_eq!(advertise("http://a:1,http://A:1/"), Ok(vec!["http://a:1".into()]));
        assert!(matches!(
            advertise("http://a:0"),
            Err(ConfigError::Url { problem: UrlError::Port, .. })
        ));
        assert!(is_unspecified("http://0.0.0.0:1") && is_unspecified("http://[::]:1"));
        assert!(!is_unspecified("http://a:1"));
    }

    #[test]
    fn a_password_in_a_url_is_not_printed() {
        let error = advertised_url("advertise-client-urls", "http://me:hunter2@a:1").unwrap_err();
        let line = error.to_string();
        assert!(!line.contains("hunter2") && line.contains("http://[not shown]@a:1"), "{line}");
    }
}
