//! How many sessions this member can take, and their default TTL.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::node::Node;
use holdfast_state::metrics::Counter;

/// The maximum number of concurrent Session, Hold and Watch streams of locks on one member.
pub const MAX_STREAMS: usize = holdfast_replication::budget::MAX_LOCK_STREAMS;
/// The TTL of a session unless its client or the member's settings choose another.
pub const DEFAULT_SESSION_TTL_SECONDS: i64 = 10;

impl Node {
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
