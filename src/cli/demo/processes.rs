//! The processes and the folder of a demo, none of which outlives it.
//!
//! The kernel kills each child when the demo ends, however it ends. The folder belongs to a *keeper*: one more process,
//! which reads from a pipe. The demo and all its children have the other end, so the keeper reads the end of the pipe
//! when the last of them is gone, and then removes the folder.
//!
//! On macOS the demo must kill its children itself, so they stay if it receives KILL.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io::{self, BufRead, BufReader, PipeWriter, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, getpid, getppid, kill_process_group};

use crate::cli::job::signals;

/// A temporary folder. Dropping it waits until its processes have ended and it is removed, so drop those first.
pub struct Folder {
    path: PathBuf,
    keeper: Child,
    /// `None` once it is being dropped.
    lifetime: Option<PipeWriter>,
}

/// A child of the demo. Dropping it kills it.
pub struct Process(Child);

impl Folder {
    pub fn create() -> io::Result<Folder> {
        let (end, lifetime) = io::pipe()?;
        let mut command = this_program()?;
        command.args(["demo", "--keep-folder"]).stdin(end).stdout(Stdio::piped());
        let ignore_signals = || {
            signals::ENDING.into_iter().for_each(|signal| signals::set_ignored(signal, true));
            Ok(())
        };
        // SAFETY: `signal` is allowed between fork and exec.
        let mut keeper = unsafe { command.pre_exec(ignore_signals) }.spawn()?;
        let mut path = Vec::new();
        BufReader::new(keeper.stdout.take().expect("it is piped")).read_until(0, &mut path)?;
        if path.pop() != Some(0) {
            keeper.wait()?;
            return Err(io::Error::other("set TMPDIR to a folder that you may write to"));
        }
        Ok(Folder { path: OsString::from_vec(path).into(), keeper, lifetime: Some(lifetime) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs this program in the folder, without the user's variables, which could configure it. The calling thread
    /// must last as long as the demo.
    pub fn spawn(&self, arguments: &[String], stderr: Stdio) -> io::Result<Process> {
        let lifetime = self.lifetime.as_ref().expect("it is set until the drop").try_clone()?;
        let mut command = this_program()?;
        command.args(arguments).env_clear().current_dir(&self.path).stdin(lifetime).stderr(stderr);
        let demo = getpid();
        let end_with_demo = move || {
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            if getppid() == Some(demo) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        };
        // SAFETY: these are plain system calls, and nothing is allocated.
        unsafe { command.pre_exec(end_with_demo) }.spawn().map(Process)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.lifetime = None;
        if !self.keeper.wait().is_ok_and(|status| status.success()) {
            // The keeper was killed, or has reported why it failed.
            _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// In its own process group, so that the signals of a terminal reach only the demo.
fn this_program() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.process_group(0);
    Ok(command)
}

/// The keeper's work: creates a folder, prints its path, and removes it when standard input ends.
#[allow(clippy::disallowed_methods, reason = "commands are not simulated")]
pub fn keep_folder() -> io::Result<()> {
    let name = format!("holdfast-demo-{:08x}", rand::random::<u32>());
    let path = std::path::absolute(std::env::temp_dir().join(name))?;
    let about = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    DirBuilder::new().mode(0o700).create(&path).map_err(about)?;
    let mut out = io::stdout();
    let printed = out.write_all(&[path.as_os_str().as_bytes(), b"\0"].concat());
    let waited =
        printed.and(out.flush()).and_then(|()| io::copy(&mut io::stdin(), &mut io::sink()));
    fs::remove_dir_all(&path).map_err(about)?;
    waited.map(drop)
}

impl Process {
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// `None` while it runs or is paused.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }

    /// Signals the process and its children. Has no effect if it has ended.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            // This cannot fail for a child that was not collected.
            _ = kill_process_group(Pid::from_child(&self.0), signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        _ = self.0.wait();
    }
}
