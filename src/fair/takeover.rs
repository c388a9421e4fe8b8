//! Recognizes a *takeover*: the time after the loss of a member, in which many sessions have work at once.
//!
//! Short turns protect consensus from floods, but make each step dearer. A throttled member that takes sessions over in
//! short turns falls behind, until its own clients give up too.

use super::units::{Moment, Nanos};

/// So many displaced sessions within the window begin a takeover. Moves for balance are slower on a small member.
const CROWD: u32 = 24;
const WINDOW: Nanos = Nanos::from_secs(1);
/// After this time the sessions have attached, or have lost their locks at the default TTL.
const DURATION: Nanos = Nanos::from_secs(10);
/// The least time between two takeovers. Otherwise a client that keeps attaching could keep the turns long.
const PAUSE: Nanos = Nanos::from_secs(10);

#[derive(Default)]
pub(super) struct Takeover {
    began_at: Option<Moment>,
    window_ends_at: Moment,
    sessions_in_window: u32,
}

impl Takeover {
    pub fn is_running(&self, now: Moment) -> bool {
        self.began_at.is_some_and(|at| now < at + DURATION)
    }

    /// Counts a displaced session, and returns whether a takeover begins with it.
    pub fn begins_with_session(&mut self, now: Moment) -> bool {
        if self.began_at.is_some_and(|at| now < at + DURATION + PAUSE) {
            return false;
        }
        if now >= self.window_ends_at {
            self.window_ends_at = now + WINDOW;
            self.sessions_in_window = 0;
        }
        self.sessions_in_window += 1;
        self.began_at = (self.sessions_in_window >= CROWD).then_some(now);
        self.began_at.is_some()
    }
}
