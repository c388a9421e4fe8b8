//! When a session returns to its client's preferred address. Failovers alone would gather a fleet on one member.
//!
//! ```text
//! attached elsewhere -> a random pause -> a quick renewal -> one attempt -> accepted -> Attach
//! ```
//!
//! A return follows a renewal and ends before the next is due, so it leaves a stream only while the validity is longest.

use std::time::Duration;

use super::Machine;
use super::search::MOVE_TIME;

/// The pause before a return is a backoff between these two, plus a random part of [`JITTER`]. So a fleet is spread
/// within a minute, even after the third crash of one member.
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
const JITTER: Duration = Duration::from_secs(30);
/// A stream that lasts so long at the preferred address resets the backoff.
const SETTLED_AFTER: Duration = Duration::from_secs(60);
/// Holds must outlast a return by this time, in which the client can still attach elsewhere.
const MARGIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Preference {
    /// Whether the latest renewal was at another address than the preferred one.
    is_away: bool,
    /// The returns that were slow or accepted since the backoff was reset.
    returns: u32,
    /// The next return is due one backoff after this.
    backoff_from: Duration,
}

impl Preference {
    /// Whether a new search tries the preferred address first.
    pub fn begins_search(&self) -> bool {
        self.is_away && self.returns == 0
    }

    /// A refusal adds no backoff. It costs a member that is down nothing, and that needs its share when it is back.
    pub fn note_refusal(&mut self) {
        self.returns = self.returns.saturating_sub(1);
    }

    fn return_at(&self) -> Duration {
        let backoff = MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(self.returns));
        self.backoff_from + backoff.min(MAX_BACKOFF)
    }
}

impl Machine {
    /// Tells the machine, before the answer to a renewal, whether the client prefers another address than its stream's.
    pub(crate) fn set_away(&mut self, is_away: bool) {
        self.preference.is_away = is_away;
    }

    pub(super) fn postpone_return(&mut self) {
        self.preference.backoff_from = self.now + self.random_part(JITTER);
    }

    /// Follows a renewal that was sent at `sent_at` on a stream of this `age`. Returns the end of a return that is due.
    pub(super) fn consider_return(&mut self, sent_at: Duration, age: Duration) -> Option<Duration> {
        if !self.preference.is_away {
            if age >= SETTLED_AFTER {
                self.preference.returns = 0;
            }
            self.postpone_return();
            return None;
        }
        let limit = self.renewal_interval().min(MOVE_TIME);
        let until = sent_at + limit;
        // A slow cluster has no time to spare for handshakes.
        let is_slow = self.now - sent_at > limit / 5;
        let is_short = self.stop_at().is_some_and(|at| at < until + MARGIN);
        if self.now < self.preference.return_at() || is_slow || is_short || self.need().is_some() {
            return None;
        }
        self.preference.returns = self.preference.returns.saturating_add(1);
        self.postpone_return();
        Some(until)
    }
}
