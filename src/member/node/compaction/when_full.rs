//! Compacts the oldest history before it fills the store, the memory or the disk.
//!
//! The leader checks once a second. Any member also compacts when a write would exceed its own limit, and that write
//! waits. So neither a burst nor a smaller limit on one member lets history raise NOSPACE.
//!
//! ```text
//! 0                        70 %       80 %            limit
//! | live data | history     | <------- |                |
//!                         target    trigger
//! ```
//!
//! With more than 60 % of live data both marks move up, so that recent history stays readable for watchers.
//!
//! How much memory and disk a store takes depends on its values, and a compaction frees them only after seconds. So
//! when either runs short, a member takes the size of the store as a further limit ([`Shortage`]).

use std::time::Duration;

use crate::node::health::disk_space::COMPACT_BELOW_BYTES;
use crate::node::{Failure, Node};
use holdfast_state::machine::{Command, DROP_TOMBSTONES_SINCE, Principal, Rejection, Reply};

/// The share of the limit at which the store is nearly full.
pub const NEARLY_FULL_PERCENT: u64 = 80;
/// The share of the limit that one compaction frees.
const STEP_PERCENT: u64 = 10;
/// No compaction frees less than this share. A store that only smaller ones could keep going is full.
const MIN_STEP_PERCENT: u64 = 1;
/// The share of its memory limit above which a process has no room for more data.
pub(in crate::node) const PROCESS_FULL_PERCENT: u64 = 90;
/// The shares of its memory limit from which a process is short of memory, and below which it has plenty.
const PROCESS_SHORT_PERCENT: u64 = 75;
const PROCESS_AMPLE_PERCENT: u64 = 50;
/// The time to remove compacted records and to return their space.
const RELIEF_PAUSE: Duration = Duration::from_secs(15);

/// The state of a member that history has made short of memory or disk.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct Shortage {
    resource: &'static str,
    /// Stops history from growing back. It causes compactions only, and refuses no write.
    limit_bytes: u64,
    /// When the last measure has had its effect, on the monotonic clock.
    next_check: Duration,
}

pub(in crate::node) fn percent(bytes: u64, share: u64) -> u64 {
    (u128::from(bytes) * u128::from(share) / 100) as u64
}

/// The size of the store at one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreSize {
    pub used_bytes: u64,
    /// What would remain without any history.
    pub live_bytes: u64,
    /// Whether this member compacts before the store is full.
    pub compacts: bool,
}

impl StoreSize {
    /// The part that this member cannot free by itself.
    pub fn needed_bytes(self) -> u64 {
        if self.compacts { self.live_bytes } else { self.used_bytes }
    }

    /// The size at which a compaction is due, and the size that it leaves.
    fn marks(self, limit_bytes: u64) -> (u64, u64) {
        let room = limit_bytes.saturating_sub(self.live_bytes);
        let trigger = percent(limit_bytes, NEARLY_FULL_PERCENT).max(self.live_bytes + room / 2);
        (trigger, trigger - percent(limit_bytes, STEP_PERCENT).min(room / 4))
    }

    /// The size to compact to, if a compaction is due.
    fn due(self, limit_bytes: u64) -> Option<u64> {
        let (trigger, target) = self.marks(limit_bytes);
        let is_due = self.used_bytes >= trigger
            && self.used_bytes > target + percent(limit_bytes, MIN_STEP_PERCENT);
        (self.compacts && is_due).then_some(target)
    }

    /// The size to compact to, so that `free_bytes` are free. `None` if no compaction achieves that.
    pub(in crate::node) fn freeing(self, free_bytes: u64, limit_bytes: u64) -> Option<u64> {
        let most = limit_bytes.checked_sub(free_bytes)?;
        (self.compacts && self.live_bytes <= most).then(|| self.marks(limit_bytes).1.min(most))
    }

