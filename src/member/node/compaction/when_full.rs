//! Compacts the oldest history before it fills the store, the memory or the disk.
//!
//! `memory/policy.rs` decides for the store and the memory. Any member also compacts when a write would exceed its own
//! limit, and that write waits. So neither a burst nor a smaller limit on one member lets history raise NOSPACE.
//!
//! A compaction frees the disk only after seconds. So when that runs short, a member takes the size of the store as a
//! further limit ([`DiskShortage`]).

use std::time::Duration;

use super::Compactor;
use crate::node::disk::space::COMPACT_BELOW_BYTES;
use crate::node::{DiskSpace, DiskState, Failure};
use holdfast_state::machine::{Command, DROP_TOMBSTONES_SINCE, Rejection};
use holdfast_state::memory::policy::{Compaction, Decision};
use holdfast_state::memory::store_size::{NEARLY_FULL_PERCENT, StoreSize};

/// The time to remove compacted records and to return their space.
const RELIEF_PAUSE: Duration = Duration::from_secs(15);
/// The newest history stays for watchers even on a low disk. It takes a small part of what is left there.
const KEPT_HISTORY_BYTES: u64 = 8 << 20;

/// The state of a member that history has made short of disk.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct DiskShortage {
    /// Stops history from growing back. It causes compactions only, and refuses no write.
    limit_bytes: u64,
    /// When the last measure has had its effect, on the monotonic clock.
    next_check: Duration,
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

    pub(in crate::node) async fn compact_as_decided(
        &self,
        decision: &Decision,
    ) -> Result<(), Failure> {
        let Some(Compaction { target_bytes, nearly_full }) = decision.compaction else {
            return Ok(());
        };
        self.compact_to(target_bytes, nearly_full).await
    }

    /// Compacts if history is about to fill the disk, or the disk is low for any reason. `shortage` is kept between calls.
    pub(in crate::node) async fn compact_for_disk(
        &self,
        shortage: &mut Option<DiskShortage>,
    ) -> Result<(), Failure> {
        if let Some(target_bytes) = shortage.and_then(|it| self.store_size().due(it.limit_bytes)) {
            self.compact_to(target_bytes, "disk").await?;
        }
        let (now, DiskState { room, free_bytes }) =
            (self.replica.clock.monotonic(), self.replica.disk());
        // A low disk still admits locks, whose history would fill it.
        let size = self.store_size();
        if room < DiskSpace::Enough
            && let Some(target_bytes) = size.easing(size.used_bytes, KEPT_HISTORY_BYTES)
        {
            return self.compact_to(target_bytes, "disk").await;
        }
        if shortage.is_some_and(|known| now < known.next_check) {
            return Ok(());
        }
        let missing_bytes = COMPACT_BELOW_BYTES.saturating_sub(free_bytes);
        if let Some(target_bytes) = size.relieving(missing_bytes, self.replica.writer.size_bytes())
        {
            let limit_bytes = target_bytes / NEARLY_FULL_PERCENT * 100;
            *shortage = Some(DiskShortage { limit_bytes, next_check: now + RELIEF_PAUSE });
            return self.compact_to(target_bytes, "disk").await;
        }
        if free_bytes > 2 * COMPACT_BELOW_BYTES {
            *shortage = None;
        }
        Ok(())
    }

    /// Compacts as little as brings the store down to `target_bytes`, or else everything. `nearly_full` names the
    /// reason in the log.
    pub(in crate::node) async fn compact_to(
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
                        "compacted the oldest history to make room"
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
    pub(in crate::node) async fn drop_tombstones(&self) -> Result<(), Failure> {
        if self.replica.supports(DROP_TOMBSTONES_SINCE)
            && self.replica.machine().has_compacted_tombstones()
        {
            self.router.call_as_server(Command::DropTombstones).await?;
        }
        Ok(())
    }
}
