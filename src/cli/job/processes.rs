//! Signals and collects processes, with calls that every Unix has.

use std::collections::BTreeSet;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, kill_process, kill_process_group, wait,
};

/// Sends `signals` once to each of `processes`, and to the job's own process group `command`. Returns a process that
/// may not be signalled, if there is one.
///
/// A group that the job has for itself is signalled as a whole, which also reaches a process that is just being
/// started. Other groups of this session may have processes that do not belong to the job.
pub fn signal(processes: &[Pid], command: Option<Pid>, signals: &[Signal]) -> Option<Pid> {
    let (mut groups, mut singles) = (BTreeSet::from_iter(command.map(Pid::as_raw_pid)), Vec::new());
    let session = session_of(None);
    for process in processes {
        match group_of(*process) {
            Some(group) if Some(group) == command || session_of(Some(*process)) != session => {
                groups.insert(group.as_raw_pid());
            }
            _ => singles.push(*process),
        }
    }
    // A process may have ended meanwhile. Missing permissions are looked for below.
    for signal in signals {
        for group in groups.iter().copied().filter_map(Pid::from_raw) {
            _ = kill_process_group(group, *signal);
        }
        for process in &singles {
            _ = kill_process(*process, *signal);
        }
    }
    let is_protected =
        |process: &&Pid| rustix::process::test_kill_process(**process) == Err(Errno::PERM);
    processes.iter().find(is_protected).copied()
}

/// Whether `group` has any process. Once it has none, another process may get its id.
pub fn has_processes(group: Pid) -> bool {
    rustix::process::test_kill_process_group(group) != Err(Errno::SRCH)
}

/// Whether `group` has only processes that may not be signalled. macOS counts those that have ended among them, until
/// they are collected.
pub fn is_protected(group: Pid) -> bool {
    rustix::process::test_kill_process_group(group) == Err(Errno::PERM)
}

/// Collects the children that have ended or stopped, and passes each to `changed`. Returns whether any child is
/// left.
pub fn reap(mut changed: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            Ok(Some((child, status))) => changed(child, status),
            Ok(None) => return true,
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
}

/// `None` if the process has ended, or its group began in an outer namespace.
pub fn group_of(process: Pid) -> Option<Pid> {
    // SAFETY: the call takes and returns a number. rustix cannot return 0, which means an outer namespace.
    Pid::from_raw(unsafe { libc::getpgid(process.as_raw_pid()) }.max(0))
}

/// As [`group_of`]; `None` means this process.
pub fn session_of(process: Option<Pid>) -> Option<Pid> {
    // SAFETY: as in `group_of`.
    Pid::from_raw(unsafe { libc::getsid(Pid::as_raw(process)) }.max(0))
}
