//! The stored and sent formats of openraft's data.
//!
//! The order of the fields and variants below is the format. openraft's own types change with nearly every
//! release, and bincode would decode older bytes incorrectly without an error. So openraft's types are never
//! serialized: the crate is built without its `serde` feature, and the compiler refuses such a use.
//!
//! Encoding borrows, decoding owns. The bytes of a proposal are copied once in each direction.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload as RaftPayload;
use openraft::alias::CommittedLeaderIdOf;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest as RaftVoteRequest,
    VoteResponse as RaftVoteResponse,
};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::snapshot::RaftState as AppliedState;
use super::types::{self, LogEntry, Payload, PeerNode, Raft};

type RaftMembership = openraft::Membership<u64, PeerNode>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    term: u64,
    index: u64,
}

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> LogId {
        LogId { term: id.leader_id.term, index: id.index }
    }
}

impl From<LogId> for types::LogId {
    fn from(id: LogId) -> types::LogId {
        let leader_id = CommittedLeaderIdOf::<Raft>::new(id.term);
        types::LogId { leader_id, index: id.index }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    term: u64,
    #[serde(with = "always_some")]
    voted_for: u64,
    committed: bool,
}

/// Serializes a value as `Some(value)`, and rejects `None` when decoding.
mod always_some {
    use super::*;

    pub fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        Some(value).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let value = Option::deserialize(deserializer)?;
        value.ok_or_else(|| D::Error::custom("a vote names no candidate"))
    }
}

impl From<types::Vote> for Vote {
    fn from(vote: types::Vote) -> Vote {
        let types::Vote { leader_id, committed } = vote;
        Vote { term: leader_id.term, voted_for: leader_id.voted_for, committed }
    }
}

impl From<Vote> for types::Vote {
    fn from(vote: Vote) -> types::Vote {
        let Vote { term, voted_for, committed } = vote;
        types::Vote { committed, ..types::Vote::new(term, voted_for) }
    }
}

/// Decoding refuses an empty set of voters, and voters that are not members.
pub struct Membership<'a>(Cow<'a, RaftMembership>);

#[derive(Serialize, Deserialize)]
struct Members<'a> {
    /// Two sets during a change of membership, otherwise one.
    voters: Cow<'a, [BTreeSet<u64>]>,
    nodes: BTreeMap<u64, Cow<'a, PeerNode>>,
}

impl Serialize for Membership<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let voters = Cow::Borrowed(self.0.get_joint_config().as_slice());
        let nodes = self.0.nodes().map(|(id, node)| (*id, Cow::Borrowed(node))).collect();
        Members { voters, nodes }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Membership<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Members { voters, nodes } = Members::deserialize(deserializer)?;
        let nodes: BTreeMap<u64, PeerNode> =
            nodes.into_iter().map(|(id, node)| (id, node.into_owned())).collect();
        let membership = RaftMembership::new(voters.into_owned(), nodes);
        membership.map(|it| Membership(Cow::Owned(it))).map_err(D::Error::custom)
    }
}

impl<'a> From<&'a RaftMembership> for Membership<'a> {
    fn from(membership: &'a RaftMembership) -> Membership<'a> {
        Membership(Cow::Borrowed(membership))
    }
}

impl From<Membership<'_>> for RaftMembership {
    fn from(membership: Membership<'_>) -> RaftMembership {
        membership.0.into_owned()
    }
}

/// A membership, and the entry that set it.
#[derive(Serialize, Deserialize)]
pub struct StoredMembership<'a> {
    log_id: Option<LogId>,
    membership: Membership<'a>,
}

impl<'a> From<&'a types::Membership> for StoredMembership<'a> {
    fn from(stored: &'a types::Membership) -> StoredMembership<'a> {
        let log_id = stored.log_id().map(LogId::from);
        StoredMembership { log_id, membership: stored.membership().into() }
    }
}

impl From<StoredMembership<'_>> for types::Membership {
    fn from(stored: StoredMembership<'_>) -> types::Membership {
        types::Membership::new(stored.log_id.map(Into::into), stored.membership.into())
    }
}

