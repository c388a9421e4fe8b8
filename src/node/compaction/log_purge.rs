//! Purges the Raft log. This module alone decides how far.
//!
//! Only entries that a durable state covers are purged. Of those, some are kept: a number of entries before
//! the newest snapshot, and a number of segments, because a single entry may have a megabyte.
//!
//! A leader keeps more for members that are behind and in contact, because reading the log is cheaper than
//! receiving the whole state. But if a member is slower than the clients' writes, the log would grow without
//! limit. So at [`Sizes::max_retained_log_bytes`] the log is purged even if a member needs it, and that member
//! receives the state ([`LogRetention`]). So is a log that a check has found damaged.
//!
//! openraft's own purging is disabled (`raft_config` in `bootstrap.rs`). It would purge entries that a slightly
//! lagging follower still needs, and would not purge at all while a follower reads old entries.

use std::sync::Arc;

use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;

use super::Compactor;
use crate::Sizes;
use holdfast_base::mutant;
use holdfast_raft::log_retention::LogRetention;
use holdfast_raft::log_store::LogStore;

/// A member is in contact if it has answered a message that was sent within this number of election timeouts.
const CONTACT_TIMEOUTS: u32 = 2;

/// The extent of the log, and what is needed of it. All values are entry indexes.
#[derive(Debug, Clone, Copy)]
struct LogBounds {
    /// The last entry that a durable state covers.
    covered: u64,
    /// The last purged entry.
    purged: Option<u64>,
    /// The last entry before the newest segments.
    surplus: Option<u64>,
    /// The last entry that every member in contact has.
    replicated: Option<u64>,
}

impl LogBounds {
    /// The first entry in the log.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged + 1)
    }

    /// The last entry that this member itself does not need any more.
    fn locally_purgeable(&self, sizes: &Sizes) -> Option<u64> {
        let by_count = self.covered.checked_sub(sizes.entries_kept);
        let by_count = by_count.filter(|last| last + 1 >= self.first() + sizes.purge_batch);
        let by_bytes = self.surplus.map(|surplus| surplus.min(self.covered));
        by_count.max(by_bytes).filter(|last| *last >= self.first().max(1))
    }

    /// The last entry that no member needs any more.
    fn purgeable(&self, sizes: &Sizes) -> Option<u64> {
        let last = self.locally_purgeable(sizes)?.min(self.replicated.unwrap_or(u64::MAX));
        (last >= self.first().max(1)).then_some(last)
    }
}

impl Compactor {
    /// Purges the log periodically. Runs until the log or raft stops.
    pub(crate) async fn run_log_purge(
        self: Arc<Self>,
        store: LogStore,
        retention: Arc<LogRetention>,
        sizes: Sizes,
    ) {
        let mut reported = 0;
        loop {
            tokio::time::sleep(self.replica.time_to_tick(sizes.purge_interval)).await;
            // These fail only if the log has stopped, which `Faults` reports.
            let Ok(surplus) = store.surplus(sizes.log_segments_kept) else { return };
            let Ok(bytes) = store.size_bytes() else { return };
            let log = self.log_bounds(surplus, &retention);
            if surplus.is_some_and(|surplus| log.covered < surplus)
                && self.replica.raft.trigger().snapshot().await.is_err()
            {
                return;
            }
            let is_too_long = bytes > sizes.max_retained_log_bytes;
            // A member that read a damaged entry from this log would stop it.
            let is_damaged = store.has_retired_segments().unwrap_or(false);
            let last = match is_too_long || is_damaged {
                true => log.locally_purgeable(&sizes),
                false => log.purgeable(&sizes),
            };
            let Some(last) = last else { continue };
            if self.replica.raft.trigger().purge_log(last).await.is_err() {
                return;
            }
            if is_too_long
                && log.replicated.is_some_and(|replicated| replicated < last)
                && last > reported
            {
                reported = last;
                tracing::warn!(
                    log_bytes = bytes,
                    limit_bytes = sizes.max_retained_log_bytes,
                    "the log has reached its limit because a member is too far behind; sending that \
                     member the whole state"
                );
            }
            if mutant::is("log-never-released") {
                continue;
            }
            // openraft delays the purge while a stream to any member needs these entries, even if the member
            // is not in contact.
            retention.release(last);
        }
    }

    fn log_bounds(&self, surplus: Option<u64>, retention: &LogRetention) -> LogBounds {
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let purged = metrics.purged.map(|purged| purged.index);
        let timeout = CONTACT_TIMEOUTS * self.replica.limits.election_timeout;
        let is_in_contact = |id: &u64| {
            let acked = metrics.heartbeat.as_ref().and_then(|acked| *acked.get(id)?);
            acked.is_some_and(|at| at.elapsed() <= timeout)
        };
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        let others = others.filter(|(id, _)| is_in_contact(id));
        let others = others.map(|(_, last)| last.map_or(0, |last| last.index));
        // A member that lacks purged entries needs a snapshot. Keeping the rest of the log does not help it.
        let others = others.filter(|last| purged.is_none_or(|purged| *last >= purged));
        LogBounds {
            covered: self.covered(metrics.snapshot.map_or(0, |snapshot| snapshot.index)),
            purged,
            surplus,
            replicated: others.chain(retention.oldest_snapshot()).min(),
        }
    }

    /// The last entry that may be purged if openraft's newest snapshot ends with `snapshot`.
    fn covered(&self, snapshot: u64) -> u64 {
        if mutant::is("purge-after-start") {
            return snapshot;
        }
        if mutant::is("purge-before-flush") {
            return snapshot;
        }
        // After a start, openraft counts the entries that were replayed from the log as a snapshot. They are
        // only in memory.
        snapshot.min(*self.replica.writer.durable().borrow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes() -> Sizes {
        Sizes { entries_kept: 100, purge_batch: 10, ..Sizes::default() }
    }

    const LOG: LogBounds =
        LogBounds { covered: 1_000, purged: Some(500), surplus: None, replicated: None };

    #[test]
    fn the_log_is_purged_by_number_of_entries_and_by_size() {
        let last = |log: LogBounds| log.purgeable(&sizes());
        assert_eq!(last(LOG), Some(900));
        assert_eq!(last(LogBounds { purged: Some(891), ..LOG }), None, "less than a batch");
        assert_eq!(last(LogBounds { purged: Some(890), ..LOG }), Some(900));
        assert_eq!(last(LogBounds { surplus: Some(950), ..LOG }), Some(950));
        assert_eq!(last(LogBounds { surplus: Some(600), ..LOG }), Some(900));
        assert_eq!(
            last(LogBounds { surplus: Some(1_500), ..LOG }),
            Some(1_000),
            "not covered by a durable state"
        );
        assert_eq!(last(LogBounds { surplus: Some(500), covered: 550, ..LOG }), None);
        let new = LogBounds { covered: 50, purged: None, ..LOG };
        assert_eq!(last(new), None);
        assert_eq!(last(LogBounds { surplus: Some(30), ..new }), Some(30));
    }

    #[test]
    fn the_log_is_kept_for_a_member_that_is_behind_until_it_exceeds_its_limit() {
        let behind = LogBounds { replicated: Some(700), ..LOG };
        assert_eq!(behind.purgeable(&sizes()), Some(700));
        assert_eq!(LogBounds { replicated: Some(500), ..LOG }.purgeable(&sizes()), None);
        assert_eq!(LogBounds { replicated: Some(950), ..LOG }.purgeable(&sizes()), Some(900));
        assert_eq!(behind.locally_purgeable(&sizes()), Some(900));
    }
}
