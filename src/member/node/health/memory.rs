//! Keeps the cluster's data within the memory of this member.
//!
//! All data is in memory. If a member reached its memory limit, the kernel would kill it, and again after
//! each restart. So the member raises the alarm NOSPACE before that, and no member accepts more data.
//!
//! The size of keys, history and leases is tracked exactly, and used to admit or reject local writes
//! (`proposals/space.rs`). But depending on the sizes of the values, data takes up to twice as much memory.
//! So the real memory usage of the process is monitored as well. What clients occupy does not count for the alarm.
//!
//! Clients have a budget of their own (`budget/`). It always has most of the memory that the data may not use, and
//! more while the store is small:
//!
//! ```text
//! |-- base --|-- twice the data --|------ unused: a third is for clients ------|-- spare --|
//!                                                               process limit -^  two thirds are for clients
//! ```
//!
//! [`sessions`](super::sessions) have a pool beside that budget. What they take of it is not unused, and counts for the alarm.
//!
//! Deleting keys takes memory too, and the expiry of a lease cannot be refused. So the process limit is lowered until one
//! entry can delete all keys. A store that was filled without that reserve may be too large, and a client's delete is then refused.
//!
//! Huge pages are enabled only while the member is busy and uses more than [`HUGE_PAGES_MIN_BYTES`]. In a small
//! or idle member, their overhead would dominate memory usage.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::node::compaction::when_full::StoreSize;
use crate::node::{Failure, Limits, Node};
use holdfast_replication::budget::Budget;
use holdfast_state::clock::time_to_aligned_tick;
use holdfast_state::machine::Command;
use holdfast_state::metrics::{anonymous_memory_bytes, return_unused_memory, use_huge_pages};

/// Memory reserved for everything except keys, history and leases: a tenth of the limit, but at least this,
/// and at most half of the limit.
const MIN_RESERVE_BYTES: u64 = 128 << 20;

/// Memory that the process should not use: a tenth of the limit, but at least this, and at most half of the
/// limit. It is for data that arrives before writes are refused.
const MIN_SPARE_BYTES: u64 = 96 << 20;

/// What a member needs without data and clients.
pub(super) const BASE_BYTES: u64 = 64 << 20;
/// The client budget if the memory of the machine is unknown: more than any machine has.
const UNLIMITED_BYTES: usize = usize::MAX / 4;
/// For this many checks, memory that clients have freed may still be resident.
const PEAK_CHECKS: usize = 15;

/// A full process gives up this fraction of its limit in history at a time, beyond the growth of the store. The steps
/// are small, because the engine loads the pages from which it removes records.
const HISTORY_STEP_DIVISOR: u64 = 32;

/// While the engine writes a page, it has up to three copies of its 32 values. For large values that exceeds the
/// spare memory, so writes must stop earlier.
const ENGINE_VALUES: u64 = 96;
/// A flood of writes takes this many values: the page that the engine writes, the one from which it removes history, and
/// as much again for the writes that arrive while a compaction waits.
const FLOOD_VALUES: u64 = 3 * ENGINE_VALUES;
/// But it takes no more than is written in this many checks, so single large writes cost no history.
const FLOOD_CHECKS: u64 = 64;

/// No delete needs more memory than this multiple of the store's size.
const MAX_DELETION_MULTIPLE: u64 = 4;

/// A delete that needs less than this is never refused, because small deletes are the cure for a full member.
const SMALL_DELETION_BYTES: u64 = 4 << 20;

/// The time between two checks. Members write far less than the spare memory in this time.
const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while no entry is applied: only reads allocate memory then.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A process that uses less than this does not use huge pages. The caches of a busy member without data take half of it.
const HUGE_PAGES_MIN_BYTES: u64 = 128 << 20;
/// Neither does a member with a lower limit than this. They waste more than 10 MiB, which it needs for a large delete.
const HUGE_PAGES_MIN_LIMIT_BYTES: u64 = 512 << 20;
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

/// How far the process limit is lowered for a delete that needs `deletion_bytes`. It may also use the third of the spare
/// memory that is not for clients.
fn deletion_reserve_bytes(limit_bytes: u64, deletion_bytes: u64) -> u64 {
    deletion_bytes.saturating_sub((limit_bytes - process_memory_limit(limit_bytes)) / 3)
}

/// How far a process with `limit_bytes` of memory may exceed its process limit without the alarm. `transient_bytes` belong
/// to clients and history, and `pending_bytes` to compacted records that are being removed. Writes can outpace that removal,
/// so those count only within half of the spare memory.
fn tolerated_excess_bytes(limit_bytes: u64, transient_bytes: u64, pending_bytes: u64) -> u64 {
    let spare_bytes = limit_bytes - process_memory_limit(limit_bytes);
    (transient_bytes + pending_bytes).min(spare_bytes / 2).max(transient_bytes)
}

