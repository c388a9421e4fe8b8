//! The leader that this member follows.
//!
//! A member is *leaderless* when it has had no leader for three election timeouts. As in etcd, streams whose
//! clients require a leader end then, and not at every change of leader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;

use super::clock::LeaderClock;
use holdfast_base::clock::Clock;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::{MemberId, Timestamp};

/// This member's view of the cluster's leadership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Role {
    pub term: u64,
    /// The leader of `term`, if it is known.
    pub leader: Option<MemberId>,
    /// Set when this member leads `term` and has applied all earlier entries.
    pub leading: Option<LeaderClock>,
    /// The highest term of an applied entry.
    pub applied_term: u64,
}

/// How often a member checks for a leader within one election timeout.
pub const CHECKS_PER_ELECTION_TIMEOUT: u32 = 4;
/// After this many election timeouts without a leader a member is leaderless.
const LEADERLESS_AFTER: u32 = 3;

/// Counts the consecutive checks that found no leader.
///
/// Checks are counted instead of time. Otherwise a process that was paused for seconds would consider itself
/// leaderless.
#[derive(Debug, Default)]
pub struct LeaderAbsence {
    checks: u32,
}

impl LeaderAbsence {
    /// Records the result of a scheduled check. Returns whether the member is leaderless.
    pub fn on_check(&mut self, has_leader: bool) -> bool {
        self.checks = if has_leader { 0 } else { self.checks.saturating_add(1) };
        self.checks >= LEADERLESS_AFTER * CHECKS_PER_ELECTION_TIMEOUT
    }
}

/// Updates [`Role`] from its two sources: openraft, and the applied entries.
pub struct RoleTracker {
    me: MemberId,
    clock: Arc<dyn Clock>,
    role: watch::Sender<Role>,
    leaderless: watch::Sender<bool>,
    /// The monotonic time until which a leader's clock may run. A quorum can answer before the promotion.
    clock_runs_until: Mutex<Duration>,
}

impl RoleTracker {
    pub fn new(me: MemberId, clock: Arc<dyn Clock>) -> RoleTracker {
        let (role, leaderless) = (watch::Sender::default(), watch::Sender::new(false));
        RoleTracker { me, clock, role, leaderless, clock_runs_until: Mutex::default() }
    }

    pub fn subscribe(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    pub fn get(&self) -> Role {
        *self.role.borrow()
    }

    /// True while this member is leaderless.
    pub fn watch_leaderless(&self) -> watch::Receiver<bool> {
        self.leaderless.subscribe()
    }

    pub fn set_leaderless(&self, leaderless: bool) {
        self.leaderless.send_if_modified(|was| std::mem::replace(was, leaderless) != leaderless);
    }

    /// Records openraft's view. `newest` is the time of the newest applied entry.
    pub fn on_raft(&self, term: u64, leader: Option<MemberId>, newest: Timestamp) {
        self.role.send_if_modified(|role| {
            let before = *role;
            if term > role.term {
                role.term = term;
                role.leader = leader;
                role.leading = None;
            } else if term == role.term {
                role.leader = leader;
            }
            self.promote(role, newest);
            *role != before
        });
    }

    /// Records that this member led a working quorum `age` ago. Its clock runs until `grace` after that.
    pub fn on_quorum(&self, age: Duration, grace: Duration) {
        // Receivers are not notified, because they read the clock when they need it.
        self.role.send_if_modified(|role| {
            let now = self.clock.monotonic();
            let until = (now + grace).saturating_sub(age);
            *locked(&self.clock_runs_until) = until;
            if let Some(leading) = &mut role.leading {
                leading.extend(now, until, grace);
            }
            false
        });
    }

    /// Records that an entry of `term` with the time `newest` was applied.
    pub fn on_applied(&self, term: u64, newest: Timestamp) {
        if self.role.borrow().applied_term >= term {
            return;
        }
        self.role.send_if_modified(|role| {
            role.applied_term = role.applied_term.max(term);
            self.promote(role, newest);
            true
        });
    }

    fn promote(&self, role: &mut Role, newest: Timestamp) {
        if role.leader != Some(self.me) {
            role.leading = None;
        } else if role.leading.is_none() && role.applied_term == role.term {
            let mut base = newest;
            if mutant::is("lease-anew") {
                base = Timestamp(0);
            }
            let now = self.clock.monotonic();
            role.leading =
                Some(LeaderClock::new(base, now, now.max(*locked(&self.clock_runs_until))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::clock::ManualClock;

    #[test]
    fn a_leaders_clock_continues_from_the_newest_entry_once_its_own_term_is_applied() {
        let clock = Arc::new(ManualClock::default());
        let tracker = RoleTracker::new(MemberId(1), clock.clone());
        tracker.on_raft(3, Some(MemberId(1)), Timestamp(500));
        assert_eq!(tracker.get().leading, None, "entries of earlier terms may be missing");
        clock.advance(Duration::from_secs(5));
        tracker.on_quorum(Duration::ZERO, Duration::from_secs(1));
        tracker.on_applied(3, Timestamp(700));
        clock.advance(Duration::from_millis(40));
        let leading = tracker.get().leading.expect("promoted");
        assert_eq!(leading.now(clock.as_ref()), Timestamp(740));

        tracker.on_raft(4, None, Timestamp(740));
        assert_eq!(tracker.get().leading, None);
        tracker.on_raft(3, Some(MemberId(1)), Timestamp(740));
        assert_eq!(tracker.get().leader, None, "reports of an earlier term are ignored");
    }

    #[test]
    fn a_member_is_leaderless_after_three_election_timeouts_without_a_leader() {
        let mut absence = LeaderAbsence::default();
        let checks = LEADERLESS_AFTER * CHECKS_PER_ELECTION_TIMEOUT;
        for _ in 0..2 {
            assert!((1..checks).all(|_| !absence.on_check(false)));
            assert!(!absence.on_check(true), "a leader was elected just in time");
        }
        assert!((1..checks).all(|_| !absence.on_check(false)));
        assert!(absence.on_check(false));
        assert!(absence.on_check(false));
        assert!(!absence.on_check(true));
    }
}
