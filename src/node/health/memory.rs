//! Keeps the cluster's data within the memory of this member.
//!
//! All data is in memory. If a member reached its memory limit, the kernel would kill it, and again after
//! each restart. So the member raises the alarm NOSPACE before that, and no member accepts more data.
//!
//! The size of keys, history and leases is tracked exactly, and used to admit or reject local writes
//! (`proposals/space.rs`). But depending on the sizes of the values, data takes up to twice as much memory.
//! So the real memory usage of the process is monitored as well.
//!
//! Huge pages are enabled only while the member is busy and uses more than [`HUGE_PAGES_MIN_BYTES`]. In a small
//! or idle member, their overhead would dominate memory usage.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::time_to_aligned_tick;
use crate::metrics::{anonymous_memory_bytes, return_unused_memory, use_huge_pages};
use crate::node::Node;

/// Memory reserved for everything except keys, history and leases: a tenth of the limit, but at least this,
/// and at most half of the limit.
const MIN_RESERVE_BYTES: u64 = 128 << 20;

/// Memory that the process should not use: a tenth of the limit, but at least this, and at most half of the
/// limit. It is for data that arrives before writes are refused.
const MIN_SPARE_BYTES: u64 = 96 << 20;

/// The time between two checks. Members write far less than the spare memory in this time.
const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while no entry is applied: only reads allocate memory then.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A process that uses less than this does not use huge pages. The caches of a busy member without data take half of it.
const HUGE_PAGES_MIN_BYTES: u64 = 128 << 20;
/// A member is idle, and disables huge pages, after [`CHECKS_UNTIL_IDLE`] consecutive checks with at most this
/// many new entries and revisions each.
const FEW_ENTRIES: u64 = 10;
const CHECKS_UNTIL_IDLE: u32 = 5;

/// A loaded snapshot needs at most this much memory, relative to the size of its data.
const SNAPSHOT_MEMORY_PERCENT: u64 = 150;

/// The maximum size of keys, history and leases if the process has `limit_bytes` of memory.
pub fn data_memory_limit(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / 10).max(MIN_RESERVE_BYTES.min(limit_bytes / 2))
}

/// The maximum memory usage of the process before the cluster refuses more data, if its limit is
/// `limit_bytes`.
pub fn process_memory_limit(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / 10).max(MIN_SPARE_BYTES.min(limit_bytes / 2))
}

/// Whether a snapshot of `data_bytes` fits in memory alongside the current state. Always true without a limit.
pub fn second_state_fits(data_bytes: u64, max_process_bytes: Option<u64>) -> bool {
    let Some(max_process_bytes) = max_process_bytes else { return true };
    let needed_bytes = data_bytes.saturating_mul(SNAPSHOT_MEMORY_PERCENT) / 100;
    let fits = |used_bytes: u64| used_bytes.saturating_add(needed_bytes) <= max_process_bytes;
    anonymous_memory_bytes().is_none_or(fits)
}

/// Prepares for loading a state that takes `bytes` on the disk.
pub fn prepare_for_load(bytes: u64) {
    if bytes >= HUGE_PAGES_MIN_BYTES / 4 {
        use_huge_pages(true);
    }
}

/// Whether memory usage exceeds `max_process_bytes` even after unused memory is returned to the operating system.
pub(super) fn is_full(used_bytes: Option<u64>, max_process_bytes: u64) -> bool {
    let exceeds_limit =
        |used_bytes: Option<u64>| used_bytes.is_some_and(|bytes| bytes > max_process_bytes);
    if !exceeds_limit(used_bytes) {
        return false;
    }
    return_unused_memory();
    exceeds_limit(anonymous_memory_bytes())
}

impl Node {
    /// Raises NOSPACE when writes proposed by other members fill this member's memory. Local writes are checked
    /// before they are proposed (`proposals/space.rs`).
    pub(in crate::node) async fn run_memory_check(self: Arc<Self>) {
        let Some(memory_bytes) = self.limits.memory_bytes else { return };
        let process_bytes = self.limits.process_bytes.unwrap_or(u64::MAX);
        let (mut checked_index, mut stable_checks, mut has_huge_pages) = (0, 0, None);
        let mut checked_revision = 0;
        loop {
            let index = self.next_applied(checked_index).await;
            // Under load, one entry has hundreds of commands.
            let revision = self.view().revision();
            let entries = index.abs_diff(checked_index).max(revision.abs_diff(checked_revision));
            (checked_index, checked_revision) = (index, revision);
            stable_checks = if entries <= FEW_ENTRIES { stable_checks + 1 } else { 0 };
            let used_bytes = anonymous_memory_bytes();
            let is_busy = stable_checks < CHECKS_UNTIL_IDLE;
            let wanted = is_busy && used_bytes.is_some_and(|bytes| bytes > HUGE_PAGES_MIN_BYTES);
            if has_huge_pages.replace(wanted) != Some(wanted) {
                use_huge_pages(wanted);
            }
            if self.leader().is_some() && !self.shared.space.is_alarmed() {
                if is_full(used_bytes, process_bytes) {
                    self.on_memory_full(process_bytes).await;
                } else if self.used_bytes() > memory_bytes {
                    // Fails if it has raised the alarm. After other failures, the next check repeats it.
                    _ = self.with_timeout(self.make_room(0, memory_bytes)).await;
                }
            }
            if entries > 0 {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }

    /// Waits up to [`IDLE_INTERVAL`] for the applied index to differ from `known`, then returns it.
    async fn next_applied(&self, known: u64) -> u64 {
        // Subscribe only for this wait, because a subscriber costs a notification per applied entry.
        let mut applied = self.shared.applied.subscribe();
        let timeout = time_to_aligned_tick(self.clock.as_ref(), IDLE_INTERVAL);
        _ = tokio::time::timeout(timeout, applied.wait_for(|index| *index != known)).await;
        self.applied_index()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_memory_is_reserved_for_other_uses_than_data() {
        let mib = |data_mib: u64| data_mib << 20;
        for (limit, data, process) in
            [(0, 0, 0), (64, 32, 32), (256, 128, 160), (512, 384, 416), (10_000, 9_000, 9_000)]
        {
            assert_eq!(data_memory_limit(mib(limit)), mib(data), "{limit} MiB");
            assert_eq!(process_memory_limit(mib(limit)), mib(process), "{limit} MiB");
        }
    }

    #[test]
    fn the_real_memory_usage_of_the_process_counts() {
        let used_bytes = anonymous_memory_bytes().expect("the system reports it");
        assert!(is_full(Some(used_bytes), used_bytes / 8));
        assert!(!is_full(Some(used_bytes), used_bytes * 8));
        assert!(second_state_fits(used_bytes, None));
        assert!(second_state_fits(used_bytes, Some(used_bytes * 16)));
        assert!(!second_state_fits(used_bytes, Some(used_bytes)));
    }
}
