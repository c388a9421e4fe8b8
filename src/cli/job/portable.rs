//! The job on other systems than Linux: the command and its process group. This needs only POSIX.
//!
//! A process that leaves the group is out of reach. Orphans become children of process 1, so their end is not
//! reported, and timeouts stop while the machine sleeps. So the guard looks at the group and the clock regularly.

use std::ffi::{c_int, c_void};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::system::{Events, System};
use super::{processes, signals};
use crate::cli::boot_time::BootTime;

/// How late the guard can notice the end of the job's group, or a deadline that has passed while the machine slept.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

const NOT_RECEIVED: i32 = -1;
/// For each signal that was received and not yet taken, the process id of its sender, or 0.
static SENDERS: [AtomicI32; *signals::ALL.end() as usize + 1] =
    [const { AtomicI32::new(NOT_RECEIVED) }; _];

pub struct Portable;

impl System for Portable {
    fn prepare_wrapper(&self) -> io::Result<()> {
        Ok(())
    }

    fn prepare_guard(&self) -> io::Result<Box<dyn Events>> {
        Ok(Box::new(Handlers::install()?))
    }

    fn prepare_command(&self) -> io::Result<()> {
        Ok(())
    }

    fn finds_all(&self) -> bool {
        false
    }

    fn warning(&self) -> Option<&'static str> {
        None
    }

    fn descendants(&self, child: Option<Pid>, _: &dyn Fn(Pid) -> bool) -> Vec<Pid> {
        // Once a child is collected, another process may get its id.
        let only_look = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        Vec::from_iter(child.filter(|child| waitid(WaitId::Pid(*child), only_look).is_ok()))
    }

    fn is_in_job(&self, process: Pid, group: Option<Pid>) -> bool {
        group.is_some() && processes::group_of(process) == group
    }

    fn has_leftovers(&self, group: Option<Pid>) -> bool {
        group.is_some()
    }
}

/// Receives the signals that are passed on, those of a terminal, and SIGCHLD. Their handler runs only within the methods
/// of [`Events`].
struct Handlers {
    /// All other signals, which stay blocked.
    others: libc::sigset_t,
}

impl Handlers {
    fn install() -> io::Result<Handlers> {
        let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = record;
        // SAFETY: all zeros are a valid `sigaction`.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = handler as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO;
        let mut others = signals::full_set();
        for signal in signals::passed().chain(signals::STOPPING).chain([libc::SIGCHLD]) {
            // SAFETY: the handler only stores an atomic number.
            if unsafe { libc::sigaction(signal, &action, std::ptr::null_mut()) } != 0 {
                return Err(io::Error::last_os_error());
            }
            // SAFETY: the set is initialized.
            unsafe { libc::sigdelset(&mut others, signal) };
        }
        Ok(Handlers { others })
    }

    /// Runs the handler for the pending signals, and for those that arrive during `work`.
    fn receive_during<T>(&self, work: impl FnOnce() -> T) -> T {
        let all = signals::set_blocked(&self.others);
        let result = work();
        signals::set_blocked(&all);
        result
    }
}

impl Events for Handlers {
    fn next_signal(&self) -> Option<(i32, Option<Pid>)> {
        self.receive_during(|| {});
        (0..).zip(&SENDERS).find_map(|(signal, sender)| {
            let sender = sender.swap(NOT_RECEIVED, Ordering::Relaxed);
            (sender != NOT_RECEIVED).then(|| (signal, Pid::from_raw(sender)))
        })
    }

    fn wait(&self, socket: Option<&UnixStream>, time: BootTime) -> io::Result<()> {
        let mut sources = Vec::from_iter(socket.map(|socket| PollFd::new(socket, PollFlags::IN)));
        let limit = Timespec::try_from(time.remaining().min(CHECK_INTERVAL)).expect("it is short");
        let polled = self.receive_during(|| {
            // A signal between this check and the call waits for the end of the interval.
            let has_signal = SENDERS.iter().any(|it| it.load(Ordering::Relaxed) != NOT_RECEIVED);
            if has_signal { Ok(0) } else { poll(&mut sources, Some(&limit)) }
        });
        match polled {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

extern "C" fn record(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: with `SA_SIGINFO`, the system passes a valid structure.
    let sender = unsafe { (*info).si_pid() };
    if let Some(slot) = usize::try_from(signal).ok().and_then(|at| SENDERS.get(at)) {
        slot.store(sender.max(0), Ordering::Relaxed);
    }
}
