//! When a member checks its storage by itself. Members take turns in the order of their ids.

use std::time::Duration;

/// Twice a day, so that one failed check does not make the next overdue.
const PERIOD: Duration = Duration::from_secs(12 * 3_600);
/// A member has more urgent work after its start.
pub(super) const FIRST_CHECK_AFTER: Duration = Duration::from_secs(60);
/// The first checks of members that have started together are this far apart.
const FIRST_CHECKS_APART: Duration = Duration::from_secs(5 * 60);

/// This member's position among all, from zero.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    pub position: u32,
    pub members: u32,
}

impl Turn {
    /// How long the first check waits in addition to [`FIRST_CHECK_AFTER`].
    pub fn first_delay(self) -> Duration {
        self.position * FIRST_CHECKS_APART
    }

    /// The time until the next turn, at most [`PERIOD`]. The wall clock keeps members apart whenever they have started.
    pub fn time_to_next(self, wall_ms: u64) -> Duration {
        let period_ms = PERIOD.as_secs() * 1_000;
        let offset_ms = period_ms * u64::from(self.position) / u64::from(self.members.max(1));
        Duration::from_millis(period_ms - (wall_ms % period_ms + period_ms - offset_ms) % period_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_take_turns_and_none_waits_longer_than_the_period() {
        let hours_at = |hour: u64| {
            let turns = [0, 1, 2].map(|position| Turn { position, members: 3 });
            turns.map(|turn| turn.time_to_next(hour * 3_600_000).as_secs() / 3_600)
        };
        assert_eq!(hours_at(0), [12, 4, 8]);
        assert_eq!(hours_at(4), [8, 12, 4]);
        assert_eq!(hours_at(24_011), [1, 5, 9]);
    }
}
