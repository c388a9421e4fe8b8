//! How many sessions this member can take, and their default TTL.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use holdfast_base::metrics::Counter;
use holdfast_fairness::budget::Budget;
use holdfast_raft::replica::Replica;

/// The maximum number of concurrent Session and Watch streams of locks on one member.
pub const MAX_STREAMS: usize = holdfast_fairness::budget::MAX_LOCK_STREAMS;
/// The TTL of a session unless its client or the member's settings choose another.
pub const DEFAULT_SESSION_TTL_SECONDS: i64 = 30;

/// What this member offers to new sessions.
pub struct SessionIntake {
    replica: Arc<Replica>,
    client_budget: Arc<Budget>,
    welcomes_sessions: AtomicBool,
    default_session_ttl_seconds: AtomicI64,
    /// Counts the sessions that this member has asked to move.
    pub move_requests: Arc<Counter>,
}

impl SessionIntake {
    pub fn new(replica: Arc<Replica>, client_budget: Arc<Budget>) -> SessionIntake {
        SessionIntake {
            replica,
            client_budget,
            welcomes_sessions: Default::default(),
            default_session_ttl_seconds: DEFAULT_SESSION_TTL_SECONDS.into(),
            move_requests: Default::default(),
        }
    }

    /// Records whether clients should come to this member: it is ready, and is not about to stop.
    pub fn set_welcomes_sessions(&self, welcomes: bool) {
        self.welcomes_sessions.store(welcomes, Ordering::Relaxed);
    }

    /// The TTL that this member gives to sessions whose application has chosen none.
    pub fn default_session_ttl_seconds(&self) -> i64 {
        self.default_session_ttl_seconds.load(Ordering::Relaxed)
    }

    /// Call this before the member serves clients or peers.
    pub fn set_default_session_ttl_seconds(&self, seconds: i64) {
        self.default_session_ttl_seconds.store(seconds, Ordering::Relaxed);
    }

    /// How many sessions this member can have, with the present ones. Zero for a learner, and while it starts, stops or
    /// is out of service.
    pub fn session_capacity(&self) -> u64 {
        if !self.welcomes_sessions.load(Ordering::Relaxed)
            || *self.replica.shared.learner.borrow()
            || self.replica.is_out_of_service()
        {
            return 0;
        }
        let room = self.client_budget.room_for_sessions() as u64;
        (self.replica.meters().sessions.get() + room).min(MAX_STREAMS as u64)
    }
}
