//! Keeps the cluster's data and the clients within the memory of this member.
//!
//! All data is in memory. If a member reached its limit, the kernel would kill it, and again after each restart.
//!
//! - [`decide`] makes every decision, from one sample of the member. [`Memory`] keeps that sample.
//! - [`check`] carries the decisions out while entries are applied, and [`no_space`] raises and clears alarm NOSPACE.
//! - [`space`] refuses commands for which the cluster has no space.
//! - [`huge_pages`] trades memory for speed.

mod check;
#[cfg(test)]
mod freeing_tests;
pub(super) mod huge_pages;
mod no_space;
#[cfg(test)]
mod policy_tests;
pub(super) mod space;

use std::sync::{Arc, Mutex};

use crate::compaction::Compactor;
use crate::membership::contacts::Contacts;
use holdfast_base::memory::policy::{BASE_BYTES, Capacity, Decision, Sample, decide};
use holdfast_base::memory::store_size::{NEARLY_FULL_PERCENT, StoreSize, percent};
use holdfast_base::metrics::{anonymous_memory_bytes, return_unused_memory};
use holdfast_base::sync::locked;
use holdfast_fairness::budget::Budget;
use holdfast_forwarding::proposals::Router;
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::replica::{Limits, Replica};
use holdfast_state_machine::Machine;

/// The latest sample of this member, from which anyone can get a decision without waiting for the applier.
#[derive(Default)]
pub struct Memory {
    capacity: Capacity,
    /// `None`: as the cluster does by default.
    compact_when_full: Option<bool>,
    /// The members of a simulation share one process, so their memory is calculated.
    is_simulated: bool,
    /// Without the memory of the process, which each decision measures.
    sample: Mutex<Sample>,
    /// The latest [`Decision::expected_store_bytes`].
    expected_store_bytes: Mutex<Option<u64>>,
}

impl Memory {
    pub fn new(limits: &Limits, compact_when_full: Option<bool>, is_simulated: bool) -> Memory {
        let store_bytes = [limits.quota_bytes, limits.memory_bytes].into_iter().flatten().min();
        let capacity = Capacity::new(limits.total_bytes, limits.process_bytes, store_bytes);
        Memory { capacity, compact_when_full, is_simulated, ..Memory::default() }
    }

    /// The size that the store may reach on this member.
    pub fn store_limit_bytes(&self) -> Option<u64> {
        self.capacity.store_bytes
    }

    /// The size at which the store is expected to be full, by that limit or by the memory of the process. Warnings use it.
    pub fn expected_limit_bytes(&self) -> Option<u64> {
        let limit_bytes = self.store_limit_bytes()?;
        Some(locked(&self.expected_store_bytes).map_or(limit_bytes, |it| it.min(limit_bytes)))
    }

    /// Measures the process for [`Memory::expected_limit_bytes`]. Memory that is merely not returned yet causes no warning.
    pub fn update_expected_limit(&self) {
        let needed_bytes = locked(&self.sample).store.needed_bytes();
        let warns =
            |it: &Decision| needed_bytes >= percent(it.expected_store_bytes, NEARLY_FULL_PERCENT);
        *locked(&self.expected_store_bytes) = Some(self.decide_unless(warns).expected_store_bytes);
    }

    pub fn store_size(&self, machine: &Machine) -> StoreSize {
        StoreSize {
            used_bytes: machine.used_bytes(),
            live_bytes: machine.live_bytes(),
            compacts: self.compact_when_full.unwrap_or_else(|| machine.compacts_by_default()),
        }
    }

    /// Updates the sample, after an entry or a removal of compacted records.
    pub fn record(&self, machine: &Machine) {
        let mut sample = locked(&self.sample);
        sample.store = self.store_size(machine);
        sample.garbage_bytes = machine.pending_removal_bytes();
        sample.is_pinned = machine.is_history_pinned();
        sample.deletion_bytes = machine.deletion_bytes();
        sample.cluster_sessions = machine.session_count() as u64;
    }

    /// The decision for this moment. It takes a system call.
    pub fn decide(&self) -> Decision {
        decide(&self.measure(), self.capacity)
    }

    /// As [`Memory::decide`], but a decision that `costs` something is made again after the allocator has returned the
    /// memory that it does not use.
    pub fn decide_unless(&self, costs: impl FnOnce(&Decision) -> bool) -> Decision {
        let decision = self.decide();
        if !costs(&decision) {
            return decision;
        }
        return_unused_memory();
        self.decide()
    }

    /// Whether a client's delete may take `bytes`.
    pub fn admits_deletion(&self, bytes: u64) -> bool {
        let is_refused = |decision: &Decision| bytes > decision.deletion_bytes;
        !is_refused(&self.decide_unless(is_refused))
    }

    /// The bound on the memory of clients. [`check`] keeps its limits up to date.
    pub fn new_client_budget(self: &Arc<Self>) -> Arc<Budget> {
        let memory = self.clone();
        let has_room = move |bytes| memory.admits_message(bytes);
        Budget::new(saturating_usize(self.decide().client_bytes), Box::new(has_room))
    }

    fn admits_message(&self, bytes: usize) -> bool {
        let decision = self.decide_unless(|it| bytes as u64 >= it.ample_bytes);
        // `ulimit -d` also counts the address space that the allocator does not use. This touches no page.
        let mut probe = Vec::<u8>::new();
        (bytes as u64) < decision.message_bytes
            && std::hint::black_box(&mut probe).try_reserve_exact(bytes).is_ok()
    }

    fn measure(&self) -> Sample {
        let sample = *locked(&self.sample);
        let process_bytes = if self.is_simulated {
            let store_bytes = sample.store.used_bytes + sample.garbage_bytes;
            BASE_BYTES + store_bytes + sample.client_bytes + sample.pooled_bytes
        } else {
            anonymous_memory_bytes().unwrap_or(0)
        };
        Sample { process_bytes, ..sample }
    }
}

fn saturating_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX / 8)
}

/// Carries out the decisions of the policy, and refuses commands for which there is no space.
pub struct MemoryGuard {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) router: Arc<Router>,
    pub(crate) compactor: Arc<Compactor>,
    pub(crate) contacts: Arc<Contacts>,
    pub(crate) client_budget: Arc<Budget>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) pressure: tokio::sync::Mutex<no_space::Pressure>,
}
