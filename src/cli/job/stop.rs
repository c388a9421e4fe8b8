//! Decides when the job gets which signal. This is pure: events and the time go in, actions come out.
//!
//! ```text
//!            a loss, or a signal has ended the command
//! running ---------------------------------------------------> TERM to all --------- grace ---------> KILL to all
//!    |\----- the command has failed --------- grace -------------^                                       ^
//!     \----- TERM to the command --- its end, or most of the grace ---> TERM to the others --- the rest -/
//! ```
//!
//! While the lock is safe, a signal goes where it would go without the wrapper, so that a server can stop its own workers.
//!
//! Invariant: whatever else happens, the job is killed at [`Deadlines::kill_at`].

use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::signals;
use crate::cli::boot_time::BootTime;

/// How much of the grace is kept for the other processes of a command that outlasts its TERM, but at most half. A shell
/// runs its trap only when its child has ended.
const LAST_OF_GRACE: Duration = Duration::from_secs(5);

/// The first signal for the job when the lock is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnLost {
    /// SIGTERM, then SIGKILL after the grace period
    Term,
    /// SIGKILL immediately
    Kill,
}

/// How to stop the job.
#[derive(Debug, Clone, Copy)]
pub struct StopPolicy {
    pub on_lost: OnLost,
    pub grace: Duration,
}

/// When the job must end, unless the lease is renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadlines {
    /// The lock counts as lost from this time on.
    pub stop_at: BootTime,
    pub kill_at: BootTime,
}

impl StopPolicy {
    /// The deadlines for a lease that lasts at least until `since + ttl`. They leave time for the grace period,
    /// but the job may use at least two thirds of the TTL.
    pub fn deadlines(self, since: BootTime, ttl: Duration) -> Deadlines {
        Deadlines {
            stop_at: since + (ttl - self.lead_time(ttl)),
            kill_at: since + (ttl - ttl / 20),
        }
    }

    /// The time between the two deadlines.
    pub fn time_to_stop(self, ttl: Duration) -> Duration {
        self.lead_time(ttl) - ttl / 20
    }

    /// How long before the end of the lease the job is stopped.
    fn lead_time(self, ttl: Duration) -> Duration {
        let wanted = match self.on_lost {
            OnLost::Term => self.grace,
            OnLost::Kill => Duration::ZERO,
        };
        wanted.clamp(ttl / 10, ttl / 3)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send this signal to the command.
    Pass(i32),
    /// Send this signal to the command's process group.
    PassToGroup(i32),
    /// Send TERM to every process of the job.
    Terminate,
    /// The same without the command, which has had it. Many programs take a second one as an order to abort.
    TerminateOthers,
    /// Send KILL to every process of the job.
    Kill,
}

/// What the end of the command means for its other processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// They may run on.
    Detaches,
    /// They must end before the next holder starts, but may first finish, as a log filter does.
    Fails,
    /// They are stopped now.
    EndsJob,
}

/// The progress of stopping one job.
#[derive(Debug)]
pub struct Stop {
    policy: StopPolicy,
    pub deadlines: Deadlines,
    is_lost: bool,
    /// Whether the command has received a signal that usually ends a program.
    was_asked_to_end: bool,
    has_exited: bool,
    /// When TERM is due for all processes.
    terminate_at: Option<BootTime>,
    has_terminated: bool,
    /// When the first process got TERM.
    grace_start: Option<BootTime>,
}

impl Stop {
    pub fn new(policy: StopPolicy, deadlines: Deadlines) -> Stop {
        Stop {
            policy,
            deadlines,
            is_lost: false,
            was_asked_to_end: false,
            has_exited: false,
            terminate_at: None,
            has_terminated: false,
            grace_start: None,
        }
    }

    /// Whether the lock was lost, or not confirmed in time.
    pub fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub fn on_lost(&mut self, now: BootTime) {
        self.is_lost = true;
        self.terminate_by(now);
    }

