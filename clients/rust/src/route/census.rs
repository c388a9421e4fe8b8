//! What all addresses of all endpoints say about their cluster, and what follows from that.
//!
//! A cluster's name is `ID-INCARNATION`, or only `ID` if its member is older than release 0.4.0.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use http::Uri;
use tonic::Status;

use crate::link::ETCD;

/// Silence is an error too.
pub type Answers = BTreeMap<SocketAddr, Result<String, Status>>;

/// In the order of the endpoints.
pub struct Census(pub Vec<(Uri, Answers)>);

pub fn is_same(one: &str, other: &str) -> bool {
    one == other || one.split('-').next() == Some(other) || other.split('-').next() == Some(one)
}

impl Census {
    pub fn named(&self) -> impl Iterator<Item = (&Uri, &String)> {
        self.0
            .iter()
            .flat_map(|(url, answers)| answers.values().flatten().map(move |name| (url, name)))
    }

    /// The cluster of a new client. It is etcd only if no member of Holdfast has answered.
    pub fn home(&self) -> Result<Option<String>, Status> {
        let own: Vec<_> = self.named().filter(|(_, name)| !name.starts_with(ETCD)).collect();
        let Some(home) = own.iter().map(|(_, name)| *name).max() else {
            return Ok(self.named().next().map(|(_, name)| name.clone()));
        };
        if own.iter().all(|(_, name)| is_same(name, home)) {
            return Ok(Some(home.clone()));
        }
        let found =
            Vec::from_iter(own.iter().map(|(url, name)| format!("{url} is in {name}"))).join("; ");
        Err(Status::invalid_argument(format!(
            "the endpoints belong to different clusters: {found}"
        )))
    }

    /// Whether most endpoints answer as the `new` cluster, and no address as the `old`.
    pub fn has_replaced(&self, new: &str, old: &str) -> bool {
        // Most addresses of one family decide, because members often listen on only one.
        let answers_as_new = |answers: &Answers, is_ipv4| {
            let family = answers.iter().filter(|(address, _)| address.is_ipv4() == is_ipv4);
            let votes =
                family.map(
                    |(_, name)| if name.as_ref().is_ok_and(|it| is_same(it, new)) { 1 } else { -1 },
                );
            votes.sum::<i32>() > 0
        };
        let votes =
            self.0.iter().filter(|(_, it)| answers_as_new(it, true) || answers_as_new(it, false));
        2 * votes.count() > self.0.len() && !self.named().any(|(_, name)| is_same(name, old))
    }
}
