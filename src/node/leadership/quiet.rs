//! The *quiet periods* of a leader that has lost its quorum.
//!
//! A follower that receives heartbeats votes for no other member, even if its answers are lost. So such a leader stops its
//! heartbeats until the others can have elected a new one. Then it sends them for as long, in case they have not.
//!
//! openraft can do this too. But it also abandons the snapshots that it is sending, and it falls silent after a pause of
//! its own process, before it has asked whether the followers still answer.

use std::time::Duration;

pub(super) struct QuietPeriods {
    /// For this time after a message of the leader, a follower refuses other candidates.
    lease: Duration,
    /// The time without a quorum. Pauses of this process do not count.
    unanswered: Duration,
}

impl QuietPeriods {
    pub fn new(lease: Duration) -> QuietPeriods {
        QuietPeriods { lease, unanswered: Duration::ZERO }
    }

    /// Returns whether the heartbeat that is due after `interval` must be left out. `silence` is the age of the last
    /// message that a quorum has answered, if there is one.
    pub fn advance(&mut self, interval: Duration, silence: Option<Duration>) -> bool {
        self.unanswered = silence.unwrap_or(Duration::MAX).min(self.unanswered + interval);
        // After its lease, a follower waits at most as long again before it stands for election.
        let period = 2 * self.lease;
        let without_lease = self.unanswered.checked_sub(self.lease);
        without_lease.is_some_and(|it| (it.as_nanos() / period.as_nanos()).is_multiple_of(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each second: `q` if the leader is quiet, and `h` for a heartbeat.
    fn timeline(silences: impl IntoIterator<Item = Option<u64>>) -> String {
        let seconds = Duration::from_secs;
        let mut periods = QuietPeriods::new(seconds(3));
        let quiet = silences.into_iter().map(|it| periods.advance(seconds(1), it.map(seconds)));
        quiet.map(|is_quiet| if is_quiet { 'q' } else { 'h' }).collect()
    }

    #[test]
    fn quiet_periods_alternate_with_heartbeats_until_a_quorum_answers() {
        assert_eq!(timeline([None; 15]), "hhqqqqqqhhhhhhq");
        assert_eq!(timeline((1..=15).chain([1]).map(Some)), "hhqqqqqqhhhhhhqh");
    }

    #[test]
    fn a_leader_that_was_paused_asks_first() {
        assert_eq!(timeline([1, 1, 5, 1].map(Some)), "hhhh");
        assert_eq!(timeline([1, 1, 5, 6].map(Some)), "hhhq");
    }
}
