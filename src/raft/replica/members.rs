//! The identity of this member, and the list of all members.

use serde::{Deserialize, Serialize};

use crate::types::{Membership, PeerNode, is_learner};
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_state_machine::Machine;

/// Identifies a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    pub name: String,
}

/// A member of the cluster, as returned by `MemberList`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    /// Empty until the member has started once.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

/// All members: `membership` combined with what they have published about themselves.
pub fn list(membership: &Membership, machine: &Machine) -> Vec<Member> {
    let published = machine.published_members();
    let member = |(id, node): (&u64, &PeerNode)| {
        let known = published.get(&MemberId(*id));
        let name = known.map_or_else(|| node.initial_name(), |known| known.name.as_str());
        Member {
            id: MemberId(*id),
            name: name.to_owned(),
            peer_urls: node.peer_urls.clone(),
            client_urls: known.map(|known| known.client_urls.clone()).unwrap_or_default(),
            is_learner: is_learner(membership, *id),
        }
    };
    membership.nodes().map(member).collect()
}
