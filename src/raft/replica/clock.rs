//! Cluster time on the leader.
//!
//! Leases are measured in it, so it runs only while clients can renew them: while a quorum acknowledges the leader, and
//! entries are committed. Each sign of that allows the clock to run for one more election timeout.
//!
//! ```text
//! quorum   ##########.......................############
//! clock    --------------->|      stopped       |------->
//!                    |grace|               |grace|
//! ```
//!
//! The limit is set in advance, so it also holds if the process is paused. After a long outage the clock waits for
//! another election timeout, which returns the time that it has counted at the beginning.
//!
//! Invariant: the clock never goes back, and never runs faster than the monotonic clock. So stopping it can only
//! extend a lease.

use std::time::Duration;

use holdfast_base::clock::Clock;
use holdfast_base::mutant;
use holdfast_base::types::Timestamp;

/// The cluster time during one term. It starts at the timestamp of the last entry applied when the leader took over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderClock {
    /// The cluster time at `runs_from`.
    base: Timestamp,
    /// The interval of monotonic time in which the clock advances.
    runs_from: Duration,
    runs_until: Duration,
}

impl LeaderClock {
    pub fn new(base: Timestamp, runs_from: Duration, runs_until: Duration) -> LeaderClock {
        LeaderClock { base, runs_from, runs_until }
    }

    pub fn now(&self, clock: &dyn Clock) -> Timestamp {
        self.at(clock.monotonic())
    }

    /// The cluster time at which the clock has last begun to run.
    pub fn resumed_at(&self) -> Timestamp {
        self.base
    }

    pub fn is_running(&self, clock: &dyn Clock) -> bool {
        (self.runs_from..self.runs_until).contains(&clock.monotonic())
    }

    fn at(&self, monotonic: Duration) -> Timestamp {
        self.base.plus(monotonic.min(self.runs_until).saturating_sub(self.runs_from))
    }

    /// Lets the clock run until the monotonic time `until`. If it is stopped at `now`, it continues from its present value.
    pub(crate) fn extend(&mut self, now: Duration, until: Duration, grace: Duration) {
        if until <= now.max(self.runs_until) {
            return;
        }
        if mutant::is("outage-counted") {
            self.runs_until = until;
        }
        if now > self.runs_until {
            let returned = if now - self.runs_until >= grace { grace } else { Duration::ZERO };
            (self.base, self.runs_from) = (self.at(now), self.runs_from.max(now + returned));
        }
        self.runs_until = until;
    }
}

/// Detects that entries wait and none is applied, although a quorum may acknowledge heartbeats: its disks are full or
/// slow, or a large entry is on a slow link.
#[derive(Debug, Default)]
pub struct CommitStall {
    /// The applied index, and when later entries were first seen to wait.
    waiting: Option<(u64, Duration)>,
}

impl CommitStall {
    /// Records the state of the log at `now`. Returns for how long it has made no progress.
    pub fn observe(&mut self, applied: u64, last_index: u64, now: Duration) -> Duration {
        let unchanged = self.waiting.filter(|(before, _)| *before == applied);
        self.waiting = (applied < last_index).then(|| unchanged.unwrap_or((applied, now)));
        self.waiting.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(1);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn an_outage_does_not_count() {
        let mut clock = LeaderClock::new(Timestamp(0), ms(0), GRACE);
        clock.extend(ms(500), ms(1_500), GRACE);
        assert_eq!(clock.at(ms(60_000)), Timestamp(1_500), "the quorum was lost at 500");
        clock.extend(ms(30_000), ms(1_500), GRACE);
        for now in [60_000, 60_500, 61_000, 61_500] {
            clock.extend(ms(now), ms(now) + GRACE, GRACE);
            assert_eq!(clock.at(ms(now)), Timestamp(1_500.max(500 + now - 60_000)));
        }
    }

    #[test]
    fn the_clock_advances_if_each_acknowledgement_is_late() {
        let mut clock = LeaderClock::new(Timestamp(0), ms(0), ms(200));
        for now in [800, 1_600, 2_400] {
            clock.extend(ms(now), ms(now + 200), GRACE);
        }
        assert_eq!(clock.at(ms(3_000)), Timestamp(800));
    }

    #[test]
    fn commits_stall_only_while_entries_wait_and_none_is_applied() {
        let mut stall = CommitStall::default();
        let seen =
            [(5, 5, 0), (5, 6, 900), (5, 9, 1_400), (6, 9, 1_900), (9, 9, 2_400), (9, 9, 9_000)];
        let stalled = seen.map(|(applied, last, now)| stall.observe(applied, last, ms(now)));
        assert_eq!(stalled, [0, 0, 500, 0, 0, 0].map(ms));
    }
}