/// The engine's record with key `a`.
#[derive(Serialize, Deserialize)]
pub struct RaftState<'a> {
    applied: Option<LogId>,
    membership: StoredMembership<'a>,
}

impl<'a> From<&'a AppliedState> for RaftState<'a> {
    fn from(state: &'a AppliedState) -> RaftState<'a> {
        let applied = state.applied.map(LogId::from);
        RaftState { applied, membership: (&state.membership).into() }
    }
}

impl From<RaftState<'_>> for AppliedState {
    fn from(state: RaftState<'_>) -> AppliedState {
        let applied = state.applied.map(Into::into);
        AppliedState { applied, membership: state.membership.into() }
    }
}

#[derive(Serialize, Deserialize)]
pub struct SnapshotMeta<'a> {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership<'a>,
    /// Always empty, and ignored.
    snapshot_id: Cow<'a, str>,
}

impl<'a> From<&'a types::SnapshotMeta> for SnapshotMeta<'a> {
    fn from(meta: &'a types::SnapshotMeta) -> SnapshotMeta<'a> {
        SnapshotMeta {
            last_log_id: meta.last_log_id.map(LogId::from),
            last_membership: (&meta.last_membership).into(),
            snapshot_id: Cow::Borrowed(""),
        }
    }
}

impl From<SnapshotMeta<'_>> for types::SnapshotMeta {
    fn from(meta: SnapshotMeta<'_>) -> types::SnapshotMeta {
        types::SnapshotMeta {
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: meta.last_membership.into(),
        }
    }
}

/// An entry as it is sent to other members. The log on disk has a different format.
#[derive(Serialize, Deserialize)]
struct Entry<'a> {
    log_id: LogId,
    payload: EntryPayload<'a>,
}

#[derive(Serialize, Deserialize)]
enum EntryPayload<'a> {
    Blank,
    Normal(Cow<'a, Payload>),
    Membership(Membership<'a>),
}

impl<'a> From<&'a LogEntry> for Entry<'a> {
    fn from(entry: &'a LogEntry) -> Entry<'a> {
        let payload = match &entry.payload {
            RaftPayload::Blank => EntryPayload::Blank,
            RaftPayload::Normal(payload) => EntryPayload::Normal(Cow::Borrowed(payload)),
            RaftPayload::Membership(membership) => EntryPayload::Membership(membership.into()),
        };
        Entry { log_id: entry.log_id.into(), payload }
    }
}

impl From<Entry<'_>> for LogEntry {
    fn from(entry: Entry<'_>) -> LogEntry {
        let payload = match entry.payload {
            EntryPayload::Blank => RaftPayload::Blank,
            EntryPayload::Normal(payload) => RaftPayload::Normal(payload.into_owned()),
            EntryPayload::Membership(membership) => RaftPayload::Membership(membership.into()),
        };
        LogEntry { log_id: entry.log_id.into(), payload }
    }
}

#[derive(Serialize, Deserialize)]
pub struct AppendRequest<'a> {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry<'a>>,
    leader_commit: Option<LogId>,
}

impl<'a> From<&'a AppendEntriesRequest<Raft>> for AppendRequest<'a> {
    fn from(request: &'a AppendEntriesRequest<Raft>) -> AppendRequest<'a> {
        AppendRequest {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(LogId::from),
            entries: request.entries.iter().map(Entry::from).collect(),
            leader_commit: request.leader_commit.map(LogId::from),
        }
    }
}

impl From<AppendRequest<'_>> for AppendEntriesRequest<Raft> {
    fn from(request: AppendRequest<'_>) -> AppendEntriesRequest<Raft> {
        AppendEntriesRequest {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(LogEntry::from).collect(),
            leader_commit: request.leader_commit.map(Into::into),
        }
    }
}

/// The last entry that the follower has in common with the leader, or why it refused.
#[derive(Serialize, Deserialize)]
pub struct AppendResponse(Result<Option<LogId>, AppendRefusal>);

#[derive(Serialize, Deserialize)]
enum AppendRefusal {
    Conflict(LogId),
    HigherVote(Vote),
}

