//! Notices the signals that a terminal sends to the command.
//!
//! While the command is in the foreground, Ctrl-C reaches only its process group. If the command then exits normally,
//! it would seem to have ended by itself, and the rest of the job would run on without the lock. So a process in that
//! group blocks all signals, and reports at the end whether one of them is pending.

use std::io::{self, PipeWriter, Read};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, setpgid, waitpid};

use super::signals;

const FROM_TERMINAL: [i32; 3] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT];

pub struct Sentinel {
    process: Pid,
    /// The process ends when this is closed.
    lifetime: PipeWriter,
}

impl Sentinel {
    /// Starts a process in `group`. The caller must have one thread, and block all signals.
    pub fn start(group: Pid) -> io::Result<Sentinel> {
        let (mut end, lifetime) = io::pipe()?;
        // SAFETY: the process has one thread, so the child may do anything.
        let process = match unsafe { libc::fork() } {
            -1 => return Err(io::Error::last_os_error()),
            0 => {
                drop(lifetime);
                // Nothing is ever written, so any result means the end.
                _ = end.read(&mut [0]);
                let was_signalled =
                    FROM_TERMINAL.into_iter().any(|it| is_pending(it) && !signals::was_ignored(it));
                // SAFETY: the child must not return into the guard's code.
                unsafe { libc::_exit(was_signalled.into()) }
            }
            id => Pid::from_raw(id).expect("it is positive"),
        };
        setpgid(Some(process), Some(group))?;
        Ok(Sentinel { process, lifetime })
    }

    pub fn process(&self) -> Pid {
        self.process
    }

    /// Ends the process, which must not have been collected. Returns whether its group was asked to end.
    pub fn finish(self) -> bool {
        drop(self.lifetime);
        // It may have been stopped with its group. This cannot fail for a child.
        _ = kill_process(self.process, Signal::CONT);
        let ended = waitpid(Some(self.process), WaitOptions::UNTRACED);
        !matches!(ended, Ok(Some((_, status))) if status.exit_status() == Some(0))
    }
}

fn is_pending(signal: i32) -> bool {
    // SAFETY: all zeros are a valid set.
    unsafe {
        let mut pending = std::mem::zeroed();
        libc::sigpending(&mut pending);
        libc::sigismember(&pending, signal) == 1
    }
}
