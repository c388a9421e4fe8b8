//! Limits the priority of tasks that keep locks. Without that, a flood of renewals would have it too.

use std::time::Duration;

use super::units::{Moment, Nanos};
use crate::token_bucket::TokenBucket;

/// A task has priority for one part in this many of the time, or 5 ms a second. Renewals take far less.
const REFILL_PER_COST: u64 = 200;
/// An empty bucket fills in this time. That allows a burst of 5 ms, so one slow step does not end the priority.
const FILL_TIME: Duration = Duration::from_secs(1);
/// What starting a task takes from its flow's bucket. Otherwise a client could get a full bucket with each new call.
const REFILL_PER_START: Duration = Duration::from_millis(10);
/// Bounds a flow's debt, so that its priority returns this soon after a flood of calls.
const MAX_START_DEBT: Duration = FILL_TIME;

/// The processor time that a task may use with priority. That of a flow is what its next task begins with.
#[derive(Clone, Copy, Default)]
pub(super) struct Priority(TokenBucket);

impl Priority {
    pub fn has_tokens(&self, now: Moment) -> bool {
        self.0.debt(FILL_TIME, now.since_origin()).is_zero()
    }

    /// Charges a task for a step.
    pub fn take(&mut self, cost: Nanos, now: Moment) {
        let tokens = Duration::from_nanos(cost.0 * REFILL_PER_COST);
        self.0.take(tokens, now.since_origin());
    }

    /// Charges a flow for a new task, and returns the priority of that task.
    pub fn start_task(&mut self, now: Moment) -> Priority {
        let now = now.since_origin();
        self.0.take(REFILL_PER_START, now);
        self.0.fill_by(now + FILL_TIME + MAX_START_DEBT);
        *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_steps_or_of_calls_loses_its_priority_for_a_while() {
        let now = Moment(0);
        let later = now + Nanos::from_secs(2);
        let mut flow = Priority::default();
        let mut task = flow.start_task(now);
        task.take(Nanos::from_millis(4), now);
        assert!(task.has_tokens(now), "one slow step is no flood");
        task.take(Nanos::from_millis(4), now);
        assert!(!task.has_tokens(now));
        assert!(task.has_tokens(later));

        let with_priority = (1..10_000).filter(|_| flow.start_task(now).has_tokens(now)).count();
        assert_eq!(with_priority, 99);
        assert!(flow.start_task(later).has_tokens(later));
    }
}
