//! A token bucket, which limits a rate and allows a burst.
//!
//! It is stored as the moment at which it is full again, as in the generic cell rate algorithm. Taking tokens moves that
//! moment ahead, so no timer has to refill it. An amount of tokens is the time in which they refill, and `now` is the time
//! since any fixed moment.

use std::time::Duration;

/// By default it is full.
#[derive(Debug, Clone, Copy, Default)]
pub struct TokenBucket {
    full_at: Duration,
}

impl TokenBucket {
    /// Never refuses, because a cost may be known only afterwards. What the bucket lacks becomes its debt.
    pub fn take(&mut self, tokens: Duration, now: Duration) {
        self.full_at = self.full_at.max(now) + tokens;
    }

    /// How long a bucket of this `capacity` is still overdrawn.
    pub fn debt(&self, capacity: Duration, now: Duration) -> Duration {
        self.full_at.saturating_sub(now + capacity)
    }

    /// Forgives as much as is needed for the bucket to be full at `deadline`.
    pub fn fill_by(&mut self, deadline: Duration) {
        self.full_at = self.full_at.min(deadline);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const CAPACITY: Duration = Duration::from_secs(3);

    #[test]
    fn a_long_pause_saves_no_more_than_the_capacity() {
        let mut bucket = TokenBucket::default();
        let now = 100 * SECOND;
        bucket.take(CAPACITY, now);
        assert_eq!(bucket.debt(CAPACITY, now), Duration::ZERO);
        bucket.take(2 * SECOND, now);
        assert_eq!(bucket.debt(CAPACITY, now), 2 * SECOND);
        assert_eq!(bucket.debt(CAPACITY, now + SECOND), SECOND);
    }

    #[test]
    fn a_deadline_only_lowers_the_debt() {
        let mut bucket = TokenBucket::default();
        let now = Duration::ZERO;
        bucket.take(10 * SECOND, now);
        bucket.fill_by(20 * SECOND);
        assert_eq!(bucket.debt(CAPACITY, now), 7 * SECOND);
        bucket.fill_by(4 * SECOND);
        assert_eq!(bucket.debt(CAPACITY, now), SECOND);
    }
}
