//! Metrics that are read on request.

use openraft::async_runtime::watch::WatchReceiver;

use crate::Node;
use holdfast_base::types::MemberId;
use holdfast_raft::replica::disk_space::DiskState;
use holdfast_state_machine::Alarm;
use holdfast_watch::WatchStats;

/// The present state of this member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStats {
    pub has_leader: bool,
    pub is_leader: bool,
    pub is_learner: bool,
    /// The highest committed index that this member has received.
    pub committed_index: u64,
    pub applied_index: u64,
    pub proposals_pending: usize,
    /// Writes that wait until fewer are in flight.
    pub writes_waiting: usize,
    pub db_size_bytes: u64,
    pub db_size_in_use_bytes: u64,
    /// The size of the state's files, which are compressed.
    pub disk_bytes: u64,
    pub quota_bytes: Option<u64>,
    pub alarms: Vec<Alarm>,
    pub revision: i64,
    /// -1 before the first compaction.
    pub compacted: i64,
    /// Without deleted keys.
    pub keys: usize,
    pub watches: WatchStats,
    pub disk: DiskState,
    /// The other members, and whether they answer this one.
    pub peers: Vec<(MemberId, bool)>,
    /// Reads, snapshots and backups that keep compacted history in memory.
    pub history_holds: usize,
}

impl Node {
    pub fn stats(&self) -> NodeStats {
        let status = self.status();
        let committed = {
            let metrics = self.replica.raft.metrics();
            let metrics = metrics.borrow_watched();
            let known = metrics.cluster_committed.map(|committed| committed.index);
            known.unwrap_or(0).max(status.applied_index)
        };
        let role = self.replica.role();
        let (keys, alarms, history_holds) = {
            let machine = self.replica.machine();
            (machine.live_keys(), machine.alarms().collect(), machine.history_pins())
        };
        let others = self.replica.members().into_iter().map(|member| member.id);
        let others = others.filter(|id| *id != self.replica.identity.member_id);
        let peers = others.map(|id| (id, self.pinger.contacts.since(id).is_some())).collect();
        NodeStats {
            has_leader: status.leader.is_some(),
            is_leader: status.leader.is_some()
                && role.leader == Some(self.replica.identity.member_id),
            is_learner: status.is_learner,
            committed_index: committed,
            applied_index: status.applied_index,
            proposals_pending: self.router.calls.count(),
            writes_waiting: self.write_limit.writes_waiting(),
            db_size_bytes: status.db_size_bytes,
            db_size_in_use_bytes: status.db_size_in_use_bytes,
            disk_bytes: self.replica.writer.size_bytes(),
            quota_bytes: status.quota_bytes,
            alarms,
            revision: self.replica.store.revision(),
            compacted: self.replica.store.compacted(),
            keys,
            watches: self.hub().stats(),
            disk: self.replica.disk(),
            peers,
            history_holds,
        }
    }
}