/// The client budget of a process with `limit_bytes` of memory, a store of `store_bytes`, and sessions that take
/// `pooled_bytes`. Only a third of the unused memory is added, because the allocator needs more than it hands out,
/// and the store may grow.
pub(super) fn client_budget_bytes(limit_bytes: u64, store_bytes: u64, pooled_bytes: u64) -> usize {
    let process_bytes = process_memory_limit(limit_bytes);
    let unused_bytes = process_bytes.saturating_sub(BASE_BYTES + 2 * store_bytes + pooled_bytes);
    let bytes = (limit_bytes - process_bytes) / 3 * 2 + unused_bytes / 3;
    usize::try_from(bytes).unwrap_or(UNLIMITED_BYTES)
}

/// The size to compact to, if history takes the memory that a flood of large writes needs. `entries` have added
/// `added_bytes` since the last check. The usage of the process changes too fast under such a flood to show this in time.
fn size_for_flood(
    size: impl FnOnce() -> StoreSize,
    added_bytes: u64,
    entries: u64,
    process_bytes: u64,
) -> Option<u64> {
    let flood_bytes = (added_bytes / entries.max(1) * FLOOD_VALUES).min(added_bytes * FLOOD_CHECKS);
    let step_bytes = process_bytes / HISTORY_STEP_DIVISOR;
    // Reading the size waits for the applier.
    let size = (flood_bytes > step_bytes).then(size)?;
    let room_bytes = process_bytes.saturating_sub(BASE_BYTES + flood_bytes + step_bytes);
    // The newest history stays for watchers.
    let target_bytes = room_bytes.max(size.needed_bytes() + step_bytes);
    (size.used_bytes > target_bytes + step_bytes).then_some(target_bytes)
}

/// Whether the process can allocate `bytes` and still keep a third of its spare memory.
fn has_room(bytes: u64, limit_bytes: u64) -> bool {
    let process_bytes = process_memory_limit(limit_bytes);
    let fits = |max: u64| anonymous_memory_bytes().is_none_or(|it| it.saturating_add(bytes) <= max);
    // Unused memory is returned early, because a burst of large writes needs a quarter of the limit at once.
    let has_memory = fits(process_bytes / 4 * 3) || {
        return_unused_memory();
        fits(limit_bytes - (limit_bytes - process_bytes) / 3)
    };
    // `ulimit -d` also counts the address space that the allocator does not use. This touches no page.
    let mut probe = Vec::<u8>::new();
    has_memory && std::hint::black_box(&mut probe).try_reserve_exact(bytes as usize).is_ok()
}

pub(in crate::node) fn new_client_budget(limits: &Limits, store_bytes: u64) -> Arc<Budget> {
    let Some(limit_bytes) = limits.total_bytes else { return Budget::fixed(UNLIMITED_BYTES) };
    let has_room = move |bytes| has_room(bytes as u64, limit_bytes);
    Budget::new(client_budget_bytes(limit_bytes, store_bytes, 0), Box::new(has_room))
}

/// Whether a snapshot of `data_bytes` fits in memory alongside the current state. Always true without a limit.
pub fn second_state_fits(data_bytes: u64, max_process_bytes: Option<u64>) -> bool {
    let Some(max_process_bytes) = max_process_bytes else { return true };
    let needed_bytes = data_bytes.saturating_mul(SNAPSHOT_MEMORY_PERCENT) / 100;
    let fits = |used_bytes: u64| used_bytes.saturating_add(needed_bytes) <= max_process_bytes;
    anonymous_memory_bytes().is_none_or(fits)
}

/// Prepares for loading a state that takes `bytes` on the disk, in a member with `limit_bytes` of memory.
pub fn prepare_for_load(bytes: u64, limit_bytes: Option<u64>) {
    if bytes >= HUGE_PAGES_MIN_BYTES / 4 && affords_huge_pages(limit_bytes) {
        use_huge_pages(true);
    }
}

