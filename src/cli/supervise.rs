//! Runs a command while this process holds a lock.
//!
//! The command has its own process group, so that signals reach all of its child processes. Signals that ask
//! this process to terminate are forwarded to the group. When the lock is lost, or its lease could not be
//! confirmed in time, the group is terminated and finally killed.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::session::{HoldState, login};
use super::terminal::Terminal;

/// The first signal for the command when the lock is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnLost {
    /// SIGTERM, then SIGKILL after the grace period
    Term,
    /// SIGKILL immediately
    Kill,
}

/// How to stop the command.
#[derive(Debug, Clone, Copy)]
pub struct StopPolicy {
    pub on_lost: OnLost,
    pub grace: Duration,
}

impl StopPolicy {
    /// How long after the last confirmed renewal the command is stopped. This leaves time for the grace period
    /// before the lease can expire, but is at least two thirds of the TTL.
    fn stop_after(self, ttl: Duration) -> Duration {
        let lead_time = match self.on_lost {
            OnLost::Term => self.grace,
            OnLost::Kill => Duration::ZERO,
        };
        ttl - lead_time.clamp(ttl / 10, ttl / 3)
    }

    /// The time after the last confirmation at which the command must be killed.
    fn kill_after(ttl: Duration) -> Duration {
        ttl - ttl / 20
    }

    /// The time at which the command must be killed, if `state` determines one.
    fn kill_deadline(state: &HoldState) -> Option<Instant> {
        match state {
            HoldState::Held { since, ttl } => Some(*since + StopPolicy::kill_after(*ttl)),
            HoldState::Unconfirmed | HoldState::Lost(_) => None,
        }
    }

    /// When to kill a command that got SIGTERM at `sigterm_at`: after the grace period, but no later than `kill_deadline`.
    fn kill_at(self, sigterm_at: Instant, kill_deadline: Option<Instant>) -> Instant {
        let grace_end = sigterm_at + self.grace;
        kill_deadline.map_or(grace_end, |kill_deadline| grace_end.min(kill_deadline))
    }
}

/// Receives the signals that ask this process to terminate. They no longer terminate it by themselves.
pub struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: unix::Signal,
}

impl Signals {
    pub fn new() -> io::Result<Signals> {
        Ok(Signals {
            interrupt: unix::signal(SignalKind::interrupt())?,
            terminate: unix::signal(SignalKind::terminate())?,
            hangup: unix::signal(SignalKind::hangup())?,
        })
    }

    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
        }
    }
}

/// How the command or the wait for a signal ended.
#[derive(Debug)]
pub enum RunOutcome {
    /// The command exited.
    Exited(ExitStatus),
    /// This process received a signal, and there was no command.
    Signalled,
    /// The lock was lost, or may have been lost. The user was informed, and no process of the command is
    /// running any more.
    Lost,
}

/// Starts `command` with additional environment variables, and without the variables of our login.
pub fn start(command: &[OsString], environment: &[(&str, String)]) -> io::Result<Child> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    for variable in login::VARIABLES {
        command.env_remove(variable);
    }
    command
        .args(arguments)
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .process_group(0)
        .spawn()
}

