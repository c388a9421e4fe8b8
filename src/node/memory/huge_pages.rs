//! Huge pages speed up a large and busy member. In a small or idle one, their overhead would dominate its memory.

use holdfast_base::metrics::use_huge_pages;

/// A process that uses less than this does not use them. The caches of a busy member without data take half of it.
const MIN_PROCESS_BYTES: u64 = 128 << 20;
/// Neither does a member with a lower limit than this. They waste more than 10 MiB, which it needs for a large delete.
const MIN_LIMIT_BYTES: u64 = 512 << 20;
/// A member is idle after [`CHECKS_UNTIL_IDLE`] consecutive checks with at most this many new writes each.
const FEW_WRITES: u64 = 10;
const CHECKS_UNTIL_IDLE: u32 = 5;

/// Prepares for loading a state that takes `bytes` on the disk, in a member with `limit_bytes` of memory.
pub fn prepare_for_load(bytes: u64, limit_bytes: Option<u64>) {
    if bytes >= MIN_PROCESS_BYTES / 4 && are_affordable(limit_bytes) {
        use_huge_pages(true);
    }
}

fn are_affordable(limit_bytes: Option<u64>) -> bool {
    limit_bytes.is_none_or(|bytes| bytes >= MIN_LIMIT_BYTES)
}

#[derive(Default)]
pub(super) struct HugePages {
    idle_checks: u32,
    are_used: Option<bool>,
}

impl HugePages {
    /// Turns them on or off, after a check that has found so many new `writes`.
    pub fn adapt(&mut self, writes: u64, process_bytes: u64, limit_bytes: Option<u64>) {
        self.idle_checks = if writes > FEW_WRITES { 0 } else { self.idle_checks.saturating_add(1) };
        let are_wanted = self.idle_checks < CHECKS_UNTIL_IDLE
            && are_affordable(limit_bytes)
            && process_bytes > MIN_PROCESS_BYTES;
        if self.are_used.replace(are_wanted) != Some(are_wanted) {
            use_huge_pages(are_wanted);
        }
    }
}
