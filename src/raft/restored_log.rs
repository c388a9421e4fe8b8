//! The start of the log in a cluster that is made from a saved state.
//!
//! All members start with the same state, the same applied log id, and an empty log. openraft treats such a
//! cluster as already initialized, and elects a leader. The log id has term 0, lower than that of any elected
//! leader. It keeps the index of the saved state, because leases refer to the index of their last renewal.

use std::collections::BTreeMap;
use std::io;

use openraft::alias::CommittedLeaderIdOf;

use super::applier::{RAFT_STATE_KEY, encode_state};
use super::log_store::LogStore;
use super::snapshot::RaftState;
use super::types::{LogId, Membership, PeerNode, Raft};
use holdfast_state_machine::Pair;

/// The log is empty up to and including this index. The state covers those entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogStart {
    pub index: u64,
}

impl LogStart {
    fn log_id(self) -> LogId {
        LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(0), index: self.index }
    }

    /// The engine record that stores the initial [`RaftState`], with all `members` as voters.
    ///
    /// # Errors
    ///
    /// If `members` is empty.
    pub fn pair(self, members: &BTreeMap<u64, PeerNode>) -> io::Result<Pair> {
        let voters = members.keys().copied().collect();
        let membership = openraft::Membership::new(vec![voters], members.clone());
        let membership = membership.map_err(io::Error::other)?;
        let at = Some(self.log_id());
        let state = RaftState { applied: at, membership: Membership::new(at, membership) };
        Ok((RAFT_STATE_KEY.to_vec(), encode_state(&state)?))
    }

    /// Makes an empty log start here. Durable once the log is closed.
    pub fn mark(self, log: &LogStore) -> io::Result<()> {
        log.remove_up_to(self.log_id())
    }
}
