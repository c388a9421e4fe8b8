//! What a ping shows about its sender's cluster, and when that proves the receiver a false founder.
//!
//! No rule compares wall clocks, which may be wrong on a fresh machine. Age follows from these facts instead:
//!
//! - A cluster that has run at an address is older than the process that has just founded another one there.
//! - Two clusters with the same founders can both have a quorum only if one has members at other addresses.
//!
//! A ping counts only if it was sent to the URL from which the receiver's id derives. Unrelated clusters with default
//! flags have equal ids, but a mistyped `member add` reaches the other one by a different URL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::Uri;
use http::uri::Authority;
use serde::{Deserialize, Serialize};
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use holdfast_base::types::{ClusterId, Incarnation, MemberId};
use holdfast_raft::incarnation::INCARNATION_KEY;
use holdfast_raft::links::{CLUSTER_KEY, ORIGIN_KEY, TARGET_KEY, number_in};
use holdfast_raft::types::PeerNode;

/// The metadata of a ping that contains its [`Sender`] as JSON.
const SENDER_KEY: &str = "holdfast-sender-bin";
/// After this time, only a cluster with a quorum stops a founder. A forgotten member of an abandoned cluster grants no
/// lock, so it must not end a cluster on which clients have come to rely.
pub(super) const PROBATION: Duration = Duration::from_secs(3600);

/// What a member reports about itself in each ping.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Sender {
    pub peer_url: String,
    /// The members that have run in its cluster, or were removed from it. A long list is cut off.
    pub known_members: BTreeSet<MemberId>,
    pub has_quorum: bool,
    pub uptime_ms: u64,
    /// The sender is about to stop, because it has found its own cluster to be the second one.
    pub is_false_founder: bool,
}

impl Sender {
    pub fn add_to(&self, metadata: &mut MetadataMap) {
        let json = serde_json::to_vec(self).expect("it has only texts and numbers");
        metadata.insert_bin(SENDER_KEY, BinaryMetadataValue::from_bytes(&json));
    }

    fn read(metadata: &MetadataMap) -> Option<Sender> {
        let json = metadata.get_bin(SENDER_KEY)?.to_bytes().ok()?;
        serde_json::from_slice(&json).ok()
    }
}

/// A ping from a member of any cluster that has had a leader.
#[derive(Debug, Clone)]
pub(super) struct Ping {
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    pub origin: MemberId,
    /// The host and port to which it was sent.
    pub address: Authority,
    /// Whether the sender's cluster has a member at that address. Otherwise it once had.
    pub expects_member: bool,
    pub sender: Option<Sender>,
}

impl Ping {
    /// `None` if the sender has no incarnation yet, or is no member at all.
    pub fn read(uri: &Uri, metadata: &MetadataMap) -> Option<Ping> {
        let incarnation = number_in(metadata, INCARNATION_KEY).filter(|number| *number != 0)?;
        Some(Ping {
            cluster: ClusterId(number_in(metadata, CLUSTER_KEY)?),
            incarnation: Incarnation(incarnation),
            origin: MemberId(number_in(metadata, ORIGIN_KEY)?),
            address: uri.authority()?.clone(),
            expects_member: number_in(metadata, TARGET_KEY)? != 0,
            sender: Sender::read(metadata),
        })
    }

    /// Names the sender for an operator.
    pub fn source(&self) -> String {
        match &self.sender {
            Some(sender) => format!("member {} at {}", self.origin, sender.peer_url.escape_debug()),
            None => format!("member {}", self.origin),
        }
    }
}

/// A founder of a cluster that began empty, and whose members have never changed.
#[derive(Debug, Clone)]
pub(super) struct Founder {
    pub id: MemberId,
    pub cluster: ClusterId,
    /// All founders, including this one.
    pub founders: BTreeMap<u64, PeerNode>,
}

impl Founder {
    /// Whether `ping` comes from a member with the id of one of the founders.
    pub fn is_from_founder(&self, ping: &Ping) -> bool {
        ping.cluster == self.cluster && self.founders.contains_key(&ping.origin.0)
    }

    /// Whether `ping` shows a founder without data that its cluster exists, with members that the flags do not list.
    pub fn is_outdated(&self, ping: &Ping) -> bool {
        // It asks the members at the listed addresses itself.
        let is_listed = ping.sender.as_ref().is_some_and(|it| self.founder_at(it).is_some());
        if !self.is_addressed(ping) || self.is_from_founder(ping) || is_listed {
            return false;
        }
        // The flags give another cluster id after a restore, and for a member from `init --add`.
        let mut known = ping.sender.iter().flat_map(|sender| &sender.known_members);
        let is_related = known.any(|id| *id != self.id && self.founders.contains_key(&id.0));
        ping.cluster == self.cluster || (ping.expects_member && is_related)
    }

    /// Whether `ping`, which is of another incarnation, shows an older cluster of the same founders.
    ///
    /// `age` is the time since this process founded its cluster, if it did. `started` has the members that have run in
    /// that cluster.
    pub fn is_false(
        &self,
        ping: &Ping,
        age: Option<Duration>,
        started: &BTreeSet<MemberId>,
    ) -> bool {
        if !self.is_addressed(ping) {
            return false;
        }
        let has_same_id = ping.cluster == self.cluster;
        let is_on_probation = age.is_some_and(|age| age < PROBATION);
        let Some(sender) = &ping.sender else {
            return has_same_id && is_on_probation && !self.is_from_founder(ping);
        };
        if let Some(id) = self.founder_at(sender) {
            // If that founder has run in this cluster, the sender has lost its data since. Or it is a namesake in
            // another network, whose DNS record is stale.
            let was_missing = !started.contains(&id);
            let is_older = was_missing && sender.known_members.contains(&self.id);
            return has_same_id && is_on_probation && is_older;
        }
        let competes = sender.has_quorum && ping.expects_member;
        if has_same_id {
            return is_on_probation || competes;
        }
        // A restored cluster has another id, but its founders have not. Its members have all started after the
        // cluster that it replaces was founded.
        let is_older = age.is_some_and(|age| age < Duration::from_millis(sender.uptime_ms));
        let is_known = |id: &u64| sender.known_members.contains(&MemberId(*id));
        competes && is_on_probation && is_older && self.founders.keys().all(is_known)
    }