    /// The size to compact to, so that a write of `growth_bytes` fits, and further ones after it.
    pub(in crate::node) fn fitting(self, growth_bytes: u64, limit_bytes: u64) -> Option<u64> {
        self.freeing(growth_bytes + percent(limit_bytes, MIN_STEP_PERCENT), limit_bytes)
    }

    /// The size to compact to, if the store takes `taken_bytes` of a resource that lacks `missing_bytes`. `None` if
    /// all history would not be enough: then something else fills the resource, and the history is kept.
    fn relieving(self, missing_bytes: u64, taken_bytes: u64) -> Option<u64> {
        let excess = u128::from(self.used_bytes) * u128::from(missing_bytes);
        let excess = u64::try_from(excess.checked_div(u128::from(taken_bytes))?).ok()?;
        let history_bytes = self.used_bytes - self.live_bytes;
        let helps = missing_bytes > 0
            && history_bytes > excess.max(percent(self.used_bytes, MIN_STEP_PERCENT));
        let step = excess.max(percent(self.used_bytes, STEP_PERCENT).min(history_bytes / 2));
        (self.compacts && helps).then(|| self.used_bytes - step)
    }
}

impl Node {
    pub fn store_size(&self) -> StoreSize {
        let machine = self.machine();
        StoreSize {
            used_bytes: machine.used_bytes(),
            live_bytes: machine.live_bytes(),
            compacts: self.compact_when_full.unwrap_or_else(|| machine.compacts_by_default()),
        }
    }

    /// The size that the store may reach on this member: the smaller of its quota and its memory for data.
    pub fn store_limit_bytes(&self) -> Option<u64> {
        [self.limits.quota_bytes, self.limits.memory_bytes].into_iter().flatten().min()
    }

    /// Whether this member needs the space of compacted records soon.
    pub(super) fn is_short_of_room(&self) -> bool {
        let is_short =
            |limit| self.own_memory_bytes() > Some(percent(limit, PROCESS_SHORT_PERCENT));
        self.shared.space.is_alarmed()
            || self.disk().free_bytes < COMPACT_BELOW_BYTES
            || self.limits.process_bytes.is_some_and(is_short)
    }

    /// Compacts if this member leads and the store is nearly full.
    pub(in crate::node) async fn compact_if_nearly_full(&self) -> Result<(), Failure> {
        let limit_bytes = self.store_limit_bytes().filter(|_| self.role().leading.is_some());
        match limit_bytes.and_then(|limit_bytes| self.store_size().due(limit_bytes)) {
            Some(target_bytes) => self.compact_to(target_bytes, "store").await,
            None => Ok(()),
        }
    }

