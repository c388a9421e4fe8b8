//! The types that openraft is instantiated with.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use openraft::error::ClientWriteError;
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use serde::{Deserialize, Serialize};

/// One leader per term. Entries are encoded bytes. openraft returns no outcomes: the member that proposed an
/// entry receives its outcome when it applies the entry itself (`node/propose.rs`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Raft;

impl openraft::RaftTypeConfig for Raft {
    type D = Payload;
    type R = ();
    type NodeId = u64;
    type Node = PeerNode;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<u64, PeerNode>;
    type MembershipEdit = openraft::ChangeMembers<u64, PeerNode>;
    type Payload = openraft::EntryPayload<Payload, Self::Membership>;
    type Entry =
        openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub type LogId = openraft::alias::LogIdOf<Raft>;
pub type Vote = openraft::alias::VoteOf<Raft>;
pub type LogEntry = openraft::alias::EntryOf<Raft>;
pub type Membership = openraft::alias::StoredMembershipOf<Raft>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<Raft>;
pub type SnapshotOf = openraft::alias::SnapshotOf<Raft, super::snapshot::SnapshotData>;

/// An encoded [`holdfast_state_machine::CommandEntry`]. It is encoded once, by the member that proposes it. The log, the
/// network and all copies share the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload(pub Bytes);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Called with the call id and term of a proposal that was not appended, and never will be.
pub type OnRefused = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Reports that openraft refused a proposal. Other results are ignored: the applier delivers outcomes, and a
/// lost entry is detected when an entry of a later term is applied.
pub struct ProposalResponder<T> {
    call: u64,
    term: u64,
    on_refused: OnRefused,
    result: PhantomData<fn(T)>,
}

impl<T> ProposalResponder<T> {
    pub fn new(call: u64, term: u64, on_refused: OnRefused) -> ProposalResponder<T> {
        ProposalResponder { call, term, on_refused, result: PhantomData }
    }
}

impl<T: Send + 'static> Responder<Raft, T> for ProposalResponder<T> {
    fn on_complete(self, result: T) {
        // openraft only creates responders for one type of result, but its trait is generic.
        let result: &dyn Any = &result;
        if let Some(Err(ClientWriteError::ForwardToLeader(_))) =
            result.downcast_ref::<ClientWriteResult<Raft>>()
        {
            (self.on_refused)(self.call, self.term);
        }
    }
}

/// The name and the URLs of a member, as the membership in the log has them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// Only set for members that the cluster was founded with. A member that was added later publishes its
    /// name itself. Until then it is empty here, or marks a learner.
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// Used in place of a name for members that were added as learners. Names cannot contain a slash.
const LEARNER: &str = "/learner";

impl PeerNode {
    pub fn added(peer_urls: Vec<String>, learner: bool) -> PeerNode {
        let name = if learner { LEARNER } else { "" };
        PeerNode { name: name.to_owned(), peer_urls }
    }

    /// Whether the member was added as a learner. It may have become a voter since.
    pub fn was_added_as_learner(&self) -> bool {
        self.name == LEARNER
    }

    /// Empty for a member that was added later.
    pub fn initial_name(&self) -> &str {
        if self.was_added_as_learner() { "" } else { &self.name }
    }
}

/// Whether `granted` contains a majority of each set of voters. There are several sets during a change of
/// membership.
pub fn has_majority(voters: &[BTreeSet<u64>], granted: &BTreeSet<u64>) -> bool {
    voters.iter().all(|voters| voters.intersection(granted).count() > voters.len() / 2)
}

/// Whether `id` is a learner as clients see it. False for a member that was added as a voter and is still
/// catching up.
pub fn is_learner(membership: &Membership, id: u64) -> bool {
    let node = membership.membership().get_node(&id);
    node.is_some_and(PeerNode::was_added_as_learner)
        && !membership.voter_ids().any(|voter| voter == id)
}
