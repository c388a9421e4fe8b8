//! How many sessions this member can take, and their default TTL.
//!
//! Sessions get the memory that the store leaves (`budget/sessions.rs`). That is estimated from the size of the store,
//! and checked against the real usage of the process:
//!
//! ```text
//! |- base -|- twice the live data -|- history -|- for leading -|------- sessions -------|- margin -|- spare -|
//!                                                                                    process limit -^
//! ```
//!
//! What they take then counts as the member's own memory. So if the store grows beside them, history is compacted or
//! NOSPACE is raised, and no session is closed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::memory::{BASE_BYTES, client_budget_bytes, process_memory_limit};
use crate::node::Node;
use crate::node::compaction::when_full::{PROCESS_FULL_PERCENT, StoreSize, percent};
use holdfast_state::clock::time_to_aligned_tick;
use holdfast_state::metrics::{Counter, anonymous_memory_bytes};

/// The maximum number of concurrent Session, Hold and Watch streams of locks on one member.
pub const MAX_STREAMS: usize = holdfast_replication::budget::MAX_LOCK_STREAMS;
/// The TTL of a session unless its client or the member's settings choose another.
pub const DEFAULT_SESSION_TTL_SECONDS: i64 = 10;
/// What the leader needs for each session of the cluster. Every member keeps it free, because it may be the next leader.
const LEADER_BYTES: u64 = 12 << 10;
/// Sessions fill the process up to this part of its limit. With more, they could keep NOSPACE from being cleared.
const FILLED_PERCENT: u64 = PROCESS_FULL_PERCENT - 3;
const INTERVAL: Duration = Duration::from_secs(1);

/// What decides the size of the pool.
struct Usage {
    limit_bytes: u64,
    store: StoreSize,
    cluster_sessions: u64,
    is_leader: bool,
    /// The real usage of the process, and what the pool covers of that.
    process_bytes: Option<u64>,
    pooled_bytes: u64,
}

impl Usage {
    fn pool_bytes(&self) -> u64 {
        let max_bytes = percent(process_memory_limit(self.limit_bytes), FILLED_PERCENT);
        let leader_bytes = self.cluster_sessions * LEADER_BYTES;
        let store_bytes = self.store.used_bytes + self.store.needed_bytes();
        let estimated_bytes = BASE_BYTES + store_bytes + leader_bytes;
        let unclaimed_bytes = if self.is_leader { 0 } else { leader_bytes };
        let measured_bytes = self.process_bytes.unwrap_or(0) + unclaimed_bytes;
        let other_bytes = estimated_bytes.max(measured_bytes.saturating_sub(self.pooled_bytes));
        max_bytes.saturating_sub(other_bytes)
    }
}

impl Node {
    /// Adapts the pool of sessions to the free memory. Runs as long as the member.
    pub(in crate::node) async fn run_session_pool(self: Arc<Self>) {
        let Some(limit_bytes) = self.limits.total_bytes else { return };
        loop {
            let cluster_sessions = self.machine().session_count() as u64;
            let usage = Usage {
                limit_bytes,
                store: self.store_size(),
                cluster_sessions,
                is_leader: self.role().leading.is_some(),
                process_bytes: anonymous_memory_bytes(),
                pooled_bytes: self.client_budget.pooled_bytes() as u64,
            };
            let pool_bytes = usage.pool_bytes();
            let budget_bytes = client_budget_bytes(limit_bytes, usage.store.used_bytes, pool_bytes);
            self.client_budget.set_session_pool(pool_bytes as usize, budget_bytes);
            tokio::time::sleep(time_to_aligned_tick(self.clock.as_ref(), INTERVAL)).await;
        }
    }

    /// Records whether clients should come to this member: it is ready, and is not about to stop.
    pub fn set_welcomes_sessions(&self, welcomes: bool) {
        self.health.welcomes_sessions.store(welcomes, Ordering::Relaxed);
    }

    /// The TTL that this member gives to sessions whose application has chosen none.
    pub fn default_session_ttl_seconds(&self) -> i64 {
        self.health.default_session_ttl_seconds.load(Ordering::Relaxed)
    }

    /// Call this before the member serves clients or peers.
    pub fn set_default_session_ttl_seconds(&self, seconds: i64) {
        self.health.default_session_ttl_seconds.store(seconds, Ordering::Relaxed);
    }

    /// Counts the sessions that this member has asked to move.
    pub fn session_move_requests(&self) -> &Arc<Counter> {
        &self.health.move_requests
    }

    /// How many sessions this member can have, with the present ones. Zero for a learner, and while it starts or stops.
    pub fn session_capacity(&self) -> u64 {
        if !self.health.welcomes_sessions.load(Ordering::Relaxed) || *self.shared.learner.borrow() {
            return 0;
        }
        let room = self.client_budget.room_for_sessions() as u64;
        (self.meters().sessions.get() + room).min(MAX_STREAMS as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower with 6 GiB in a cluster with 50,000 sessions, whose history has filled the default quota.
    fn usage() -> Usage {
        Usage {
            limit_bytes: 6 << 30,
            store: StoreSize { used_bytes: 1_640 << 20, live_bytes: 50 << 20, compacts: true },
            cluster_sessions: 50_000,
            is_leader: false,
            process_bytes: None,
            pooled_bytes: 0,
        }
    }

    #[test]
    fn two_members_with_the_shipped_memory_take_fifty_thousand_sessions() {
        let budget = holdfast_replication::budget::Budget::fixed(0);
        budget.set_session_pool(usage().pool_bytes() as usize, 0);
        assert!(budget.room_for_sessions() >= 25_000, "{}", budget.room_for_sessions());
    }

    #[test]
    fn sessions_get_no_memory_that_the_process_really_uses_or_needs_for_leading() {
        let pool_mib = |process_mib: u64, is_leader| {
            let process_bytes = Some(process_mib << 20);
            Usage { process_bytes, pooled_bytes: 1_000 << 20, is_leader, ..usage() }.pool_bytes()
                >> 20
        };
        assert_eq!(pool_mib(4_000, true), 1_810);
        assert_eq!(pool_mib(4_000, false), 1_224);
        assert_eq!(pool_mib(6_000, true), 0);
    }
}
