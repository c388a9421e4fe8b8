//! Lets the routine work of many clients happen together, at *ticks*.
//!
//! A commit or a message between members costs many times as much as one more renewal in it. So when requests keep
//! arriving, they wait for a common tick:
//!
//! ```text
//! arrive     x       x x x x xx x x  xx x xx x            x
//! proceed    x       x x x      X       X       X         x
//!            lone    a burst    one tick an interval      lone
//! ```
//!
//! Invariants: no request waits longer than the interval, and none waits if no other has proceeded within the interval.

use std::time::Duration;

use tokio::time::Instant;

use holdfast_fairness::token_bucket::TokenBucket;

/// A stream that renews more often than this has a very short TTL, or sends the next renewal when it has an answer. Any
/// other client allows at least half of this time for an answer.
const ROUTINE_PERIOD: Duration = Duration::from_secs(1);

pub struct Pace {
    interval: Duration,
    /// How many requests in a row may proceed at once, beyond one in each interval.
    burst: u32,
    /// Each request or tick takes one interval from it.
    bucket: TokenBucket,
    created_at: Instant,
    tick: Instant,
    /// Whether exactly one request waits, or has waited, for that tick.
    is_alone: bool,
}

impl Pace {
    pub fn new(interval: Duration, burst: u32, now: Instant) -> Pace {
        let bucket = TokenBucket::default();
        Pace { interval, burst, bucket, created_at: now, tick: now, is_alone: false }
    }

    /// The tick for which a request that arrives `now` waits. `None` if it proceeds at once.
    pub fn admit(&mut self, now: Instant) -> Option<Instant> {
        let was_alone = std::mem::take(&mut self.is_alone);
        if now < self.tick {
            return Some(self.tick);
        }
        let age = now - self.created_at;
        if was_alone {
            // Waiting has saved nothing, as when one caller serves many streams in turn.
            self.bucket.fill_by(age);
        }
        self.tick = now + self.bucket.debt(self.burst * self.interval, age);
        self.bucket.take(self.interval, age);
        self.is_alone = self.tick > now;
        self.is_alone.then_some(self.tick)
    }
}

/// Decides which renewals of one stream are routine, and so may wait. By default the first one is routine.
#[derive(Default)]
pub struct Cadence {
    previous: Option<Instant>,
}

impl Cadence {
    /// For a stream that begins `now`, and whose client may need its first renewal to start work.
    pub fn since(now: Instant) -> Cadence {
        Cadence { previous: Some(now) }
    }

    /// Records a renewal. Returns whether it is routine.
    pub fn on_renewal(&mut self, now: Instant) -> bool {
        self.previous.replace(now).is_none_or(|previous| now - previous >= ROUTINE_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use holdfast_base::clock::{Entropy, SeededEntropy};

    const INTERVAL: Duration = Duration::from_millis(125);
    const BURST: u32 = 8;

    #[test]
    fn many_requests_share_few_ticks_and_a_lone_one_never_waits() {
        for (rate, max_rate) in [(1, 2), (10, 11), (30, 25), (300, 9), (5_000, 9)] {
            let (entropy, mut now) = (SeededEntropy::new(rate), Instant::now());
            let mut pace = Pace::new(INTERVAL, BURST, now);
            let mut times = BTreeSet::new();
            for _ in 0..30 * rate {
                now += Duration::from_micros(entropy.random_u64() % (2_000_000 / rate));
                let is_lone = times.last().is_none_or(|last| *last + INTERVAL <= now);
                let time = pace.admit(now).unwrap_or(now);
                let max_wait = if is_lone { Duration::ZERO } else { INTERVAL };
                assert!(time - now <= max_wait, "at {rate} a second");
                times.insert(time);
            }
            assert!(times.len() <= 30 * max_rate, "{} at {rate} a second", times.len());
        }
    }

    #[test]
    fn a_caller_that_serves_many_streams_in_turn_rarely_waits() {
        let mut now = Instant::now();
        let mut pace = Pace::new(INTERVAL, BURST, now);
        let ticks = (0..100).filter_map(|_| pace.admit(now).inspect(|tick| now = *tick));
        assert_eq!(ticks.count(), 10);
    }

    #[test]
    fn renewals_in_a_closed_loop_are_not_routine() {
        let began = Instant::now();
        let mut cadence = Cadence::since(began);
        let times = [1, 600, 1_200, 4_500, 4_501].map(|ms| began + Duration::from_millis(ms));
        assert_eq!(times.map(|now| cadence.on_renewal(now)), [false, false, false, true, false]);
    }
}
