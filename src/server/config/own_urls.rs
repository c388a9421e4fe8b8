//! Finds this member in a list of members that spells its peer URLs differently, such as by a host name instead of
//! the address.
//!
//! All founders derive their ids from the text of the list. So this member takes the listed URLs as its own.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;

use super::{Config, urls};

/// How long a first start waits for names that do not resolve yet, as in etcd. The name of a container often
/// appears after its process has started.
pub const RESOLUTION_WAIT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Config {
    /// Clears `bootstrap_error` if the URLs of this member in `--initial-cluster` resolve to the addresses that it
    /// advertises. Waits up to `wait` for names that do not resolve.
    pub async fn match_own_urls(&mut self, wait: Duration) {
        let Some(members) = self.unmatched_cluster.take() else { return };
        let own = members.iter().filter(|(name, _)| *name == self.name);
        let listed: Vec<String> = own.flat_map(|(_, urls)| urls.clone()).collect();
        let advertised = &self.initial_advertise_peer_urls;
        if find_own_urls(advertised, &listed, wait).await.is_some() {
            self.initial_advertise_peer_urls = listed;
            self.initial_cluster = members;
            self.bootstrap_error = None;
        }
    }
}

/// Whether `members` has the member `name` with URLs that differ from the advertised ones at most in their hosts.
pub(super) fn may_match(
    name: &str,
    advertised: &[String],
    members: &[(String, Vec<String>)],
) -> bool {
    members.iter().any(|(listed_name, listed)| {
        let is_listed = |own: &String| listed.iter().any(|url| urls::differ_only_in_host(own, url));
        listed_name == name && listed.len() == advertised.len() && advertised.iter().all(is_listed)
    })
}

/// Returns a different URL of `listed` for each of `advertised`: the same text, or the only one with the same scheme,
/// port and address. Repeats the lookups until `wait` has passed if a name that could match does not resolve.
pub(crate) async fn find_own_urls(
    advertised: &[String],
    listed: &[String],
    wait: Duration,
) -> Option<Vec<String>> {
    let search = async {
        let mut unmatched: Vec<&String> =
            listed.iter().filter(|url| !advertised.contains(url)).collect();
        let mut found = Vec::new();
        for own in advertised {
            let url =
                if listed.contains(own) { own } else { same_address(own, &unmatched).await? };
            unmatched.retain(|other| *other != url);
            found.push(url.clone());
        }
        Some(found)
    };
    tokio::time::timeout(wait, search).await.unwrap_or(None)
}

/// The only one of `listed` that leads to an address of `own`. Does not return while names fail to resolve and no
/// other URL matches.
async fn same_address<'a>(own: &str, listed: &[&'a String]) -> Option<&'a String> {
    let candidates = listed.iter().copied().filter(|url| urls::differ_only_in_host(own, url));
    let candidates: Vec<&String> = candidates.collect();
    if candidates.is_empty() {
        return None;
    }
    let mut was_reported = false;
    loop {
        let (ours, theirs) =
            futures::join!(resolve(own), join_all(candidates.iter().map(|url| resolve(url))));
        let is_same = |theirs: &Result<Vec<SocketAddr>, String>| match (&ours, theirs) {
            (Ok(ours), Ok(theirs)) => ours.iter().any(|address| theirs.contains(address)),
            _ => false,
        };
        let same = candidates.iter().zip(&theirs).filter(|(_, theirs)| is_same(theirs));
        match same.collect::<Vec<_>>()[..] {
            [] => {}
            [(only, _)] => return Some(only),
            _ => return None,
        }
        let error = theirs.iter().chain([&ours]).find_map(|resolved| resolved.as_ref().err())?;
        if !std::mem::replace(&mut was_reported, true) {
            tracing::warn!(
                error,
                "cannot compare this member's peer URLs with the listed ones yet; trying again"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn resolve(url: &str) -> Result<Vec<SocketAddr>, String> {
    let (_, authority) = url.split_once("://").expect("the URL is normalised");
    let addresses = tokio::net::lookup_host(authority).await;
    addresses.map(Iterator::collect).map_err(|error| format!("{url}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long enough for `localhost` on any machine. No case here waits for it.
    const WAIT: Duration = Duration::from_secs(600);

    async fn find(advertised: &str, listed: &str) -> Option<String> {
        let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        find_own_urls(&list(advertised), &list(listed), WAIT).await.map(|urls| urls.join(","))
    }

    #[tokio::test]
    async fn a_listed_url_matches_by_scheme_address_and_port() {
        let others = "http://127.0.0.2:1,http://localhost:2,https://localhost:1";
        assert_eq!(find("http://127.0.0.1:1", others).await, None);
        let found = find("http://127.0.0.1:1", &format!("{others},http://localhost:1")).await;
        assert_eq!(found.unwrap(), "http://localhost:1");
        let found = find("http://localhost:1", "http://127.0.0.1:1").await;
        assert_eq!(found.unwrap(), "http://127.0.0.1:1");
    }

    #[tokio::test]
    async fn a_listed_url_matches_only_one_advertised_url() {
        let both = "http://127.0.0.1:1,http://localhost:1";
        assert_eq!(find(both, "http://localhost:1,http://127.0.0.2:1").await, None);
        assert_eq!(find("http://localhost:1", both).await.unwrap(), "http://localhost:1");
    }
}
