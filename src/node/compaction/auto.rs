//! Automatic compaction: removes history that is older than a duration, or longer than a number of revisions.
//!
//! Every member records the revisions over time, but only the leader proposes compactions. So after a change
//! of leader, a compaction is neither late by a whole retention period nor removes more than requested. The
//! schedules are etcd's.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::Node;
use holdfast_base::sync::until_true;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Principal, Rejection};

/// For long retention periods, the time between two compactions.
const MAX_INTERVAL: Duration = Duration::from_secs(3_600);
/// How often the revision is checked in one interval.
const CHECKS_PER_INTERVAL: u32 = 10;
/// The minimum time between two checks.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The check interval in revision mode.
const REVISION_CHECK: Duration = Duration::from_secs(300);

/// Which history to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keeps the history of this duration, which is not zero.
    Periodic(Duration),
    /// Keeps this number of revisions, at least one.
    Revision(i64),
}

/// Decides when to compact, and up to which revision. All times are from the same monotonic clock.
#[derive(Debug)]
enum Schedule {
    Periodic {
        retention: Duration,
        /// The revision at each check in the last retention period, oldest first.
        checks: VecDeque<i64>,
        compacted_at: Duration,
        /// Whether the first retention period has passed. After that, compactions follow at each interval.
        first_period_passed: bool,
    },
    Revision {
        keep: i64,
        compacted: i64,
    },
}

impl Schedule {
    fn new(mode: AutoCompaction, now: Duration) -> Schedule {
        match mode {
            AutoCompaction::Periodic(retention) => Schedule::Periodic {
                retention,
                checks: VecDeque::new(),
                compacted_at: now,
                first_period_passed: false,
            },
            AutoCompaction::Revision(keep) => Schedule::Revision { keep, compacted: 0 },
        }
    }

    /// The time between two checks.
    fn pause(&self) -> Duration {
        match self {
            Schedule::Periodic { retention, .. } => {
                (interval(*retention) / CHECKS_PER_INTERVAL).max(MIN_PAUSE)
            }
            Schedule::Revision { .. } => REVISION_CHECK,
        }
    }

    /// Records the store's `revision`, at the start and after each check.
    fn record(&mut self, revision: i64) {
        let pause = self.pause();
        let Schedule::Periodic { retention, checks, .. } = self else { return };
        checks.push_back(revision);
        // Keep one sample more than a retention period spans, so that at the next check the oldest sample is
        // older than the retention period.
        let max = retention.as_nanos() / pause.as_nanos() + 1;
        while checks.len() as u128 > max {
            checks.pop_front();
        }
    }

    /// The revision at which to compact now, if a compaction is due. `revision`: that of the store.
    fn due(&mut self, now: Duration, revision: i64) -> Option<i64> {
        match self {
            Schedule::Periodic { retention, checks, compacted_at, first_period_passed } => {
                let wait = if *first_period_passed { interval(*retention) } else { *retention };
                if now.saturating_sub(*compacted_at) < wait {
                    return None;
                }
                *first_period_passed = true;
                checks.front().copied()
            }
            Schedule::Revision { keep, compacted } => {
                let target = revision - *keep;
                (target > 0 && target != *compacted).then_some(target)
            }
        }
    }

    /// Records that everything before `revision` was compacted.
    fn done(&mut self, now: Duration, revision: i64) {
        match self {
            Schedule::Periodic { compacted_at, .. } => *compacted_at = now,
            Schedule::Revision { compacted, .. } => *compacted = revision,
        }
    }
}

/// The time between two compactions.
fn interval(retention: Duration) -> Duration {
    retention.min(MAX_INTERVAL)
}

