//! The *backlog*: committed entries that this member has in its log, but has not applied yet.
//!
//! A member receives entries much faster than it applies them. After a pause, a restart or a replacement, it therefore has
//! the newest log long before it can serve. The backlog is measured by its age, because one entry can cost a million times
//! as much as another.

use std::collections::VecDeque;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::Leadership;
use holdfast_base::sync::locked;

/// Further commit indexes are recorded only when earlier ones are applied, so they appear younger than they are.
const MAX_SAMPLES: usize = 256;

/// The commit indexes that are not applied yet, each with the time when it was first seen. Oldest first.
#[derive(Default)]
pub(super) struct Backlog(VecDeque<(u64, Duration)>);

impl Backlog {
    /// Records the state of the log at `now`. Returns for how long the oldest unapplied entry is known to have waited.
    fn observe(&mut self, applied: u64, committed: u64, now: Duration) -> Duration {
        self.0.retain(|(index, _)| *index > applied);
        let known = self.0.back().map_or(applied, |(index, _)| *index);
        if committed > known && self.0.len() < MAX_SAMPLES {
            self.0.push_back((committed, now));
        }
        self.0.front().map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }
}

impl Leadership {
    /// The last entry of this member's log that is known to be committed.
    pub(super) fn committed_index(&self) -> u64 {
        self.replica.raft.metrics().borrow_watched().local_committed.map_or(0, |it| it.index)
    }

    /// Whether an entry has waited for an election timeout, so that another member should lead. Each call also samples the
    /// backlog.
    ///
    /// A leader that serves is never behind. It admits writes only as fast as it applies them, and under too much load the
    /// leadership would go round. But any member is behind while it rewrites its state, which can block its applier for long.
    pub(super) fn is_behind(&self) -> bool {
        let (applied, committed) = (self.replica.applied_index(), self.committed_index());
        let age = locked(&self.backlog).observe(applied, committed, self.replica.clock.monotonic());
        age >= self.replica.limits.election_timeout && self.replica.role().leading.is_none()
            || self.replica.writer.is_rewriting()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ages for the applied and the committed index of consecutive seconds.
    fn ages<const N: usize>(samples: [(u64, u64); N]) -> [u64; N] {
        let (mut backlog, mut seconds) = (Backlog::default(), (0..).map(Duration::from_secs));
        samples.map(|(applied, committed)| {
            backlog.observe(applied, committed, seconds.next().unwrap()).as_secs()
        })
    }

    #[test]
    fn a_member_that_keeps_up_has_no_old_backlog_although_entries_always_wait() {
        assert_eq!(ages([(0, 9_000), (9_000, 20_000), (25_000, 40_000)]), [0, 0, 0]);
    }

    #[test]
    fn progress_ends_the_wait_only_for_the_entries_that_are_applied() {
        let samples = [(0, 10), (5, 20), (9, 30), (10, 40), (25, 40), (40, 40)];
        assert_eq!(ages(samples), [0, 1, 2, 2, 2, 0]);
    }

    #[test]
    fn a_long_stall_keeps_its_age_in_bounded_memory() {
        let (mut backlog, at) = (Backlog::default(), Duration::from_secs);
        for second in 0..1_000 {
            assert_eq!(backlog.observe(0, 1 + second, at(second)), at(second));
        }
        assert_eq!(backlog.0.len(), MAX_SAMPLES);
    }
}