    /// Compacts if history is about to fill the memory of this process, or its disk. `shortage` is kept between calls.
    pub(in crate::node) async fn compact_for_memory_or_disk(
        &self,
        shortage: &mut Option<Shortage>,
    ) -> Result<(), Failure> {
        let (size, now) = (self.store_size(), self.clock.monotonic());
        if let Some(known) = shortage
            && let Some(target_bytes) = size.due(known.limit_bytes)
        {
            self.compact_to(target_bytes, known.resource).await?;
        }
        if !size.compacts || shortage.is_some_and(|known| now < known.next_check) {
            return Ok(());
        }
        let (size, free_disk_bytes) = (self.store_size(), self.disk().free_bytes);
        let memory = self.process_limit_bytes().and_then(|it| Some((self.own_memory_bytes()?, it)));
        let above = |share| {
            let (taken_bytes, limit_bytes) = memory?;
            Some((taken_bytes.checked_sub(percent(limit_bytes, share))?, taken_bytes))
        };
        // History that cannot end the shortage may still prevent the alarm.
        let for_memory =
            [PROCESS_SHORT_PERCENT, PROCESS_FULL_PERCENT].into_iter().filter_map(above);
        let for_memory = for_memory.map(|(missing, taken)| (missing, taken, "memory"));
        let missing = COMPACT_BELOW_BYTES.saturating_sub(free_disk_bytes);
        let relief = for_memory.chain([(missing, self.writer.size_bytes(), "disk")]).find_map(
            |(missing, taken, resource)| Some((size.relieving(missing, taken)?, resource)),
        );
        if let Some((target_bytes, resource)) = relief {
            let limit_bytes = target_bytes / NEARLY_FULL_PERCENT * 100;
            *shortage = Some(Shortage { resource, limit_bytes, next_check: now + RELIEF_PAUSE });
            return self.compact_to(target_bytes, resource).await;
        }
        if above(PROCESS_AMPLE_PERCENT).is_none() && free_disk_bytes > 2 * COMPACT_BELOW_BYTES {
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
            let machine = self.machine();
            (machine.used_bytes(), machine.compaction_leaving(target_bytes))
        };
        if let Some(revision) = revision {
            match self.call_as_server(Command::Compact { revision }).await {
                Ok(_) => {
                    self.meters().space_compactions.increment();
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
        if self.used_bytes() > target_bytes { self.drop_tombstones().await } else { Ok(()) }
    }

    /// Frees the tombstones that a compaction at the newest revision has kept.
    pub(in crate::node) async fn drop_tombstones(&self) -> Result<(), Failure> {
        if self.supports(DROP_TOMBSTONES_SINCE) && self.machine().has_compacted_tombstones() {
            self.call_as_server(Command::DropTombstones).await?;
        }
        Ok(())
    }

    /// Proposes a command that takes no space, while another one may wait for it.
    pub(in crate::node) async fn call_as_server(&self, command: Command) -> Result<Reply, Failure> {
        Ok(Box::pin(self.call(Some(Principal::Server), command)).await?.reply?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1_000;

    fn size(live_bytes: u64, used_bytes: u64) -> StoreSize {
        StoreSize { used_bytes, live_bytes, compacts: true }
    }

    #[test]
    fn a_nearly_full_store_loses_a_tenth_and_keeps_recent_history() {
        assert_eq!(size(0, 799).due(LIMIT), None);
        assert_eq!(size(0, 800).due(LIMIT), Some(700));
        assert_eq!(size(600, 800).due(LIMIT), Some(700));
        assert_eq!(size(799, 801).due(LIMIT), None, "the history is not what fills it");
        assert_eq!(size(800, 900).due(LIMIT), Some(850));
        assert_eq!(size(992, 1_000).due(LIMIT), None, "too small a step");
    }

    #[test]
    fn history_makes_way_for_a_write_only_if_that_is_enough() {
        assert_eq!(size(0, 990).fitting(20, LIMIT), Some(700));
        assert_eq!(size(0, 600).fitting(500, LIMIT), Some(490));
        assert_eq!(size(970, 990).fitting(20, LIMIT), Some(970));
        assert_eq!(size(971, 990).fitting(20, LIMIT), None);
        assert_eq!(size(0, 600).fitting(2_000, LIMIT), None);
    }

    #[test]
    fn history_makes_way_in_memory_and_on_disk_only_if_that_is_enough() {
        assert_eq!(size(0, 1_000).relieving(0, 2_000), None);
        assert_eq!(size(0, 1_000).relieving(2, 2_000), Some(900));
        assert_eq!(size(950, 1_000).relieving(2, 2_000), Some(975));
        assert_eq!(size(0, 1_000).relieving(600, 2_000), Some(700));
        assert_eq!(size(800, 1_000).relieving(600, 2_000), None);
        assert_eq!(size(0, 1_000).relieving(600, 0), None);
    }

    #[test]
    fn a_member_that_keeps_its_history_never_compacts() {
        let size = StoreSize { compacts: false, ..size(0, 999) };
        assert_eq!([size.due(LIMIT), size.fitting(20, LIMIT), size.relieving(2, 2_000)], [None; 3]);
    }
}
