//! Gives a command that runs under a lock access to the terminal.
//!
//! The command has its own process group, and only one group, the foreground, can use a terminal. So the system
//! stops a command that reads from the terminal, while it holds the lock. [`Terminal::serve`] then
//! moves it to the foreground and continues it. A command that does not read stays in the background: Ctrl-C then
//! reaches both the calling script and this process, which forwards it to the command.
//!
//! Ctrl-Z stops neither of them, because a stopped process would not renew the lease, and a stopped command
//! would hold the lock for nothing.

use std::convert::Infallible;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgrp, kill_current_process_group, kill_process_group};

use super::signals;

/// How often a wrapper in the background checks whether `fg` has moved it to the foreground. A shell sends no signal
/// for that to a process that runs.
const FOREGROUND_INTERVAL: Duration = Duration::from_millis(100);

pub struct Terminal {
    /// `None` if this process has no terminal.
    tty: Option<File>,
    /// Whether the command is stopped.
    is_stopped: bool,
    /// Whether the command is in the foreground.
    is_in_foreground: bool,
}

impl Terminal {
    pub fn new() -> Terminal {
        // The system sends SIGTTOU to a background process that takes the terminal back.
        for signal in [libc::SIGTSTP, libc::SIGTTOU] {
            signals::set_ignored(signal, true);
        }
        let tty = File::options().read(true).write(true).open("/dev/tty").ok();
        Terminal { tty, is_stopped: false, is_in_foreground: false }
    }

    /// Records that the system has stopped the command.
    pub fn on_stopped(&mut self) {
        self.is_stopped = true;
    }

    /// Continues the process group `command` if it is stopped, now or once this process is in the foreground.
    pub async fn serve(&mut self, command: Option<Pid>) -> Infallible {
        loop {
            if let Some(command) = command {
                self.resume_if_stopped(command);
            }
            if !self.is_stopped || self.tty.is_none() {
                return std::future::pending().await;
            }
            tokio::time::sleep(FOREGROUND_INTERVAL).await;
        }
    }

    fn resume_if_stopped(&mut self, command: Pid) {
        let Some(tty) = self.tty.as_ref().filter(|_| self.is_stopped) else { return };
        let foreground = foreground(tty);
        if foreground == Some(getpgrp()) {
            self.is_in_foreground = put_into_foreground(tty, command);
        } else if foreground != Some(command) {
            return;
        }
        self.is_stopped = false;
        // This fails only if the group has ended.
        _ = kill_process_group(command, Signal::CONT);
    }

    /// Takes the terminal back after the command has exited. `signal` is the signal that ended it.
    pub fn take_back(&mut self, signal: Option<i32>) {
        let Some(tty) = self.tty.as_ref().filter(|_| self.is_in_foreground) else { return };
        put_into_foreground(tty, getpgrp());
        self.is_in_foreground = false;
        if signal == Some(libc::SIGINT) {
            // Only the command has received the Ctrl-C, but it is also meant for a calling script.
            _ = kill_current_process_group(Signal::INT);
        }
    }
}

fn foreground(tty: &File) -> Option<Pid> {
    // SAFETY: the descriptor is open.
    let group = unsafe { libc::tcgetpgrp(tty.as_raw_fd()) };
    Pid::from_raw(group.max(0))
}

fn put_into_foreground(tty: &File, group: Pid) -> bool {
    // SAFETY: the descriptor is open.
    unsafe { libc::tcsetpgrp(tty.as_raw_fd(), group.as_raw_nonzero().get()) == 0 }
}