fn affords_huge_pages(limit_bytes: Option<u64>) -> bool {
    limit_bytes.is_none_or(|bytes| bytes >= HUGE_PAGES_MIN_LIMIT_BYTES)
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
    /// The bound on the memory that clients occupy.
    pub fn client_budget(&self) -> &Arc<Budget> {
        &self.client_budget
    }

    /// The memory usage of the process without what counts against the client budget.
    pub(in crate::node) fn own_memory_bytes(&self) -> Option<u64> {
        Some(anonymous_memory_bytes()?.saturating_sub(self.client_budget.used_bytes() as u64))
    }

    /// The memory usage above which the cluster refuses more data. Waits for the applier.
    pub(in crate::node) fn process_limit_bytes(&self) -> Option<u64> {
        let deletion_bytes = self.machine().deletion_bytes();
        self.process_limit_beside(deletion_bytes)
    }

    fn process_limit_beside(&self, deletion_bytes: u64) -> Option<u64> {
        let reserve_bytes =
            self.limits.total_bytes.map_or(0, |it| deletion_reserve_bytes(it, deletion_bytes));
        Some(self.limits.process_bytes?.saturating_sub(reserve_bytes))
    }

    /// By how much [`Node::process_limit_bytes`] is lowered. If a process of `used_bytes` is certainly below that limit, this
    /// returns zero without waiting for the applier.
    fn reserved_bytes(&self, used_bytes: Option<u64>) -> u64 {
        let lowest_bytes = self.process_limit_beside(MAX_DELETION_MULTIPLE * self.used_bytes());
        let process_bytes = self.limits.process_bytes.filter(|_| used_bytes > lowest_bytes);
        process_bytes.map_or(0, |bytes| bytes - self.process_limit_bytes().unwrap_or(bytes))
    }

    /// Refuses a delete or a revoke that this member would not survive. Expiries and the commands of sessions always pass.
    pub(in crate::node) fn check_deletion_memory(&self, command: &Command) -> Result<(), Failure> {
        let Some(limit_bytes) = self.limits.total_bytes else { return Ok(()) };
        if matches!(command, Command::LeaseExpire { .. } | Command::Session(_)) {
            return Ok(());
        }
        let deletes = command.bulk_deletes();
        if deletes.is_empty() {
            return Ok(());
        }
        let needed_bytes = self.machine().deletion_bytes_of(&deletes);
        let is_fatal = needed_bytes > SMALL_DELETION_BYTES
            && is_full(anonymous_memory_bytes(), limit_bytes.saturating_sub(needed_bytes));
        if is_fatal { Err(Failure::DeleteTooLarge) } else { Ok(()) }
    }

    /// Adapts the client budget to the store, and to the `used_bytes` of the process. Returns how much of these
    /// may be due to clients. `peaks` is kept between calls.
    fn adapt_client_budget(&self, used_bytes: Option<u64>, peaks: &mut VecDeque<usize>) -> u64 {
        let budget = &self.client_budget;
        let Some(limit_bytes) = self.limits.total_bytes else { return 0 };
        let pooled_bytes = budget.pooled_bytes() as u64;
        budget.set_limit_bytes(client_budget_bytes(limit_bytes, self.used_bytes(), pooled_bytes));
        if used_bytes > Some(process_memory_limit(limit_bytes)) && !has_room(0, limit_bytes) {
            budget.shed();
        }
        peaks.truncate(PEAK_CHECKS - 1);
        peaks.push_front(budget.take_peak_bytes());
        let recent_bytes = peaks.iter().max().map_or(0, |peak| budget.limit_bytes().min(*peak));
        recent_bytes.max(peaks[0]) as u64
    }

    /// Raises NOSPACE when writes proposed by other members fill this member's memory. Local writes are checked
    /// before they are proposed (`proposals/space.rs`).
    pub(in crate::node) async fn run_memory_check(self: Arc<Self>) {
        let Some(memory_bytes) = self.limits.memory_bytes else { return };
        let process_bytes = self.limits.process_bytes.unwrap_or(u64::MAX);
        let (mut checked_index, mut stable_checks, mut has_huge_pages) = (0, 0, None);
        let (mut peaks, mut checked_store_bytes) = (VecDeque::new(), self.used_bytes());
        let (mut checked_revision, mut checked_sum) = (0, self.shared.space.added_bytes());
        loop {
            let index = self.next_applied(checked_index).await;
            // Under load, one entry has hundreds of commands.
            let revision = self.view().revision();
            let entries = index.abs_diff(checked_index).max(revision.abs_diff(checked_revision));
            (checked_index, checked_revision) = (index, revision);
            let sum = self.shared.space.added_bytes();
            let added_bytes = sum.saturating_sub(std::mem::replace(&mut checked_sum, sum));
            stable_checks = if entries <= FEW_ENTRIES { stable_checks + 1 } else { 0 };
            let used_bytes = anonymous_memory_bytes();
            let is_busy = stable_checks < CHECKS_UNTIL_IDLE;
            let wanted = is_busy
                && affords_huge_pages(self.limits.total_bytes)
                && used_bytes.is_some_and(|bytes| bytes > HUGE_PAGES_MIN_BYTES);
            if has_huge_pages.replace(wanted) != Some(wanted) {
                use_huge_pages(wanted);
            }
            let client_bytes = self.adapt_client_budget(used_bytes, &mut peaks);
            if self.leader().is_some() && !self.shared.space.is_alarmed() {
                // The alarm only stops growth, so without growth it would be no cure.
                let store_bytes = self.used_bytes();
                let checked_bytes = std::mem::replace(&mut checked_store_bytes, store_bytes);
                let growth_bytes = store_bytes.saturating_sub(checked_bytes);
                let engine_bytes = growth_bytes / entries.max(1) * ENGINE_VALUES;
                let reserved_bytes =
                    if growth_bytes > 0 { self.reserved_bytes(used_bytes) } else { 0 };
                let full_bytes = process_bytes - reserved_bytes;
                let early_bytes =
                    full_bytes.min(process_bytes - engine_bytes.min(process_bytes / 4));
                if growth_bytes > 0 && is_full(used_bytes, early_bytes) {
                    // The usage may include the engine's copies already, so the store must confirm the danger.
                    let peak_bytes = BASE_BYTES + store_bytes + 2 * engine_bytes;
                    let safe_bytes =
                        process_bytes.midpoint(self.limits.total_bytes.unwrap_or(u64::MAX));
                    let limit_bytes =
                        if peak_bytes > safe_bytes { early_bytes } else { full_bytes };
                    self.relieve_memory(limit_bytes, growth_bytes, client_bytes).await;
                } else if self.used_bytes() > memory_bytes {
                    // Fails if it has raised the alarm. After other failures, the next check repeats it.
                    _ = self.with_timeout(self.make_room(0, memory_bytes)).await;
                }
                if let Some(bytes) =
                    size_for_flood(|| self.store_size(), added_bytes, entries, process_bytes)
                {
                    // After a failure, the next check repeats it.
                    _ = self.with_timeout(self.compact_to(bytes, "memory")).await;
                }
            }
            if entries > 0 {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }

    /// Acts on a process that is nearly full, and whose store has grown by `growth_bytes`. Gives up some history if
    /// that is worth it. Raises the alarm above `limit_bytes`, unless history and `client_bytes` explain the excess.
    async fn relieve_memory(&self, limit_bytes: u64, growth_bytes: u64, client_bytes: u64) {
        let size = self.store_size();
        let history_bytes = size.used_bytes - size.needed_bytes();
        let pending_bytes = self.machine().pending_removal_bytes();
        let total_bytes = self.limits.total_bytes.unwrap_or(0);
        let excess_bytes =
            tolerated_excess_bytes(total_bytes, client_bytes + history_bytes, pending_bytes);
        let step_bytes = limit_bytes / HISTORY_STEP_DIVISOR;
        if history_bytes > step_bytes {
            let removed_bytes = history_bytes.min(growth_bytes + step_bytes);
            let compacted = self.compact_to(size.used_bytes - removed_bytes, "memory");
            // After a failure, the next check repeats it.
            _ = self.with_timeout(compacted).await;
        }
        if is_full(anonymous_memory_bytes(), limit_bytes + excess_bytes) {
            self.on_memory_full(limit_bytes).await;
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
    fn clients_have_most_of_the_spare_memory_and_more_while_the_store_is_small() {
        for (limit, store, budget) in [
            (512, 0, 181),
            (512, 100, 114),
            (512, 384, 64),
            (8_192, 0, 2_982),
            (8_192, 2_048, 1_617),
        ] {
            assert_eq!(
                client_budget_bytes(limit << 20, store << 20, 0) >> 20,
                budget,
                "{limit}, {store}"
            );
        }
    }

    #[test]
    fn a_delete_is_reserved_for_once_it_exceeds_a_third_of_the_spare_memory() {
        assert_eq!(deletion_reserve_bytes(512 << 20, 32 << 20), 0);
        assert_eq!(deletion_reserve_bytes(512 << 20, 132 << 20), 100 << 20);
    }

    #[test]
    fn records_that_are_being_removed_raise_no_alarm_within_half_of_the_spare_memory() {
        for (transient, pending, excess) in [(5, 0, 5), (5, 20, 25), (5, 400, 48), (60, 400, 60)] {
            assert_eq!(
                tolerated_excess_bytes(384 << 20, transient << 20, pending << 20),
                excess << 20
            );
        }
    }

    #[test]
    fn only_a_flood_of_large_writes_costs_history_early() {
        let target_mib = |live: u64, compacts, added: u64, entries, limit: u64| {
            let size = StoreSize { used_bytes: 200 << 20, live_bytes: live << 20, compacts };
            size_for_flood(|| size, added << 20, entries, limit << 20).map(|bytes| bytes >> 20)
        };
        assert_eq!(target_mib(1, true, 15, 15, 416), Some(51));
        assert_eq!(target_mib(150, true, 15, 15, 416), Some(163), "some history stays");
        assert_eq!(target_mib(190, true, 15, 15, 416), None, "there is too little history");
        assert_eq!(target_mib(1, false, 15, 15, 416), None, "the member must not compact");
        assert_eq!(target_mib(1, true, 1, 1, 416), None, "a single write");
        assert_eq!(target_mib(1, true, 15, 15_000, 416), None, "small writes");
        assert_eq!(target_mib(1, true, 15, 15, 900), None, "enough memory");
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
