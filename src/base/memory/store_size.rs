//! The size of the store, and the size that a compaction should leave.
//!
//! ```text
//! 0                        70 %       80 %            limit
//! | live data | history     | <------- |                |
//!                         target    trigger
//! ```
//!
//! With more than 60 % of live data both marks move up, so that recent history stays readable for watchers.

/// The share of the limit at which the store is nearly full.
pub const NEARLY_FULL_PERCENT: u64 = 80;
/// The share of the limit that one compaction frees.
const STEP_PERCENT: u64 = 10;
/// No compaction frees less than this share. A store that only smaller ones could keep going is full.
const MIN_STEP_PERCENT: u64 = 1;

pub fn percent(bytes: u64, share: u64) -> u64 {
    (u128::from(bytes) * u128::from(share) / 100) as u64
}

/// The size of the store at one entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

    /// The part that it can.
    pub fn history_bytes(self) -> u64 {
        self.used_bytes - self.needed_bytes()
    }

    /// The size at which a compaction is due, and the size that it leaves.
    fn marks(self, limit_bytes: u64) -> (u64, u64) {
        let room = limit_bytes.saturating_sub(self.live_bytes);
        let trigger = percent(limit_bytes, NEARLY_FULL_PERCENT).max(self.live_bytes + room / 2);
        (trigger, trigger - percent(limit_bytes, STEP_PERCENT).min(room / 4))
    }

    /// The size to compact to, if a compaction is due.
    pub fn due(self, limit_bytes: u64) -> Option<u64> {
        let (trigger, target) = self.marks(limit_bytes);
        let is_due = self.used_bytes >= trigger
            && self.used_bytes > target + percent(limit_bytes, MIN_STEP_PERCENT);
        (self.compacts && is_due).then_some(target)
    }

    /// The size to compact to, so that `free_bytes` are free. `None` if no compaction achieves that.
    pub fn freeing(self, free_bytes: u64, limit_bytes: u64) -> Option<u64> {
        let most = limit_bytes.checked_sub(free_bytes)?;
        (self.compacts && self.live_bytes <= most).then(|| self.marks(limit_bytes).1.min(most))
    }

    /// The size to compact to, so that a write of `growth_bytes` fits, and further ones after it.
    pub fn fitting(self, growth_bytes: u64, limit_bytes: u64) -> Option<u64> {
        self.freeing(growth_bytes + percent(limit_bytes, MIN_STEP_PERCENT), limit_bytes)
    }

    /// The size to compact to, if the store takes `taken_bytes` of a resource that lacks `missing_bytes`. `None` if
    /// all history would not be enough: then something else fills the resource, and the history is kept.
    pub fn relieving(self, missing_bytes: u64, taken_bytes: u64) -> Option<u64> {
        let excess = u128::from(self.used_bytes) * u128::from(missing_bytes);
        let excess = u64::try_from(excess.checked_div(u128::from(taken_bytes))?).ok()?;
        let history_bytes = self.history_bytes();
        let helps = missing_bytes > 0
            && history_bytes > excess.max(percent(self.used_bytes, MIN_STEP_PERCENT));
        let step = excess.max(percent(self.used_bytes, STEP_PERCENT).min(history_bytes / 2));
        helps.then(|| self.used_bytes - step)
    }

    /// The size to compact to, for as much of `missing_bytes` as can be had while `kept_bytes` of history stay.
    pub fn easing(self, missing_bytes: u64, kept_bytes: u64) -> Option<u64> {
        let most = self.history_bytes().saturating_sub(kept_bytes);
        let step = missing_bytes.max(percent(self.used_bytes, STEP_PERCENT)).min(most);
        let helps = missing_bytes > 0 && step > percent(self.used_bytes, MIN_STEP_PERCENT);
        helps.then(|| self.used_bytes - step)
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
    fn a_full_process_gives_up_all_but_the_newest_history() {
        assert_eq!(size(500, 1_000).easing(0, 50), None);
        assert_eq!(size(500, 1_000).easing(2, 50), Some(900));
        assert_eq!(size(500, 1_000).easing(300, 50), Some(700));
        assert_eq!(size(500, 1_000).easing(900, 50), Some(550));
        assert_eq!(size(945, 1_000).easing(900, 50), None, "too small a step");
    }

    #[test]
    fn a_member_that_keeps_its_history_never_compacts() {
        let size = StoreSize { compacts: false, ..size(0, 999) };
        assert_eq!([size.due(LIMIT), size.fitting(20, LIMIT), size.relieving(2, 2_000)], [None; 3]);
        assert_eq!(size.easing(2, 0), None);
    }
}
