//! Compacts the oldest history before it fills the store, the memory or the disk.
//!
//! `memory/policy.rs` decides for the store and the memory. Any member also compacts when a write would exceed its own
//! limit, and that write waits. So neither a burst nor a smaller limit on one member lets history raise NOSPACE.
//!
//! A compaction frees the disk only after seconds. So when that runs short, a member takes the size of the store as a
//! further limit ([`DiskShortage`]).

use std::time::Duration;

use super::Compactor;
use holdfast_base::memory::policy::{Compaction, Decision};
use holdfast_base::memory::store_size::{NEARLY_FULL_PERCENT, StoreSize};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::disk_space::{COMPACT_BELOW_BYTES, DiskSpace, DiskState};
use holdfast_state_machine::{Command, Rejection};

/// The time to remove compacted records and to return their space.
const RELIEF_PAUSE: Duration = Duration::from_secs(15);
/// The newest history stays for watchers even on a low disk. It takes a small part of what is left there.
const KEPT_HISTORY_BYTES: u64 = 8 << 20;

/// What a member keeps between the checks of its disk.
#[derive(Debug, Default)]
pub(crate) struct DiskShortage {
    /// Stops history that has made the disk short from growing back. It causes compactions only, and refuses no write.
    limit_bytes: Option<u64>,
    /// When the last measure has had its effect, on the monotonic clock.
    next_check: Duration,
}

impl DiskShortage {
    /// The size to compact to, if `disk` needs that. `taken_bytes`: the size of the store's files.
    fn target_bytes(
        &mut self,
        size: StoreSize,
        taken_bytes: u64,
        disk: DiskState,
        now: Duration,
    ) -> Option<u64> {
        // A low disk still admits locks, whose history would fill it. What remains says nothing about the size that the
        // disk can hold, so it must not become the limit.
        if disk.room < DiskSpace::Enough {
            self.next_check = now + RELIEF_PAUSE;
            return size.easing(size.used_bytes, KEPT_HISTORY_BYTES);
        }
        if disk.free_bytes > 2 * COMPACT_BELOW_BYTES {
            self.limit_bytes = None;
        }
        if now < self.next_check {
            return None;
        }
        let missing_bytes = COMPACT_BELOW_BYTES.saturating_sub(disk.free_bytes);
        let target_bytes = size.relieving(missing_bytes, taken_bytes)?;
        self.limit_bytes = Some(target_bytes / NEARLY_FULL_PERCENT * 100);
        self.next_check = now + RELIEF_PAUSE;
        Some(target_bytes)
    }
}

impl Compactor {
    pub fn store_size(&self) -> StoreSize {
        self.memory.store_size(&self.replica.machine())
    }

    /// Whether an alarm or the disk waits for the space of compacted records.
    pub(super) fn is_short_of_room(&self) -> bool {
        self.replica.shared.space.is_alarmed()
            || self.replica.disk().free_bytes < COMPACT_BELOW_BYTES
    }

    pub(crate) async fn compact_as_decided(&self, decision: &Decision) -> Result<(), Failure> {
        let Some(Compaction { target_bytes, nearly_full }) = decision.compaction else {
            return Ok(());
        };
        self.compact_to(target_bytes, nearly_full).await
    }

    /// Compacts if history is about to fill the disk, or the disk is low for any reason. `shortage` is kept between calls.
    pub(crate) async fn compact_for_disk(
        &self,
        shortage: &mut DiskShortage,
    ) -> Result<(), Failure> {
        if let Some(target_bytes) = shortage.limit_bytes.and_then(|it| self.store_size().due(it)) {
            self.compact_to(target_bytes, "disk").await?;
        }
        let (now, taken_bytes) = (self.replica.clock.monotonic(), self.replica.writer.size_bytes());
        match shortage.target_bytes(self.store_size(), taken_bytes, self.replica.disk(), now) {
            Some(target_bytes) => self.compact_to(target_bytes, "disk").await,
            None => Ok(()),
        }
    }

    /// Compacts as little as brings the store down to `target_bytes`, or else everything. `nearly_full` names the
    /// reason in the log.
    pub(crate) async fn compact_to(
        &self,
        target_bytes: u64,
        nearly_full: &'static str,
    ) -> Result<(), Failure> {
        let (used_bytes, revision) = {
            let machine = self.replica.machine();
            (machine.used_bytes(), machine.compaction_leaving(target_bytes))
        };
        if let Some(revision) = revision {
            match self.router.call_as_server(Command::Compact { revision }).await {
                Ok(_) => {
                    self.replica.meters().space_compactions.increment();
                    tracing::info!(
                        revision,
                        used_bytes,
                        target_bytes,
                        nearly_full,
                        "compacted the oldest history to free space"
                    );
                }
                // A client or another member was faster.
                Err(Failure::Rejected(Rejection::Compacted { .. })) => {}
                Err(failure) => return Err(failure),
            }
        }
        if self.replica.used_bytes() > target_bytes { self.drop_tombstones().await } else { Ok(()) }
    }

    /// Frees the tombstones that a compaction at the newest revision has kept.
    pub(crate) async fn drop_tombstones(&self) -> Result<(), Failure> {
        if self.replica.machine().has_compacted_tombstones() {
            self.router.call_as_server(Command::DropTombstones).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One check of a store with 2 MiB of live data, whose files have not yet shrunk. All sizes are in MiB.
    fn check(
        shortage: &mut DiskShortage,
        second: u64,
        used_mib: u64,
        (room, free_mib): (DiskSpace, u64),
    ) -> Option<u64> {
        let size = StoreSize { used_bytes: used_mib << 20, live_bytes: 2 << 20, compacts: true };
        let disk = DiskState { room, free_bytes: free_mib << 20 };
        let target_bytes =
            shortage.target_bytes(size, 500 << 20, disk, Duration::from_secs(second));
        target_bytes.map(|it| it >> 20)
    }

    #[test]
    fn a_low_disk_keeps_the_newest_history_and_leaves_no_limit() {
        let mut shortage = DiskShortage::default();
        assert_eq!(check(&mut shortage, 0, 500, (DiskSpace::Low, 200)), Some(10));
        for second in [1, 60] {
            assert_eq!(check(&mut shortage, second, 10, (DiskSpace::Low, 200)), None);
        }
        assert_eq!(check(&mut shortage, 61, 10, (DiskSpace::Enough, 300)), None, "space returns");
        assert_eq!(check(&mut shortage, 120, 10, (DiskSpace::Enough, 500)), None);
        assert_eq!(shortage.limit_bytes, None);
    }

    #[test]
    fn history_that_makes_the_disk_short_is_limited_until_there_is_ample_room() {
        let mut shortage = DiskShortage::default();
        assert_eq!(check(&mut shortage, 0, 500, (DiskSpace::Enough, 300)), Some(450));
        assert_eq!(check(&mut shortage, 1, 450, (DiskSpace::Enough, 300)), None);
        assert_eq!(check(&mut shortage, 60, 450, (DiskSpace::Enough, 640)), None);
        assert!(shortage.limit_bytes.is_some());
        assert_eq!(check(&mut shortage, 61, 450, (DiskSpace::Enough, 641)), None);
        assert_eq!(shortage.limit_bytes, None);
    }
}
