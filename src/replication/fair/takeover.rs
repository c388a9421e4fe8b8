//! Recognizes a *takeover*: the time after the loss of a member, in which many sessions have work at once.
//!
//! Short turns protect consensus from floods, but make each step dearer. A throttled member that takes sessions over in
//! short turns falls behind, until its own clients give up too.

use super::units::{Moment, Nanos};

/// So many displaced sessions within the window begin or prolong a takeover.
const CROWD: u32 = 24;
const WINDOW: Nanos = Nanos::from_secs(1);
/// After this time the sessions have attached, or have lost their locks at the default TTL.
const DURATION: Nanos = Nanos::from_secs(10);
/// A second of takeover costs so many seconds of credit, and one returns each second. Otherwise a client that keeps
/// attaching could keep the turns long.
const PRICE: u64 = 2;
/// This lasts for a rolling restart, in which one crowd follows another.
const CREDIT: Nanos = Nanos::from_secs(80);

#[derive(Default)]
pub(super) struct Takeover {
    ends_at: Moment,
    /// From this time, the credit is whole again.
    repaid_at: Moment,
    window_ends_at: Moment,
    sessions_in_window: u32,
}

impl Takeover {
    pub fn is_running(&self, now: Moment) -> bool {
        now < self.ends_at
    }

    /// Counts a displaced session, and returns whether a takeover begins with it.
    pub fn begins_with_session(&mut self, now: Moment) -> bool {
        if now >= self.window_ends_at {
            self.window_ends_at = now + WINDOW;
            self.sessions_in_window = 0;
        }
        self.sessions_in_window += 1;
        let was_running = self.is_running(now);
        if self.sessions_in_window == CROWD {
            self.prolong(now);
        }
        !was_running && self.is_running(now)
    }

    fn prolong(&mut self, now: Moment) {
        let ends_at = now + DURATION;
        let cost = ends_at.since(self.ends_at.max(now)) * PRICE;
        let repaid_at = self.repaid_at.max(now) + cost;
        if repaid_at <= now + CREDIT {
            self.ends_at = ends_at;
            self.repaid_at = repaid_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowds_without_end_get_a_minute_at_once_and_then_half_of_the_time() {
        let mut takeover = Takeover::default();
        let running = Vec::from_iter((10_000..11_100).map(|second| {
            let now = Moment::default() + Nanos::from_secs(second);
            for _ in 0..CROWD {
                takeover.begins_with_session(now);
            }
            takeover.is_running(now)
        }));
        assert_eq!(running[..60], [true; 60]);
        assert_eq!(running[100..].iter().filter(|it| **it).count(), 500);
    }
}
