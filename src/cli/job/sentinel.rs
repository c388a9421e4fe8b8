//! Notices the signals that a terminal sends to the command's process group.
//!
//! The command's state does not show them. It may handle Ctrl-C and exit with 0, and it may run on while its child is
//! stopped for a read, as `timeout` does. So at a terminal, that group has a further process, which blocks all signals
//! and reports them.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, setpgid, waitpid};

use super::guard::{Report, send};
use super::signals;
use super::system::System;
use crate::cli::boot_time::BootTime;

/// Each wait needs an end, although nothing is due then.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

pub struct Sentinel {
    process: Pid,
    /// The process ends when this is closed.
    socket: UnixStream,
}

impl Sentinel {
    /// Starts a process that reports to `wrapper`. The caller must have one thread, and block all signals.
    pub fn start(system: &dyn System, wrapper: &UnixStream) -> io::Result<Sentinel> {
        let (socket, sentinels_socket) = UnixStream::pair()?;
        // SAFETY: the process has one thread, so the child may do anything.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                drop(socket);
                // Before the command runs, a failure keeps it from starting. Afterwards it stops the job.
                let signal = watch(system, &sentinels_socket, wrapper);
                // SAFETY: the child must not return into the guard's code.
                unsafe { libc::_exit(signal.unwrap_or(libc::SIGKILL)) }
            }
            id => Ok(Sentinel { process: Pid::from_raw(id).expect("it is positive"), socket }),
        }
    }

    /// Returns the call with which the command's process takes the sentinel into its group. It makes that call before
    /// it runs its program, so no signal is missed.
    pub fn invitation(&self) -> io::Result<impl Fn() -> io::Result<()> + use<>> {
        let socket = self.socket.try_clone()?;
        Ok(move || {
            (&socket).write_all(&getpid().as_raw_pid().to_ne_bytes())?;
            (&socket).read_exact(&mut [0])
        })
    }

    pub fn process(&self) -> Pid {
        self.process
    }

    /// Ends the process, which must not have been collected. Returns the last signal that has asked its group to end.
    pub fn finish(self) -> Option<i32> {
        drop(self.socket);
        // It may have been stopped with its group. This cannot fail for a child.
        _ = kill_process(self.process, Signal::CONT);
        let ended = waitpid(Some(self.process), WaitOptions::UNTRACED).ok().flatten();
        let signal = ended.and_then(|(_, status)| status.exit_status()).unwrap_or(libc::SIGKILL);
        (signal != 0).then_some(signal)
    }
}

/// Runs in the new process until `guard` is closed. Returns the last signal that has asked the group to end, or 0.
fn watch(system: &dyn System, mut guard: &UnixStream, wrapper: &UnixStream) -> io::Result<i32> {
    let events = system.prepare_guard()?;
    let mut group = [0; size_of::<i32>()];
    guard.read_exact(&mut group)?;
    setpgid(None, Pid::from_raw(i32::from_ne_bytes(group)))?;
    guard.write_all(&[0])?;
    guard.set_nonblocking(true)?;
    let mut ending = 0;
    loop {
        // Nothing more is written, so any other result means the end.
        let is_open = guard.read(&mut [0]).is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
        while let Some((signal, sender)) = events.next_signal() {
            match signal {
                _ if signals::STOPPING.contains(&signal) => send(wrapper, &Report::WantsTerminal),
                _ if signals::was_ignored(signal) => {}
                libc::SIGINT | libc::SIGQUIT if sender.is_none() => {
                    ending = signal;
                    send(wrapper, &Report::Typed(signal));
                }
                libc::SIGHUP | libc::SIGINT | libc::SIGQUIT => ending = signal,
                _ => {}
            }
        }
        if !is_open {
            return Ok(ending);
        }
        events.wait(Some(guard), BootTime::now() + LONGEST_WAIT)?;
    }
}
