//! The job on Linux: all descendants of the guard, which adopts their orphans.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal, getpid, set_child_subreaper, set_parent_process_death_signal};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::system::{Events, System};
use super::{processes, signals, tree};
use crate::cli::boot_time::BootTime;

/// The guard's name in process lists. It does not contain "holdfast", so that `killall holdfast` spares the guard.
const GUARD_NAME: &std::ffi::CStr = c"lock-guard";

pub struct Linux;

impl System for Linux {
    /// If the guard is killed, the job's processes become children of the wrapper.
    fn prepare_wrapper(&self) -> io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    fn prepare_guard(&self) -> io::Result<Box<dyn Events>> {
        set_child_subreaper(Some(getpid()))?;
        rustix::thread::set_name(GUARD_NAME)?;
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        Ok(Box::new(Descriptors { signals: SignalFile::open()?, timer }))
    }

    /// This ends at least the command if the wrapper and the guard are killed together.
    fn prepare_command(&self) -> io::Result<()> {
        Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
    }

    fn finds_all(&self) -> bool {
        tree::is_visible()
    }

    fn warning(&self) -> Option<&'static str> {
        let text = "/proc is not mounted: only the command's own process group can be stopped";
        (!tree::is_visible()).then_some(text)
    }

    fn descendants(&self, _: Option<Pid>, is_excluded: &dyn Fn(Pid) -> bool) -> Vec<Pid> {
        tree::descendants(is_excluded)
    }

    fn is_in_job(&self, process: Pid, _: Option<Pid>) -> bool {
        tree::descendants(&|_| false).contains(&process)
    }

    fn has_leftovers(&self, _: Option<Pid>) -> bool {
        processes::reap(|_, _| {})
    }
}

struct Descriptors {
    signals: SignalFile,
    /// It also expires while the machine is suspended.
    timer: OwnedFd,
}

impl Events for Descriptors {
    fn next_signal(&self) -> Option<(i32, Option<Pid>)> {
        self.signals.next()
    }

    fn wait(&self, socket: Option<&UnixStream>, time: BootTime) -> io::Result<()> {
        let once = Itimerspec { it_interval: Timespec::default(), it_value: time.timespec() };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        let mut sources = vec![
            PollFd::new(&self.timer, PollFlags::IN),
            PollFd::new(&self.signals, PollFlags::IN),
        ];
        sources.extend(socket.map(|socket| PollFd::new(socket, PollFlags::IN)));
        rustix::io::retry_on_intr(|| poll(&mut sources, None))?;
        Ok(())
    }
}

/// A file from which a process reads the signals that it blocks. After a fork, each process reads its own.
pub struct SignalFile(File);

impl SignalFile {
    pub fn open() -> io::Result<SignalFile> {
        let flags = libc::SFD_CLOEXEC | libc::SFD_NONBLOCK;
        // SAFETY: the set is initialized, and the new descriptor has no other owner.
        unsafe {
            match libc::signalfd(-1, &signals::full_set(), flags) {
                -1 => Err(io::Error::last_os_error()),
                descriptor => Ok(SignalFile(File::from_raw_fd(descriptor))),
            }
        }
    }

    /// Takes a pending signal, with its sender if that is a process.
    pub fn next(&self) -> Option<(i32, Option<Pid>)> {
        let mut bytes = [0; size_of::<libc::signalfd_siginfo>()];
        (&self.0).read_exact(&mut bytes).ok()?;
        // SAFETY: the kernel has written this structure, which consists of integers.
        let info: libc::signalfd_siginfo = unsafe { std::mem::transmute(bytes) };
        let sender = Pid::from_raw(info.ssi_pid.cast_signed().max(0));
        Some((info.ssi_signo.cast_signed(), sender))
    }
}

impl AsFd for SignalFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
