//! What wrapper and guard need from the operating system, where that differs between Linux and the others.

use std::io;
use std::os::unix::net::UnixStream;

use rustix::process::Pid;

use crate::cli::boot_time::BootTime;

/// How the processes of a job are found.
pub trait System: Sync {
    /// Prepares the wrapper, before it starts the guard.
    fn prepare_wrapper(&self) -> io::Result<()>;

    /// Prepares the guard or its sentinel, which has one thread and blocks all signals.
    fn prepare_guard(&self) -> io::Result<Box<dyn Events>>;

    /// Prepares the command's process, before it runs its program.
    fn prepare_command(&self) -> io::Result<()>;

    /// Whether [`System::descendants`] finds them all. Otherwise the job is reached only through its process group.
    fn finds_all(&self) -> bool;

    /// Says why fewer processes can be stopped than the manual promises, if that is so.
    fn warning(&self) -> Option<&'static str>;

    /// The descendants of this process that can be found, without the excluded ones and theirs. They include `child`,
    /// until that is collected.
    fn descendants(&self, child: Option<Pid>, is_excluded: &dyn Fn(Pid) -> bool) -> Vec<Pid>;

    /// For the guard: whether `process` belongs to the job, whose command has this process `group`.
    fn is_in_job(&self, process: Pid, group: Option<Pid>) -> bool;

    /// For the guard: whether the command has left any process. `group` is the command's, as long as that exists.
    fn has_leftovers(&self, group: Option<Pid>) -> bool;
}

/// What the guard waits for. All signals are blocked before and after each call.
pub trait Events {
    /// Takes a pending signal, with its sender if that is a process.
    fn next_signal(&self) -> Option<(i32, Option<Pid>)>;

    /// Waits for a signal, for input on `socket`, for the end of the job, or until `time`, which also passes while the
    /// machine is suspended. It may return earlier.
    fn wait(&self, socket: Option<&UnixStream>, time: BootTime) -> io::Result<()>;
}

#[cfg(target_os = "linux")]
pub fn current() -> &'static dyn System {
    // For the tests. A program without assertions has neither this variable nor the portable code.
    #[cfg(debug_assertions)]
    if std::env::var_os("HOLDFAST_TEST_GUARD").is_some_and(|name| name == "portable") {
        return &super::portable::Portable;
    }
    &super::linux::Linux
}

#[cfg(not(target_os = "linux"))]
pub fn current() -> &'static dyn System {
    &super::portable::Portable
}