impl From<StreamAppendResult<Raft>> for AppendResponse {
    fn from(result: StreamAppendResult<Raft>) -> AppendResponse {
        AppendResponse(match result {
            Ok(matching) => Ok(matching.map(LogId::from)),
            Err(StreamAppendError::Conflict(at)) => Err(AppendRefusal::Conflict(at.into())),
            Err(StreamAppendError::HigherVote(vote)) => Err(AppendRefusal::HigherVote(vote.into())),
        })
    }
}

impl From<AppendResponse> for StreamAppendResult<Raft> {
    fn from(response: AppendResponse) -> StreamAppendResult<Raft> {
        match response.0 {
            Ok(matching) => Ok(matching.map(Into::into)),
            Err(AppendRefusal::Conflict(at)) => Err(StreamAppendError::Conflict(at.into())),
            Err(AppendRefusal::HigherVote(vote)) => Err(StreamAppendError::HigherVote(vote.into())),
        }
    }
}

/// Used for votes and pre-votes.
#[derive(Serialize, Deserialize)]
pub struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    leadership_transfer: bool,
}

impl From<&RaftVoteRequest<Raft>> for VoteRequest {
    fn from(request: &RaftVoteRequest<Raft>) -> VoteRequest {
        VoteRequest {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(LogId::from),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl From<VoteRequest> for RaftVoteRequest<Raft> {
    fn from(request: VoteRequest) -> RaftVoteRequest<Raft> {
        RaftVoteRequest {
            vote: request.vote.into(),
            last_log_id: request.last_log_id.map(Into::into),
            // The format does not name the former leader. The voter puts in the one that it follows.
            leadership_transfer_from: request.leadership_transfer.then(|| request.vote.into()),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteResponse {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

impl From<RaftVoteResponse<Raft>> for VoteResponse {
    fn from(response: RaftVoteResponse<Raft>) -> VoteResponse {
        VoteResponse {
            vote: response.vote.into(),
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id.map(LogId::from),
        }
    }
}

impl From<VoteResponse> for RaftVoteResponse<Raft> {
    fn from(response: VoteResponse) -> RaftVoteResponse<Raft> {
        RaftVoteResponse {
            vote: response.vote.into(),
            vote_granted: response.vote_granted,
            last_log_id: response.last_log_id.map(Into::into),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct TransferRequest {
    from_leader: Vote,
    to: u64,
    last_log_id: Option<LogId>,
}

impl From<&TransferLeaderRequest<Raft>> for TransferRequest {
    fn from(request: &TransferLeaderRequest<Raft>) -> TransferRequest {
        TransferRequest {
            from_leader: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last_log_id: request.last_log_id().copied().map(LogId::from),
        }
    }
}

impl From<TransferRequest> for TransferLeaderRequest<Raft> {
    fn from(request: TransferRequest) -> TransferLeaderRequest<Raft> {
        let last = request.last_log_id.map(Into::into);
        TransferLeaderRequest::new(request.from_leader.into(), request.to, last)
    }
}

#[derive(Serialize, Deserialize)]
pub struct TransferResponse(Result<(), TransferRefusal>);

#[derive(Serialize, Deserialize)]
enum TransferRefusal {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl From<TransferLeaderResponse<Raft>> for TransferResponse {
    fn from(response: TransferLeaderResponse<Raft>) -> TransferResponse {
        TransferResponse(response.map_err(|refusal| match refusal {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusal::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferRefusal::LogNotFlushed {
                    expected: expected.map(LogId::from),
                    actual: actual.map(LogId::from),
                }
            }
        }))
    }
}

impl From<TransferResponse> for TransferLeaderResponse<Raft> {
    fn from(response: TransferResponse) -> TransferLeaderResponse<Raft> {
        response.0.map_err(|refusal| match refusal {
            TransferRefusal::VoteChanged { expected, actual } => TransferLeaderError::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            },
            TransferRefusal::LogNotFlushed { expected, actual } => {
                TransferLeaderError::LogNotFlushed {
                    expected: expected.map(Into::into),
                    actual: actual.map(Into::into),
                }
            }
        })
    }
}
