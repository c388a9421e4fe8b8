//! Compares a member's settings with what its cluster has stored.
//!
//! Listening addresses take no part: behind a proxy or NAT they differ from the stored URLs in host and port.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Drift;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_raft::replica::Member;

/// The part of the replicated state that settings can contradict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    pub cluster_id: ClusterId,
    pub members: Vec<Member>,
    /// Whether it serves clients without a login.
    pub is_open: bool,
}

/// What the settings state. A member with data needs no URLs in them, so both lists are optional.
#[derive(Debug, Clone, Default)]
pub struct Expectations {
    pub own_urls: Option<Vec<String>>,
    /// The URLs of all members in `--initial-cluster`.
    pub listed_urls: Option<Vec<String>>,
    /// Whether the member can join with a list that has other members too, or lacks some.
    pub accepts_outdated_list: bool,
    pub wants_logins: bool,
}

impl Expectations {
    /// The findings for the member `me`.
    pub fn compare(&self, me: MemberId, facts: &ClusterFacts) -> Vec<Drift> {
        // A member that is joining has not applied its own addition yet.
        let Some(own) = facts.members.iter().find(|it| it.id == me) else { return Vec::new() };
        let of_urls = self.own_drift(own, &facts.members);
        let of_urls = of_urls.or_else(|| self.list_drift(&facts.members));
        let of_logins = (self.wants_logins && facts.is_open).then_some(Drift::LoginsOff);
        of_urls.into_iter().chain(of_logins).collect()
    }

    fn own_drift(&self, own: &Member, members: &[Member]) -> Option<Drift> {
        // Without a list, the stored host can be another name of the advertised one. A single member gets another
        // host whenever its container is recreated.
        let compares_hosts = self.listed_urls.is_some() && members.len() > 1;
        let form = |url: &String| if compares_hosts { url.clone() } else { without_host(url) };
        let advertised = BTreeSet::from_iter(self.own_urls.as_ref()?.iter().map(form));
        let stored = BTreeSet::from_iter(own.peer_urls.iter().map(form));
        (advertised != stored).then(|| Drift::PeerUrls { stored: own.peer_urls.clone() })
    }

    fn list_drift(&self, members: &[Member]) -> Option<Drift> {
        let listed = self.listed_urls.as_ref().filter(|_| !self.accepts_outdated_list)?;
        if members.len() == 1 && listed.len() == members[0].peer_urls.len() {
            return None;
        }
        let is_in_use = |url| members.iter().any(|it| it.peer_urls.contains(url));
        let started = members.iter().filter(|it| !it.name.is_empty());
        let is_complete = started.flat_map(|it| &it.peer_urls).all(|url| listed.contains(url));
        if is_complete && listed.iter().all(is_in_use) {
            return None;
        }
        let mut present = Vec::new();
        for member in members {
            present.extend(member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        }
        present.sort_unstable();
        Some(Drift::InitialCluster { present: present.join(",") })
    }
}

fn without_host(url: &str) -> String {
    let scheme = url.split(':').next().unwrap_or_default();
    let port = url.rsplit(':').next().unwrap_or_default();
    format!("{scheme}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The findings for the first of `stored`. An empty text is an absent setting.
    fn kinds(own: &str, listed: &str, stored: &str) -> String {
        let urls =
            |text: &str| (!text.is_empty()).then(|| text.split(',').map(str::to_owned).collect());
        let members = stored.split(',').zip(1..).map(|(item, id)| {
            let (name, url) = item.split_once('=').unwrap();
            let (name, peer_urls) = (name.to_owned(), vec![url.to_owned()]);
            Member { id: MemberId(id), name, peer_urls, client_urls: vec![], is_learner: false }
        });
        let facts =
            ClusterFacts { members: members.collect(), is_open: true, ..Default::default() };
        let expected = Expectations {
            own_urls: urls(own),
            listed_urls: urls(listed),
            ..Expectations::default()
        };
        expected.compare(MemberId(1), &facts).iter().map(Drift::kind).collect()
    }

    #[test]
    fn settings_are_compared_with_the_members() {
        for (stored, found) in [
            ("a=http://a:1,b=http://b:1", ""),
            ("a=http://a:1,b=http://b:1,=http://added:1", ""),
            ("a=http://a:1,=http://b:1", ""),
            ("a=http://a:2,b=http://b:1", "peer_urls"),
            ("a=https://a:1,b=https://b:1", "peer_urls"),
            ("a=http://moved:1,b=http://b:1", "peer_urls"),
            ("a=http://a:1,b=http://moved:1", "initial_cluster"),
            ("a=http://a:1,b=http://b:1,c=http://c:1", "initial_cluster"),
            ("a=http://a:1", "initial_cluster"),
        ] {
            assert_eq!(kinds("http://a:1", "http://b:1,http://a:1", stored), found, "{stored}");
        }
    }

    #[test]
    fn absent_settings_and_other_names_of_a_host_are_no_drift() {
        let two = "a=http://a:1,b=http://b:1";
        assert_eq!(kinds("", "", two), "");
        assert_eq!(kinds("http://[::1]:1", "", two), "");
        assert_eq!(kinds("https://[::1]:1", "", two), "peer_urls");
        assert_eq!(kinds("http://new:1", "http://new:1", "a=http://old:1"), "");
    }
}
