//! Checks the peer URLs that clients send.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

/// Normalises and sorts `urls` like the flags do, so that a member finds itself by comparing text. `None` if
/// the list is empty, or a URL is neither `http://HOST:PORT` nor `https://HOST:PORT`.
pub fn peer_urls(urls: &[String]) -> Option<Vec<String>> {
    let mut normal = urls.iter().map(|url| peer_url(url.trim())).collect::<Option<Vec<_>>>()?;
    normal.sort_unstable();
    normal.dedup();
    (!normal.is_empty()).then_some(normal)
}

fn peer_url(url: &str) -> Option<String> {
    let (scheme, authority) = url.split_once("://")?;
    let scheme = ["http", "https"].into_iter().find(|it| scheme.eq_ignore_ascii_case(it))?;
    let (host, port) = authority.rsplit_once(':')?;
    if port.is_empty() || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let port: u16 = port.parse().ok().filter(|port| *port != 0)?;
    if let Some(address) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        let address: Ipv6Addr = address.parse().ok()?;
        return Some(format!("{scheme}://{}", SocketAddr::new(address.into(), port)));
    }
    if let Ok(address) = host.parse::<Ipv4Addr>() {
        return Some(format!("{scheme}://{address}:{port}"));
    }
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    // A name that ends with a number is a mistyped address, and an empty label is invalid.
    let is_name = host.bytes().all(fits) && !last_label.bytes().all(|byte| byte.is_ascii_digit());
    is_name.then(|| format!("{scheme}://{}:{port}", host.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalised() {
        for (url, normal) in [
            ("http://10.0.0.1:2380", "http://10.0.0.1:2380"),
            ("HTTP://Node-1.Example:02380", "http://node-1.example:2380"),
            ("http://[0:0::1]:2380", "http://[::1]:2380"),
            (" http://node_1:80 ", "http://node_1:80"),
            ("https://Node-1:2380", "https://node-1:2380"),
        ] {
            assert_eq!(peer_urls(&[url.to_owned()]), Some(vec![normal.to_owned()]), "{url}");
        }
        let two = ["http://b:1", "http://a:1", "http://B:1"].map(str::to_owned);
        assert_eq!(peer_urls(&two), Some(vec!["http://a:1".into(), "http://b:1".into()]));
    }

    #[test]
    fn unusable_peer_urls_are_refused() {
        assert_eq!(peer_urls(&[]), None);
        for url in [
            "",
            "10.0.0.1:2380",
            "http://a",
            "http://a:",
            "http://a:0",
            "http://a:+1",
            "http://a:65536",
            "http://:2380",
            "http://a:1/",
            "http://a:1/v3",
            "http://a:1?b",
            "http://u@a:1",
            "unix://a:1",
            "http://10.0.300:1",
            "http://::1:2380",
            "http://[::1:2380",
        ] {
            assert_eq!(peer_urls(&[url.to_owned()]), None, "{url}");
            assert_eq!(peer_urls(&["http://a:1".to_owned(), url.to_owned()]), None, "{url}");
        }
    }
}
