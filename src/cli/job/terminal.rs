//! Shares the terminal between the job and the wrapper's callers, as if they were one process group.
//!
//! The command has its own group, and only one group, the foreground, can use a terminal. Some programs check that
//! instead of trying, as Ansible does before it asks a question. So the command starts in the foreground where it
//! [can](Terminal::access). Afterwards the terminal goes to whichever of the two groups the system stops for using it.
//! Ctrl-C reaches only the foreground, so the wrapper passes it on in both directions.
//!
//! Ctrl-Z stops neither the wrapper nor the job, because a stopped wrapper would not renew the lease, and a stopped job
//! would hold the lock for nothing.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_current_process_group, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{self, SignalKind};

use super::{processes, signals};

/// How often a wrapper in the background checks whether `fg` has moved it to the foreground. A shell sends no signal
/// for that to a process that runs.
const INTERVAL: Duration = Duration::from_millis(100);
/// For how many intervals a stopped job is continued. `su`, editors and pagers stop themselves a moment after the signal.
const CONTINUATIONS: u8 = 10;

/// What a job has of the terminal when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    NoTerminal,
    OnDemand,
    Foreground,
}

/// The controlling terminal, and the wrapper's process group.
pub struct Tty {
    file: File,
    callers: Pid,
}

impl Tty {
    /// `None` without a terminal, or if the group began in an outer namespace and so could not get it back. The caller
    /// must be in the wrapper's group.
    pub fn open() -> Option<Tty> {
        let file = File::options().read(true).write(true).open("/dev/tty").ok()?;
        Some(Tty { file, callers: processes::group_of(getpid())? })
    }

    /// Whether the wrapper is in the foreground.
    pub fn is_ours(&self) -> bool {
        self.foreground() == Some(self.callers)
    }

    /// Moves the group `job` to the foreground if the wrapper is there. Returns whether it has done so.
    pub fn lend(&self, job: Pid) -> bool {
        self.is_ours() && self.put_into_foreground(job)
    }

    /// Undoes [`Tty::lend`], unless a shell has taken the terminal meanwhile. A job that has ended may have left it with
    /// another of its groups.
    pub fn take_back(&self, job: Option<Pid>) {
        let is_lent = |group| Some(group) == job || !processes::has_processes(group);
        if self.foreground().is_some_and(is_lent) && self.put_into_foreground(self.callers) {
            // A pager may have been stopped. This fails only if the group has ended.
            _ = kill_process_group(self.callers, Signal::CONT);
        }
    }

    fn foreground(&self) -> Option<Pid> {
        // SAFETY: the descriptor is open.
        Pid::from_raw(unsafe { libc::tcgetpgrp(self.file.as_raw_fd()) }.max(0))
    }

    fn put_into_foreground(&self, group: Pid) -> bool {
        // SAFETY: the descriptor is open.
        let put = || unsafe { libc::tcsetpgrp(self.file.as_raw_fd(), group.as_raw_pid()) == 0 };
        signals::in_background(put)
    }
}

/// The wrapper's side, for one run of a job.
pub struct Terminal {
    tty: Tty,
    /// SIGTTIN and SIGTTOU, which the wrapper's group gets when one of its processes needs the terminal.
    demands: [unix::Signal; 2],
    /// Whether the job is stopped, and waits for the terminal.
    is_wanted: bool,
    continuations: u8,
    /// Whether the job has had the terminal.
    was_lent: bool,
    has_passed_interrupt: bool,
}

impl Terminal {
    /// `None` if this process has no terminal.
    pub fn open() -> io::Result<Option<Terminal>> {
        signals::set_ignored(libc::SIGTSTP, true);
        let Some(tty) = Tty::open() else { return Ok(None) };
        let stream = |signal| unix::signal(SignalKind::from_raw(signal));
        let demands = [stream(libc::SIGTTIN)?, stream(libc::SIGTTOU)?];
        // A pipe may lead to a pager, which takes the terminal back, but is stopped for a moment with its whole group.
        // If that includes a calling script, the user's shell suspends it. There is none if this process leads the group.
        let can_start_there = io::stdout().is_terminal() || tty.callers == getpid();
        let was_lent = io::stdin().is_terminal() && can_start_there && tty.is_ours();
        let (is_wanted, continuations, has_passed_interrupt) = Default::default();
        Ok(Some(Terminal {
            tty,
            demands,
            is_wanted,
            continuations,
            was_lent,
            has_passed_interrupt,
        }))
    }

    /// What the job gets at its start. It takes the foreground itself, before its program runs.
    pub fn access(&self) -> Access {
        if self.was_lent { Access::Foreground } else { Access::OnDemand }
    }

    /// Records that the system has stopped a process of the job.
    pub fn on_stopped(&mut self) {
        self.is_wanted = true;
    }

    /// Passes a key that only the job has received on to the callers, such as a script or the rest of a pipeline.
    pub fn on_typed(&mut self, signal: i32) {
        self.has_passed_interrupt |= signal == libc::SIGINT;
        if let Some(named) = Signal::from_named_raw(signal) {
            // The wrapper would pass it to the job again. A signal to one's own group cannot fail.
            _ = signals::ignoring(signal, || kill_current_process_group(named));
        }
    }

    /// Moves the terminal between the process group `job` and the callers.
    pub async fn serve(&mut self, job: Pid) -> Infallible {
        loop {
            if self.is_wanted {
                self.was_lent |= self.tty.lend(job);
            }
            if self.tty.foreground() == Some(job) {
                if std::mem::take(&mut self.is_wanted) {
                    self.continuations = CONTINUATIONS;
                }
                if self.continuations > 0 {
                    // This fails only if the group has ended.
                    _ = kill_process_group(job, Signal::CONT);
                }
            }
            self.continuations = self.continuations.saturating_sub(1);
            let [reads, writes] = &mut self.demands;
            tokio::select! {
                _ = reads.recv() => {}
                _ = writes.recv() => {}
                () = tokio::time::sleep(INTERVAL), if self.is_wanted || self.continuations > 0 => continue,
            }
            if self.was_lent {
                self.tty.take_back(Some(job));
            }
        }
    }

    /// Takes the terminal back from a job that has ended. `is_interrupted`: SIGINT has ended its command, and has not come
    /// from the wrapper.
    pub fn close(mut self, job: Option<Pid>, is_interrupted: bool) {
        if !self.was_lent {
            return;
        }
        self.tty.take_back(job);
        // The job had lent the terminal to another of its groups, as a second `holdfast lock` does.
        if is_interrupted && !self.has_passed_interrupt {
            self.on_typed(libc::SIGINT);
        }
    }
}

/// Ends this process by SIGINT if it is in the foreground of a terminal. After Ctrl-C, bash continues a script whose
/// command has exited, even with the code 130.
pub fn end_as_interrupted() {
    if !signals::was_ignored(libc::SIGINT) && Tty::open().is_some_and(|tty| tty.is_ours()) {
        signals::set_ignored(libc::SIGINT, false);
        // SAFETY: the call takes only a number. It returns only in process 1, which then exits as usual.
        unsafe { libc::raise(libc::SIGINT) };
    }
}