    /// Handles a signal that the wrapper has received. Only TERM has a time limit: on the others, programs may reload,
    /// cancel a query or roll back.
    pub fn on_signal(&mut self, signal: i32, now: BootTime) -> Action {
        if signals::ENDING.contains(&signal) {
            self.was_asked_to_end = true;
            if self.has_exited {
                self.terminate_by(now);
            }
        }
        match signal {
            libc::SIGTERM => {
                let grace = self.policy.grace;
                self.grace_start.get_or_insert(now);
                self.terminate_by(now + (grace - LAST_OF_GRACE.min(grace / 2)));
                Action::Pass(signal)
            }
            // These are a terminal's, which sends them to a whole group.
            libc::SIGINT | libc::SIGQUIT | libc::SIGWINCH => Action::PassToGroup(signal),
            _ => Action::Pass(signal),
        }
    }

    /// Handles the end of the command, the job's first process. Returns what it means after the earlier events.
    pub fn on_exit(&mut self, exit: Exit, now: BootTime) -> Exit {
        self.has_exited = true;
        let exit = if self.was_asked_to_end || self.is_lost { Exit::EndsJob } else { exit };
        match exit {
            Exit::Detaches => {}
            Exit::Fails => self.terminate_by(now + self.policy.grace),
            Exit::EndsJob => self.terminate_by(now),
        }
        exit
    }

    /// Returns what is due at `now`. [`Action::Kill`] stays due.
    pub fn on_time(&mut self, now: BootTime) -> Option<Action> {
        if now >= self.deadlines.stop_at {
            self.on_lost(now);
        }
        if now >= self.kill_at() || self.is_lost && self.policy.on_lost == OnLost::Kill {
            return Some(Action::Kill);
        }
        if !self.has_terminated && self.terminate_at.is_some_and(|at| now >= at) {
            self.has_terminated = true;
            let spares_command = self.grace_start.is_some() && !self.has_exited;
            self.grace_start.get_or_insert(now);
            return Some(if spares_command { Action::TerminateOthers } else { Action::Terminate });
        }
        None
    }

    /// The next time at which [`Stop::on_time`] must be called.
    pub fn next_time(&self) -> BootTime {
        let stop_at = (!self.is_lost).then_some(self.deadlines.stop_at);
        let terminate_at = self.terminate_at.filter(|_| !self.has_terminated);
        stop_at.into_iter().chain(terminate_at).fold(self.kill_at(), BootTime::min)
    }

