//! Metrics that a member counts while it runs.
//!
//! Values that can be read on request (the revision, the leader, the size of the store) are not here.

use std::sync::Arc;

use crate::apply_times::ApplyTimes;
use holdfast_base::metrics::{Counter, Gauge, Histogram};
use holdfast_mvcc::{TxnOpReply, TxnReply};
use holdfast_state_machine::Reply;

/// All values are counted from the start of the process.
#[derive(Debug, Default)]
pub struct Meters {
    pub proposals_failed: Counter,
    /// Writes that were rejected because too many others waited.
    pub writes_rejected: Counter,
    /// How often a new leader was found, different from the previous one.
    pub leader_changes: Counter,
    /// Heartbeats that this member sent too late as the leader.
    pub late_heartbeats: Counter,
    /// Learners that this member promoted to voters as the leader.
    pub promotions: Counter,
    /// Entries that took longer than `--warning-apply-duration`.
    pub slow_applies: Counter,
    pub apply_times: ApplyTimes,
    /// The number of snapshots being installed.
    pub installing: Gauge,
    /// Rounds of linearizable reads that took long to be confirmed.
    pub slow_reads: Counter,
    /// Linearizable reads that no leader confirmed in time.
    pub reads_failed: Counter,
    /// Compactions that this member proposed to make room.
    pub space_compactions: Counter,
    /// 1 while compacted history is being removed.
    pub removing_history: Gauge,
    pub health_successes: Counter,
    pub health_failures: Counter,
    /// The open Session streams.
    pub sessions: Gauge,

    // For all entries applied here, regardless of the member that proposed them.
    pub puts: Counter,
    /// Only those in transactions, because other ranges need no entry.
    pub ranges: Counter,
    pub deletes: Counter,
    pub txns: Counter,
    pub leases_granted: Counter,
    pub leases_revoked: Counter,
    pub leases_renewed: Counter,
    pub leases_expired: Counter,

    /// How often the disk made no progress for longer than an election takes.
    pub disk_stalls: Counter,
    /// How often a rewrite of the state has begun, after damage or a defect of the storage engine.
    pub engine_defects: Counter,
    /// Bytes of log records, without the padding of the files.
    pub log_bytes: Arc<Counter>,
    /// Duration of the log's syncs.
    pub log_sync: Arc<Histogram>,
    /// Duration of the syncs of the state.
    pub state_flush: Arc<Histogram>,
}

impl Meters {
    /// Counts what an applied entry did.
    pub fn count(&self, reply: &Reply) {
        match reply {
            Reply::Put(_) => self.puts.increment(),
            Reply::DeleteRange(_) => self.deletes.increment(),
            Reply::Txn(txn) => self.count_txn(txn),
            Reply::LeaseGranted { .. } => self.leases_granted.increment(),
            Reply::LeaseRevoked => self.leases_revoked.increment(),
            Reply::LeaseRenewed(leases) => {
                self.leases_renewed.add(leases.iter().flatten().count() as u64);
            }
            // In etcd the expiry of a lease counts as a revocation by the server.
            Reply::LeaseExpired(leases) => {
                self.leases_expired.add(*leases as u64);
                self.leases_revoked.add(*leases as u64);
            }
            Reply::Enqueued(enqueued) => self.puts.add(u64::from(enqueued.created)),
            Reply::Left(deleted) => self.deletes.add(u64::from(*deleted)),
            Reply::ReleasedByOther => self.deletes.increment(),
            Reply::Proclaimed(proclaimed) => self.puts.add(u64::from(*proclaimed)),
            Reply::Compacted
            | Reply::Busy
            | Reply::ReleaseRequested(_)
            | Reply::Alarm(_)
            | Reply::AuthChanged { .. }
            | Reply::Done
            | Reply::Repeated(_)
            | Reply::StillClaimed => {}
        }
    }

    /// Counts the operations of a transaction, and the transaction itself if it had several.
    pub fn count_txn(&self, txn: &TxnReply) {
        if self.count_operations(txn) > 1 {
            self.txns.increment();
        }
    }

    fn count_operations(&self, txn: &TxnReply) -> usize {
        let count = |operation: &TxnOpReply| {
            match operation {
                TxnOpReply::Range { .. } => self.ranges.increment(),
                TxnOpReply::Put { .. } => self.puts.increment(),
                TxnOpReply::DeleteRange { .. } => self.deletes.increment(),
                TxnOpReply::Txn(inner) => return self.count_operations(inner),
            }
            1
        };
        txn.responses.iter().map(count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_mvcc::{PutReply, RangeReply};

    fn put() -> TxnOpReply {
        TxnOpReply::Put { revision: 2, reply: PutReply { prev: None } }
    }

    fn txn(responses: Vec<TxnOpReply>) -> TxnReply {
        TxnReply { succeeded: true, responses }
    }

    #[test]
    fn a_transaction_counts_by_its_operations() {
        let meters = Meters::default();
        let range = TxnOpReply::Range { revision: 2, reply: RangeReply::default() };
        meters.count(&Reply::Txn(txn(vec![put()])));
        meters.count(&Reply::Txn(txn(vec![range, TxnOpReply::Txn(txn(vec![put()]))])));
        let counts =
            [&meters.puts, &meters.ranges, &meters.deletes, &meters.txns].map(Counter::get);
        assert_eq!(counts, [2, 1, 0, 1], "a transaction of one operation is that operation");
    }

    #[test]
    fn an_expired_lease_also_counts_as_revoked() {
        let meters = Meters::default();
        meters.count(&Reply::LeaseRenewed(vec![Some(5), None, Some(6)]));
        meters.count(&Reply::LeaseExpired(3));
        let counts = [&meters.leases_renewed, &meters.leases_expired, &meters.leases_revoked];
        assert_eq!(counts.map(Counter::get), [2, 3, 3]);
    }
}