/// Waits until `child` exits, or without a child until a signal arrives. Stops the child when `state` requires
/// it. `initial_state` is the state when the child was started.
pub async fn supervise(
    mut child: Option<Child>,
    initial_state: &HoldState,
    state: &mut watch::Receiver<HoldState>,
    signals: &mut Signals,
    policy: StopPolicy,
) -> io::Result<RunOutcome> {
    let group = child.as_ref().and_then(Child::id).and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut changed_children = unix::signal(SignalKind::child())?;
    let mut continued = unix::signal(SignalKind::from_raw(libc::SIGCONT))?;
    let mut terminal = group.map(Terminal::new);
    // When the command was asked to terminate.
    let mut stopping_since: Option<Instant> = None;
    let mut killed = false;
    let mut is_publisher_alive = true;
    // The deadline still applies after the lock is lost, because it is unknown how soon another client gets the
    // lock.
    let mut kill_deadline = StopPolicy::kill_deadline(initial_state);
    loop {
        if let Some(terminal) = &mut terminal {
            terminal.resume_if_stopped();
        }
        let current = state.borrow_and_update().clone();
        kill_deadline = StopPolicy::kill_deadline(&current).or(kill_deadline);
        let act_at = match (&stopping_since, &current) {
            (None, HoldState::Lost(_)) => Some(Instant::now()),
            (None, HoldState::Held { since, ttl }) => Some(*since + policy.stop_after(*ttl)),
            (None, HoldState::Unconfirmed) => None,
            (Some(sigterm_at), _) if !killed => Some(policy.kill_at(*sigterm_at, kill_deadline)),
            (Some(_), _) => None,
        };
        let act = async {
            match act_at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let ended = async {
            match &mut child {
                Some(child) => child.wait().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            status = ended => {
                let status = status?;
                if let Some(terminal) = &mut terminal {
                    terminal.take_back(status.signal());
                }
                return Ok(match stopping_since {
                    Some(_) => {
                        // Child processes of the command may still be running.
                        signal(group, Signal::KILL);
                        RunOutcome::Lost
                    }
                    None => RunOutcome::Exited(status),
                });
            }
            changed = state.changed(), if is_publisher_alive => is_publisher_alive = changed.is_ok(),
            // The next iteration updates the terminal.
            _ = changed_children.recv() => {}
            _ = continued.recv() => {}
            () = act => {
                let first = stopping_since.is_none();
                if first {
                    let reason = match &current {
                        HoldState::Lost(reason) => reason,
                        _ => "its lease was not confirmed in time",
                    };
                    eprintln!("holdfast: the lock is lost: {reason}");
                    stopping_since = Some(Instant::now());
                }
                if child.is_none() {
                    return Ok(RunOutcome::Lost);
                }
                if first && policy.on_lost == OnLost::Term {
                    signal(group, Signal::TERM);
                } else {
                    killed = true;
                    signal(group, Signal::KILL);
                }
            }
            received = signals.next() => match child {
                Some(_) => signal(group, received),
                None => return Ok(RunOutcome::Signalled),
            },
        }
    }
}

fn signal(group: Option<Pid>, signal: Signal) {
    if let Some(group) = group {
        // This fails only if all processes of the group have exited.
        let _ = kill_process_group(group, signal);
    }
}

/// The exit code of a command, in the convention of shells.
pub fn code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn policy(on_lost: OnLost, grace: Duration) -> StopPolicy {
        StopPolicy { on_lost, grace }
    }

    #[test]
    fn the_grace_period_ends_before_the_lease_can_expire() {
        let stop = |grace| policy(OnLost::Term, grace).stop_after(30 * SECOND);
        assert_eq!(stop(5 * SECOND), 25 * SECOND);
        // Two attempts to renew may always fail.
        assert_eq!(stop(60 * SECOND), 20 * SECOND);
        // Leaves some time for delays on the machine.
        assert_eq!(stop(Duration::ZERO), 27 * SECOND);
        assert_eq!(policy(OnLost::Kill, 5 * SECOND).stop_after(30 * SECOND), 27 * SECOND);
    }

    #[test]
    fn a_command_never_outlives_its_lease_whatever_the_grace_period() {
        let policy = policy(OnLost::Term, 60 * SECOND);
        let since = Instant::now();
        let kill_deadline =
            |since| StopPolicy::kill_deadline(&HoldState::Held { since, ttl: 10 * SECOND });
        let sigterm_at = since + policy.stop_after(10 * SECOND);
        assert_eq!(
            policy.kill_at(sigterm_at, kill_deadline(since)),
            since + Duration::from_millis(9500)
        );
        // A renewal that is too late to keep the command running still gives it more time to terminate.
        assert_eq!(
            policy.kill_at(sigterm_at, kill_deadline(sigterm_at)),
            sigterm_at + Duration::from_millis(9500)
        );
    }

    #[test]
    fn a_lost_lock_leaves_the_command_its_grace_until_the_lease_would_have_ended() {
        let sigterm_at = Instant::now();
        let kill_deadline = Some(sigterm_at + 3 * SECOND);
        let kill_at = |grace| policy(OnLost::Term, grace).kill_at(sigterm_at, kill_deadline);
        assert_eq!(kill_at(SECOND), sigterm_at + SECOND);
        assert_eq!(kill_at(5 * SECOND), sigterm_at + 3 * SECOND);
        assert_eq!(StopPolicy::kill_deadline(&HoldState::Lost(String::new())), None);
    }

    #[test]
    fn a_command_is_stopped_and_killed_before_its_lease_ends() {
        for ttl in [1, 2, 3, 10, 60, 86_400].map(|seconds| seconds * SECOND) {
            for grace in [0, 1, 5, 600].map(|seconds| seconds * SECOND) {
                let stop = policy(OnLost::Term, grace).stop_after(ttl);
                assert!(stop < StopPolicy::kill_after(ttl) && StopPolicy::kill_after(ttl) < ttl);
                assert!(stop >= ttl * 2 / 3);
            }
        }
    }

    #[test]
    fn exit_codes_are_those_of_shells() {
        assert_eq!(code(ExitStatus::from_raw(3 << 8)), 3);
        assert_eq!(code(ExitStatus::from_raw(15)), 128 + 15);
    }
}
