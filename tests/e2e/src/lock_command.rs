//! `holdfast lock` and `holdfast elect` as processes that hold their grant until they are
//! signalled.

use std::io::{BufRead, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::addresses::Addresses;
use crate::program::command;

/// A running command. It ends by itself when it loses the lock or the cluster.
#[derive(Debug)]
pub struct LockCommand {
    child: Child,
    printed: Lines<BufReader<ChildStdout>>,
}

impl LockCommand {
    /// Runs `program` with these arguments, such as `lock NAME`, against all members.
    pub fn start(program: &Path, cluster: &Addresses, arguments: &[&str]) -> LockCommand {
        let endpoints = cluster.endpoints();
        let mut child = command(program)
            .args(arguments)
            .args(["--endpoints", &endpoints.join(",")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|e| panic!("cannot run {}: {e}", program.display()));
        let printed = BufReader::new(child.stdout.take().expect("piped")).lines();
        LockCommand { child, printed }
    }

    /// Blocks until the command holds the lock, and returns its key and fencing token; `None` if the
    /// command ended without it.
    pub fn granted(&mut self) -> Option<(String, i64)> {
        let mut line = || self.printed.next()?.ok();
        let (key, fence) = (line()?, line()?);
        let token = fence.rsplit_once('=').and_then(|(_, token)| token.parse().ok());
        Some((key, token.unwrap_or_else(|| panic!("not NAME=TOKEN: {fence}"))))
    }

    /// Whether the command has not ended yet.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("a child can be waited for").is_none()
    }

    /// Sends SIGTERM, waits for the command, and returns its exit code: 0 if it held the lock until
    /// then.
    pub fn release(mut self) -> Option<i32> {
        if self.is_running() {
            kill_process(Pid::from_child(&self.child), Signal::TERM).expect("it can be signalled");
        }
        self.child.wait().expect("a child can be waited for").code()
    }
}
