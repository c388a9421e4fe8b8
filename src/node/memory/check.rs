//! Completes the sample of a member that has a memory limit, and carries out the policy's decision, ten times a second.
//!
//! Local writes are checked against the size of the store before they are proposed (`memory/space.rs`). This check also
//! stops the writes of other members, and data that take more memory than their size.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::huge_pages::HugePages;
use super::{MemoryGuard, saturating_usize};
use holdfast_base::memory::policy::{Decision, Room};
use holdfast_base::memory::store_size::StoreSize;
use holdfast_base::sync::locked;
use holdfast_fairness::budget::Budget;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Cost};

/// The time between two checks. Members write far less than the spare memory in this time.
const INTERVAL: Duration = Duration::from_millis(100);
/// The interval while no entry is applied: only reads allocate memory then.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the engine and the allocator may keep the memory of removed records.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// For this many checks, memory that clients have freed may still be resident.
const PEAK_CHECKS: usize = 15;
/// What a command stores is in the state, in its batch, and twice in the engine.
const COPIES: u64 = 4;
/// Up to this size, copied values and rows take no more memory than the writes that may be in flight anyway.
const SMALL_COPY_BYTES: u64 = 2 << 20;

/// How far a member has come.
#[derive(Clone, Copy)]
struct Progress {
    index: u64,
    revision: i64,
    compacted: i64,
    store: StoreSize,
}

impl Progress {
    /// Under load, one entry has hundreds of commands.
    fn writes_since(self, before: Progress) -> u64 {
        self.index.abs_diff(before.index).max(self.revision.abs_diff(before.revision))
    }

    fn growth_since(self, before: Progress) -> u64 {
        self.store.used_bytes.saturating_sub(before.store.used_bytes)
    }

    /// The tombstones of one delete are no large value. They take at most what their keys have taken.
    fn bytes_per_write_since(self, before: Progress) -> u64 {
        let deleted_bytes = before.store.live_bytes.saturating_sub(self.store.live_bytes);
        self.growth_since(before).saturating_sub(deleted_bytes) / self.writes_since(before).max(1)
    }
}

/// The peaks of the client budget in the latest checks, newest first.
#[derive(Default)]
struct Peaks(VecDeque<usize>);

impl Peaks {
    /// How much of the process's memory may be due to clients.
    fn client_bytes(&mut self, budget: &Budget) -> u64 {
        let newest_bytes = budget.take_peak_bytes();
        self.0.truncate(PEAK_CHECKS - 1);
        self.0.push_front(newest_bytes);
        let recent_bytes = self.0.iter().max().map_or(0, |peak| budget.limit_bytes().min(*peak));
        recent_bytes.max(newest_bytes) as u64
    }
}

impl MemoryGuard {
    /// The bound on the memory that clients occupy.
    pub fn client_budget(&self) -> &Arc<Budget> {
        &self.client_budget
    }

    /// Refuses a command that this member would not survive, because it takes far more memory than its request.
    pub(crate) fn check_memory(&self, command: &Command, cost: Cost) -> Result<(), Failure> {
        let bytes = cost.rewritten_bytes + cost.rebuilt_bytes;
        if bytes > SMALL_COPY_BYTES {
            self.check_copies(bytes)?;
        }
        self.check_deletion_memory(command)
    }

    /// Refuses to store `bytes` that the quota does not limit, if the process is short of memory.
    pub(super) fn check_copies(&self, bytes: u64) -> Result<(), Failure> {
        let is_admitted = self.memory.admits_message(saturating_usize(COPIES * bytes));
        if is_admitted { Ok(()) } else { Err(Failure::TooManyRequests) }
    }

    /// Expiries and the commands of sessions always pass.
    fn check_deletion_memory(&self, command: &Command) -> Result<(), Failure> {
        if matches!(command, Command::LeaseExpire { .. } | Command::Session(_)) {
            return Ok(());
        }
        let deletes = command.bulk_deletes();
        if deletes.is_empty() {
            return Ok(());
        }
        let needed_bytes = self.replica.machine().deletion_bytes_of(&deletes);
        let is_admitted = self.memory.admits_deletion(needed_bytes);
        if is_admitted { Ok(()) } else { Err(Failure::DeleteTooLarge) }
    }