impl Node {
    /// Compacts according to the schedule while this member leads. Runs as long as the member.
    pub(crate) async fn run_auto_compaction(self: Arc<Self>, mode: AutoCompaction) {
        let mut schedule = Schedule::new(mode, self.replica.clock.monotonic());
        let mut stopping = self.replica.stopping();
        loop {
            schedule.record(self.replica.store.revision());
            tokio::select! {
                () = tokio::time::sleep(schedule.pause()) => {}
                () = until_true(&mut stopping) => return,
            }
            if self.replica.role().leading.is_none() {
                continue;
            }
            let now = self.replica.clock.monotonic();
            let Some(revision) = schedule.due(now, self.replica.store.revision()) else { continue };
            match self
                .proposer
                .propose(Some(Principal::Server), Command::Compact { revision })
                .await
            {
                Ok(_) => {
                    tracing::info!(revision, retention = ?mode, "compacted");
                    schedule.done(now, revision);
                }
                // A client has compacted it, or nothing was written in the meantime.
                Err(Failure::Rejected(Rejection::Compacted { .. })) => schedule.done(now, revision),
                Err(failure) => {
                    tracing::warn!(revision, %failure, "auto-compaction failed; trying again at the next check");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::clock::{Clock, ManualClock};

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs a schedule for `time`. `revision` returns the store's revision at each moment, and every
    /// compaction succeeds. Returns the time of each compaction in minutes, and its revision.
    fn run(
        mode: AutoCompaction,
        time: Duration,
        revision: impl Fn(Duration) -> i64,
        leads: impl Fn(Duration) -> bool,
    ) -> Vec<(u64, i64)> {
        let clock = ManualClock::default();
        clock.advance(17 * MINUTE);
        let start = clock.monotonic();
        let mut schedule = Schedule::new(mode, start);
        let mut compactions = Vec::new();
        loop {
            schedule.record(revision(clock.monotonic() - start));
            clock.advance(schedule.pause());
            let now = clock.monotonic();
            let since = now - start;
            if since > time {
                return compactions;
            }
            if !leads(since) {
                continue;
            }
            if let Some(target) = schedule.due(now, revision(since)) {
                schedule.done(now, target);
                compactions.push((since.as_secs() / 60, target));
            }
        }
    }

    /// A store that is written once a minute.
    fn a_minute(since: Duration) -> i64 {
        1 + i64::try_from(since.as_secs() / 60).unwrap()
    }

    fn always(_: Duration) -> bool {
        true
    }

    #[test]
    fn a_short_retention_compacts_once_per_retention_period() {
        let ten_minutes = AutoCompaction::Periodic(10 * MINUTE);
        let compactions = run(ten_minutes, 35 * MINUTE, a_minute, always);
        // At the revision of ten minutes before, or one check earlier.
        assert_eq!(compactions, [(10, 1), (20, 10), (30, 20)]);
    }

    #[test]
    fn a_long_retention_compacts_every_hour_after_the_first_period() {
        let three_hours = AutoCompaction::Periodic(180 * MINUTE);
        let compactions = run(three_hours, 330 * MINUTE, a_minute, always);
        assert_eq!(compactions, [(180, 1), (240, 55), (300, 115)]);
    }

    #[test]
    fn a_new_leader_uses_the_revisions_from_before_its_election() {
        let hour = AutoCompaction::Periodic(60 * MINUTE);
        let promoted = |since: Duration| since >= 80 * MINUTE;
        let compactions = run(hour, 150 * MINUTE, a_minute, promoted);
        // The first check after minute 80 is at minute 84. One hour and one check are kept.
        assert_eq!(compactions, [(84, 19), (144, 79)]);
    }

    #[test]
    fn a_failed_compaction_is_tried_again_at_the_next_check() {
        let clock = ManualClock::default();
        let mut schedule = Schedule::new(AutoCompaction::Periodic(10 * MINUTE), clock.monotonic());
        for revision in 1..=10 {
            schedule.record(revision);
            clock.advance(MINUTE);
        }
        assert_eq!(schedule.due(clock.monotonic(), 11), Some(1));
        schedule.record(11);
        clock.advance(MINUTE);
        assert_eq!(schedule.due(clock.monotonic(), 12), Some(1), "not done yet");
        schedule.done(clock.monotonic(), 1);
        schedule.record(12);
        clock.advance(MINUTE);
        assert_eq!(schedule.due(clock.monotonic(), 13), None);
    }

    #[test]
    fn revisions_are_checked_every_five_minutes() {
        let hundred = AutoCompaction::Revision(100);
        let fast = |since: Duration| 1 + i64::try_from(since.as_secs()).unwrap() / 2;
        let compactions = run(hundred, 16 * MINUTE, fast, always);
        assert_eq!(compactions, [(5, 51), (10, 201), (15, 351)]);
        let still = |since: Duration| fast(since.min(5 * MINUTE));
        assert_eq!(
            run(hundred, 16 * MINUTE, still, always),
            [(5, 51)],
            "no repetition without new revisions"
        );
        assert_eq!(run(hundred, 16 * MINUTE, |_| 100, always), [], "too few revisions");
    }
}
