//! The settings of our Rust library for a test's cluster.

use holdfast_client::Config;

use crate::addresses::Address;

/// The library's defaults, with the authority and the login of `members`. Its list of endpoints begins at `first`,
/// modulo their number, and keeps its order, so that a test decides which member a fault strikes.
pub fn config(members: &[Address], first: usize) -> Config {
    let endpoints = members.iter().cycle().skip(first).take(members.len());
    let mut config = Config::default().endpoints(endpoints.map(Address::url)).listed_order(true);
    if let Some(ca) = members[0].ca() {
        config = config.cacert(ca);
    }
    if let Some((user, password)) = members[0].login() {
        config = config.login(user, password);
    }
    config
}
