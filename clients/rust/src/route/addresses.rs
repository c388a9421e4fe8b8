//! The addresses of an endpoint, in the order in which to try them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use http::Uri;
use tonic::Status;

use crate::dial::is_secure;
use crate::flight::{Flight, locked};
use crate::stall::{Avoided, Member};

/// If DNS takes longer, its previous answer is used.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_REMEMBERED: usize = 1024;
/// Stands for the address that a connector of the application finds by itself.
pub const UNRESOLVED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

#[derive(Default)]
pub struct Addresses {
    /// Gives this client its own order. `None` keeps the listed one.
    order: Option<RandomState>,
    names: Arc<Mutex<BTreeMap<(String, u16), Name>>>,
    /// The latest attempt is last.
    tried: Mutex<VecDeque<SocketAddr>>,
    /// That of the session's first stream.
    first_reached: OnceLock<SocketAddr>,
    pub(crate) avoided: Avoided,
}

#[derive(Default)]
struct Name {
    known: Vec<SocketAddr>,
    refresh: Flight<Result<(), Status>>,
}

fn host_and_port(url: &Uri) -> (String, u16) {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    (host.to_owned(), port_of(url))
}

/// Only the URL of a command can lack a port.
pub fn port_of(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_secure(url) { 443 } else { 80 })
}

/// Adds to `failure` which port was tried, if `url` has none and `failure` does not say so yet.
pub fn with_default_port(url: &Uri, failure: String) -> String {
    let port = port_of(url);
    let note = format!("the endpoint has no port, so {port} was tried: ");
    if url.port().is_some() || failure.contains(&note) { failure } else { note + &failure }
}

impl Addresses {
    pub(crate) fn new(has_listed_order: bool, avoided: Avoided) -> Addresses {
        Addresses {
            order: (!has_listed_order).then(RandomState::new),
            avoided,
            ..Addresses::default()
        }
    }

    /// Puts endpoints or addresses into this client's order, which is the same each time.
    pub fn arrange<T: Hash>(&self, listed: &mut [T]) {
        if let Some(order) = &self.order {
            listed.sort_by_key(|it| order.hash_one(it));
        }
    }

    /// Only one family counts, because a member may have an address in each.
    pub fn count(&self, url: &Uri) -> usize {
        let names = locked(&self.names);
        let Some(Name { known, .. }) = names.get(&host_and_port(url)) else { return 1 };
        let ipv4 = known.iter().filter(|it| it.is_ipv4()).count();
        ipv4.max(known.len() - ipv4).max(1)
    }

    /// Identifies the member at an `address` of `url`, which may be [`UNRESOLVED`] if `url` has only one.
    pub(crate) fn member(&self, url: &Uri, address: SocketAddr) -> Member {
        (url.to_string(), (self.count(url) > 1).then_some(address))
    }

    /// Whether that member has stalled lately.
    pub fn is_avoided(&self, url: &Uri, address: SocketAddr) -> bool {
        self.avoided.contains(&self.member(url, address))
    }

    /// The latest answer for the name of `url`, in no particular order.
    pub fn known(&self, url: &Uri) -> BTreeSet<SocketAddr> {
        let names = locked(&self.names);
        names.get(&host_and_port(url)).iter().flat_map(|name| &name.known).copied().collect()
    }

    pub fn note_reached(&self, address: SocketAddr) {
        self.first_reached.get_or_init(|| address);
    }

    /// The first address of a name in this client's order, if possible in the family that it has reached. `None` if `url`
    /// has an address instead of a name, or was never looked up.
    pub fn preferred(&self, url: &Uri) -> Option<SocketAddr> {
        let mut known = locked(&self.names).get(&host_and_port(url))?.known.clone();
        self.arrange(&mut known);
        let reached = self.first_reached.get();
        known.into_iter().min_by_key(|it| reached.is_some_and(|own| own.is_ipv4() != it.is_ipv4()))
    }

    /// Makes this address the last of its name.
    pub fn avoid(&self, address: SocketAddr) {
        let mut tried = locked(&self.tried);
        tried.retain(|it| *it != address);
        tried.push_back(address);
        if tried.len() > MAX_REMEMBERED {
            tried.pop_front();
        }
    }

    pub async fn of(&self, url: &Uri) -> Result<Vec<SocketAddr>, Status> {
        let (host, port) = host_and_port(url);
        if let Ok(address) = host.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let key = (host, port);
        let (names, own_key) = (self.names.clone(), key.clone());
        let look_up = async move {
            let found = tokio::net::lookup_host(own_key.clone()).await;
            let mut found =
                Vec::from_iter(found.map_err(|it| Status::unavailable(it.to_string()))?);
            found.dedup();
            locked(&names).entry(own_key).or_default().known = found;
            Ok(())
        };
        let refresh = locked(&self.names).entry(key.clone()).or_default().refresh.or_start(look_up);
        let known = || locked(&self.names)[&key].known.clone();
        if known().is_empty() {
            refresh.await?;
        } else {
            _ = tokio::time::timeout(REFRESH_TIMEOUT, refresh).await;
        }
        let (mut addresses, tried) = (known(), locked(&self.tried));
        self.arrange(&mut addresses);
        addresses.sort_by_key(|address| tried.iter().position(|it| it == address));
        addresses.sort_by_cached_key(|address| self.is_avoided(url, *address));
        Ok(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_prefer_all_addresses_of_a_name_but_only_in_the_family_that_they_reach() {
        let known = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1", "[::1]:1", "[::2]:1"];
        let known: [SocketAddr; 5] = known.map(|it| it.parse().unwrap());
        let url = Uri::from_static("http://members:1");
        let preferred = (0..300).map(|_| {
            let addresses = Addresses::new(false, Avoided::default());
            locked(&addresses.names).entry(host_and_port(&url)).or_default().known = known.into();
            addresses.note_reached(known[0]);
            let first = addresses.preferred(&url).unwrap();
            addresses.avoid(first);
            assert_eq!(addresses.preferred(&url), Some(first));
            first
        });
        assert!(BTreeSet::from_iter(preferred).iter().eq(&known[..3]));
    }
}