    /// Runs as long as the member.
    pub(crate) async fn run_memory_check(self: Arc<Self>) {
        let Some(memory_bytes) = self.replica.limits.memory_bytes else { return };
        let (memory, budget) = (&self.memory, &self.client_budget);
        let (mut peaks, mut huge_pages) = (Peaks::default(), HugePages::default());
        let (mut checked, mut settled_at) = (self.progress(), Duration::ZERO);
        loop {
            let before = std::mem::replace(&mut checked, self.progress());
            let writes = checked.writes_since(before);
            let growth_bytes = checked.growth_since(before);
            let has_compacted = checked.compacted != before.compacted;
            let (client_bytes, is_leader) =
                (peaks.client_bytes(budget), self.replica.role().leading.is_some());
            {
                let mut sample = locked(&memory.sample);
                let now = self.replica.clock.monotonic();
                if sample.garbage_bytes > 0 || has_compacted {
                    settled_at = now + SETTLING_TIME;
                }
                sample.is_settling = now < settled_at;
                sample.client_bytes = client_bytes;
                sample.pooled_bytes = budget.pooled_bytes() as u64;
                sample.is_leader = is_leader;
                sample.write_bytes = checked.bytes_per_write_since(before);
            }
            huge_pages.adapt(
                writes,
                memory.measure().process_bytes,
                self.replica.limits.total_bytes,
            );
            // The alarm only stops growth, so without growth it would be no cure.
            let may_raise = growth_bytes > 0 && !self.replica.shared.space.is_alarmed();
            let raises = |decision: &Decision| may_raise && decision.room == Room::None;
            let decision = memory
                .decide_unless(|it| raises(it) || it.compaction.is_some() || it.message_bytes == 0);
            limit_clients(budget, &decision);
            // After a failure, the next check repeats each of these.
            if self.replica.leader().is_some() {
                if raises(&decision) {
                    self.on_memory_full(decision.full_bytes).await;
                }
                _ = self.replica.with_timeout(self.compactor.compact_as_decided(&decision)).await;
                if self.replica.used_bytes() > memory_bytes
                    && !self.replica.shared.space.is_alarmed()
                {
                    _ = self.replica.with_timeout(self.make_room(0, memory_bytes)).await;
                }
            }
            if writes > 0 {
                tokio::time::sleep(INTERVAL).await;
            }
            self.wait_for_entry_after(checked.index).await;
        }
    }

    fn progress(&self) -> Progress {
        let (index, revision) = (self.replica.applied_index(), self.replica.store.revision());
        Progress {
            index,
            revision,
            compacted: self.replica.store.compacted(),
            store: locked(&self.memory.sample).store,
        }
    }

    /// Waits up to [`IDLE_INTERVAL`] for the applied index to differ from `known`.
    async fn wait_for_entry_after(&self, known: u64) {
        // Subscribe only for this wait, because a subscriber costs a notification per applied entry.
        let mut applied = self.replica.shared.applied.subscribe();
        let timeout = self.replica.time_to_tick(IDLE_INTERVAL);
        _ = tokio::time::timeout(timeout, applied.wait_for(|index| *index != known)).await;
    }

    /// The size that the store may reach on this member: the smaller of its quota and its memory for data.
    pub fn store_limit_bytes(&self) -> Option<u64> {
        self.memory.store_limit_bytes()
    }

    /// As [`MemoryGuard::store_limit_bytes`], or less if the memory of the process is expected to end first.
    pub fn expected_limit_bytes(&self) -> Option<u64> {
        self.memory.expected_limit_bytes()
    }
}

fn limit_clients(budget: &Budget, decision: &Decision) {
    budget.set_limit_bytes(saturating_usize(decision.client_bytes));
    budget.set_session_pool(
        saturating_usize(decision.session_bytes),
        saturating_usize(decision.client_bytes_beside_sessions),
    );
    if decision.message_bytes == 0 {
        budget.shed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(index: u64, live_bytes: u64, used_bytes: u64) -> Progress {
        let store = StoreSize { used_bytes, live_bytes, compacts: true };
        Progress { index, revision: index as i64, compacted: 0, store }
    }

    #[test]
    fn new_and_replaced_values_count_as_writes_but_tombstones_do_not() {
        let before = progress(1, 900, 900);
        assert_eq!(progress(3, 1_700, 1_700).bytes_per_write_since(before), 400);
        assert_eq!(progress(3, 900, 1_700).bytes_per_write_since(before), 400);
        assert_eq!(progress(2, 0, 1_700).bytes_per_write_since(before), 0);
    }
}
