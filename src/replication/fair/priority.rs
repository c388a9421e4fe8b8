//! Token buckets that limit the priority of tasks that keep locks. Without them, a flood of renewals would have it too.
//!
//! A bucket is stored as the moment at which it is full again, as in the generic cell rate algorithm. Taking tokens moves
//! that moment ahead, so no timer has to refill it.

use super::units::{Atomic, Moment, Nanos};

/// A task has priority for one part in this many of the time, or 5 ms a second. Renewals take far less.
const REFILL_PER_COST: u64 = 200;
/// An empty bucket fills in this time. That allows a burst of 5 ms, so one slow step does not end the priority.
const FILL_TIME: Nanos = Nanos::from_secs(1);
/// What starting a task takes from its flow's bucket. Otherwise a client could get a full bucket with each new call.
const REFILL_PER_START: Nanos = Nanos::from_millis(10);
/// Bounds a flow's debt, so that its priority returns this soon after a flood of calls.
const MAX_START_DEBT: Nanos = FILL_TIME;

/// The processor time that one task may use with priority.
#[derive(Default)]
pub(super) struct TokenBucket {
    full_at: Moment,
}

impl TokenBucket {
    pub fn has_tokens(&self, now: Moment) -> bool {
        self.full_at <= now + FILL_TIME
    }

    /// May leave a debt, because the cost of a step is known only afterwards.
    pub fn take(&mut self, cost: Nanos, now: Moment) {
        self.full_at = self.full_at.max(now) + cost * REFILL_PER_COST;
    }
}

/// The tasks that one flow may start with priority.
#[derive(Default)]
pub(super) struct StartBucket {
    full_at: Atomic<Moment>,
}

impl StartBucket {
    /// Returns the bucket of a new task, which is only as full as this one.
    pub fn start_task(&self, now: Moment) -> TokenBucket {
        let latest = now + FILL_TIME + MAX_START_DEBT;
        let full_at = (self.full_at.get().max(now) + REFILL_PER_START).min(latest);
        self.full_at.set(full_at);
        TokenBucket { full_at }
    }
}
