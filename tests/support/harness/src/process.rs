//! One member's process, which outlives neither its [`Process`] nor the thread that started it.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::{fmt, io};

use rustix::process::{Pid, Signal, kill_process};

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

impl From<ExitStatus> for Exit {
    fn from(status: ExitStatus) -> Exit {
        match (status.code(), status.signal()) {
            (Some(code), _) => Exit::Code(code),
            (None, Some(signal)) => Exit::Signal(signal),
            (None, None) => unreachable!("a process that ended has a code or a signal"),
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exit code {code}"),
            Exit::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

/// A process that prints to a file. Dropping it kills it and waits until it has ended.
#[derive(Debug)]
pub struct Process {
    /// Shared with a cluster's watchdog. The lock keeps a signal from reaching a reused process id.
    child: Arc<Mutex<Child>>,
    log: PathBuf,
}

impl Process {
    /// Runs `command` without input, and appends its output to `log`.
    ///
    /// On Linux the process is killed when the calling thread ends, so a test that is killed leaves no member.
    pub fn spawn(mut command: Command, log: &Path) -> io::Result<Process> {
        #[cfg(target_os = "linux")]
        // SAFETY: the closure makes one system call, which is allowed between fork and exec.
        unsafe {
            std::os::unix::process::CommandExt::pre_exec(&mut command, || {
                Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
            });
        }
        let file = File::options().create(true).append(true).open(log)?;
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Process { child: Arc::new(Mutex::new(child)), log: log.to_owned() })
    }

    pub fn pid(&self) -> u32 {
        self.child().id()
    }

    /// How it ended; `None` while it runs.
    pub fn exit(&self) -> Option<Exit> {
        self.child().try_wait().expect("a child can be waited for").map(Exit::from)
    }

    /// Sends a signal, unless it has ended.
    pub fn signal(&self, signal: Signal) {
        let mut child = self.child();
        if child.try_wait().expect("a child can be waited for").is_none() {
            kill_process(Pid::from_child(&child), signal).expect("a child can be signalled");
        }
    }

    /// The content of its log.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    pub(crate) fn handle(&self) -> Weak<Mutex<Child>> {
        Arc::downgrade(&self.child)
    }

    fn child(&self) -> MutexGuard<'_, Child> {
        self.child.lock().expect("not poisoned")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        self.child().wait().expect("a child can be waited for");
    }
}

/// Empty for a member that has never run.
pub(crate) fn read_log(log: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).into_owned()
}