    fn terminate_by(&mut self, time: BootTime) {
        self.terminate_at = Some(self.terminate_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// The lease's deadline also applies after a loss, so that the overlap with the next holder is bounded.
    fn kill_at(&self) -> BootTime {
        let grace_end = self.grace_start.map(|at| at + self.policy.grace);
        grace_end.map_or(self.deadlines.kill_at, |end| end.min(self.deadlines.kill_at))
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Kill, Pass, PassToGroup, Terminate, TerminateOthers};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A job whose lease of 30 s was confirmed at the returned time.
    fn job(on_lost: OnLost, grace_seconds: u32) -> (Stop, BootTime) {
        let (policy, start) =
            (StopPolicy { on_lost, grace: grace_seconds * SECOND }, BootTime::now());
        (Stop::new(policy, policy.deadlines(start, 30 * SECOND)), start)
    }

    /// The actions from `now` on if no event arrives, with their times.
    fn actions(mut stop: Stop, mut now: BootTime) -> Vec<(BootTime, Action)> {
        let mut actions = Vec::new();
        while actions.last().is_none_or(|(_, action)| *action != Kill) {
            actions.extend(stop.on_time(now).map(|action| (now, action)));
            now = now.max(stop.next_time());
        }
        actions
    }

    #[test]
    fn an_unconfirmed_job_gets_its_grace_period_before_the_lease_can_expire() {
        // The job may always use two thirds of the TTL, and is killed at 95 % in any case.
        for (grace, term_ms, kill_ms) in
            [(5, 25_000, 28_500), (60, 20_000, 28_500), (0, 27_000, 27_000)]
        {
            let (stop, start) = job(OnLost::Term, grace);
            let at = |ms| start + Duration::from_millis(ms);
            assert_eq!(actions(stop, start), [(at(term_ms), Terminate), (at(kill_ms), Kill)]);
        }
        let (stop, start) = job(OnLost::Kill, 5);
        assert_eq!(actions(stop, start), [(start + 27 * SECOND, Kill)]);
    }

    #[test]
    fn a_job_that_wakes_after_its_deadline_is_killed_at_once() {
        let (stop, start) = job(OnLost::Term, 5);
        let woken = start + 3_600 * SECOND;
        assert_eq!(actions(stop, woken), [(woken, Kill)]);
    }

    #[test]
    fn a_late_renewal_prolongs_the_grace_period_but_does_not_save_the_job() {
        let (mut stop, start) = job(OnLost::Term, 10);
        let late = start + 20 * SECOND;
        assert_eq!(stop.on_time(late), Some(Terminate));
        stop.deadlines = stop.policy.deadlines(late, 30 * SECOND);
        assert!(stop.is_lost());
        assert_eq!(actions(stop, late), [(late + 10 * SECOND, Kill)]);
    }

    #[test]
    fn the_other_processes_get_term_in_time_for_the_grace_of_the_command() {
        for (grace, others_ms) in [(5, 2_500), (20, 15_000)] {
            let (mut stop, start) = job(OnLost::Kill, grace);
            assert_eq!(stop.on_signal(libc::SIGTERM, start), Pass(libc::SIGTERM));
            assert_eq!(stop.on_signal(libc::SIGTERM, start + SECOND), Pass(libc::SIGTERM));
            let others_at = start + Duration::from_millis(others_ms);
            let expected = [(others_at, TerminateOthers), (start + grace * SECOND, Kill)];
            assert_eq!(actions(stop, start + SECOND), expected);
        }
    }

    #[test]
    fn after_term_a_loss_or_the_end_of_the_command_stops_the_others_at_once() {
        for expected in [TerminateOthers, Terminate] {
            let (mut stop, start) = job(OnLost::Term, 5);
            stop.on_signal(libc::SIGTERM, start);
            let now = start + SECOND;
            if expected == Terminate {
                assert_eq!(stop.on_exit(Exit::Detaches, now), Exit::EndsJob);
            } else {
                stop.on_lost(now);
            }
            assert_eq!(actions(stop, now), [(now, expected), (start + 5 * SECOND, Kill)]);
        }
    }

    #[test]
    fn the_processes_of_a_failed_command_may_finish_until_a_loss_or_a_signal() {
        type Event = fn(&mut Stop, BootTime);
        let events: [(Event, u32); 3] = [
            (|_, _| {}, 5),
            (Stop::on_lost, 1),
            (|stop, now| _ = stop.on_signal(libc::SIGTERM, now), 1),
        ];
        for (event, term_seconds) in events {
            let (mut stop, start) = job(OnLost::Term, 5);
            assert_eq!(stop.on_exit(Exit::Fails, start), Exit::Fails);
            event(&mut stop, start + SECOND);
            let term_at = start + term_seconds * SECOND;
            let expected = [(term_at, Terminate), (term_at + 5 * SECOND, Kill)];
            assert_eq!(actions(stop, start + SECOND), expected);
        }
    }

    #[test]
    fn other_processes_stay_only_if_the_command_has_ended_by_itself() {
        for (action, exit, by_itself) in [
            (Pass(libc::SIGUSR1), Exit::Detaches, true),
            (Pass(libc::SIGUSR1), Exit::EndsJob, false),
            (Pass(libc::SIGHUP), Exit::Detaches, false),
            (Pass(libc::SIGHUP), Exit::Fails, false),
            (PassToGroup(libc::SIGINT), Exit::Detaches, false),
            (PassToGroup(libc::SIGQUIT), Exit::Detaches, false),
        ] {
            let (Pass(signal) | PassToGroup(signal)) = action else { unreachable!() };
            let (mut stop, start) = job(OnLost::Term, 5);
            assert_eq!(stop.on_signal(signal, start), action);
            let later = start + 15 * SECOND;
            assert_eq!(stop.on_time(later), None, "the signal alone stops nothing");
            assert_eq!(stop.on_exit(exit, later) == Exit::Detaches, by_itself);
            assert_eq!(stop.on_time(later), (!by_itself).then_some(Terminate));
        }
    }
}