    /// The founder whose URL `sender` has.
    fn founder_at(&self, sender: &Sender) -> Option<MemberId> {
        let mut founders = self.founders.iter();
        let (id, _) = founders.find(|(_, node)| node.peer_urls.contains(&sender.peer_url))?;
        Some(MemberId(*id))
    }

    fn is_addressed(&self, ping: &Ping) -> bool {
        let urls = self.founders[&self.id.0].peer_urls.iter();
        let mut urls = urls.filter_map(|url| url.parse::<Uri>().ok());
        urls.any(|url| url.authority() == Some(&ping.address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Option<Duration> = Some(Duration::from_secs(10));
    /// A new founder, an established one, and one that has restarted.
    const AGES: [Option<Duration>; 3] = [NEW, Some(PROBATION), None];
    const NEVER: [bool; 3] = [false; 3];
    const ONLY_IF_NEW: [bool; 3] = [true, false, false];

    fn url(id: u64) -> String {
        format!("http://m{id}:2380")
    }

    /// The first of the founders 1 to 3.
    fn founder() -> Founder {
        let founders = [1, 2, 3].map(|id| (id, PeerNode::added(vec![url(id)], false)));
        Founder { id: MemberId(1), cluster: ClusterId(7), founders: founders.into() }
    }

    /// A ping from a cluster with the same founders, which has a quorum and has added member 4.
    fn ping(origin: u64, change: fn(&mut Sender)) -> Ping {
        let mut sender = Sender {
            peer_url: url(origin),
            known_members: [1, 2, 3, 4].map(MemberId).into(),
            has_quorum: true,
            uptime_ms: u64::MAX,
            is_false_founder: false,
        };
        change(&mut sender);
        Ping {
            cluster: ClusterId(7),
            incarnation: Incarnation(5),
            origin: MemberId(origin),
            address: Authority::from_static("m1:2380"),
            expects_member: true,
            sender: Some(sender),
        }
    }

    /// The verdict at each of the [`AGES`], in a cluster that began without founder 3.
    fn stops(ping: Ping) -> [bool; 3] {
        AGES.map(|age| founder().is_false(&ping, age, &[1, 2].map(MemberId).into()))
    }

    #[test]
    fn only_a_cluster_that_serves_and_expects_it_stops_an_established_founder() {
        assert_eq!(stops(ping(4, |_| {})), [true; 3]);
        assert_eq!(stops(ping(4, |it| it.has_quorum = false)), ONLY_IF_NEW);
        assert_eq!(stops(Ping { expects_member: false, ..ping(4, |_| {}) }), ONLY_IF_NEW);
        assert_eq!(stops(Ping { sender: None, ..ping(4, |_| {}) }), ONLY_IF_NEW);
    }

    #[test]
    fn another_founder_counts_only_if_it_was_missing_and_has_run_with_this_one() {
        assert_eq!(stops(ping(3, |_| {})), ONLY_IF_NEW);
        assert_eq!(stops(ping(3, |it| it.known_members.clear())), NEVER);
        assert_eq!(stops(Ping { sender: None, ..ping(3, |_| {}) }), NEVER);
        assert_eq!(stops(ping(2, |_| {})), NEVER);
        assert_eq!(stops(ping(4, |it| it.peer_url = url(2))), NEVER, "a replaced namesake");
    }

    #[test]
    fn a_restored_cluster_stops_only_what_its_own_founders_began_later() {
        let restored = |change| Ping { cluster: ClusterId(8), ..ping(4, change) };
        assert_eq!(stops(restored(|_| {})), ONLY_IF_NEW);
        assert_eq!(stops(restored(|it| it.uptime_ms = 9_000)), NEVER);
        assert_eq!(stops(restored(|it| it.known_members = [MemberId(1)].into())), NEVER);
        assert_eq!(stops(Ping { expects_member: false, ..restored(|_| {}) }), NEVER);
    }

    #[test]
    fn a_mistyped_url_neither_stops_nor_delays_a_founder() {
        assert!(founder().is_outdated(&ping(4, |_| {})));
        let namesake = Ping { address: Authority::from_static("other:2380"), ..ping(4, |_| {}) };
        let stranger = Ping { cluster: ClusterId(8), ..ping(4, |it| it.known_members.clear()) };
        for ping in [namesake, stranger] {
            assert!(!founder().is_outdated(&ping));
            assert_eq!(stops(ping), NEVER);
        }
    }

    #[test]
    fn the_sender_keeps_its_form_and_may_gain_fields() {
        let json = br#"{"peer_url":"http://m4:2380","known_members":[1,2,3,4],"has_quorum":true,
            "uptime_ms":18446744073709551615,"is_false_founder":true,"later":1}"#;
        let mut metadata = MetadataMap::new();
        metadata.insert_bin("holdfast-sender-bin", BinaryMetadataValue::from_bytes(json));
        assert_eq!(Sender::read(&metadata), ping(4, |it| it.is_false_founder = true).sender);
    }
}
