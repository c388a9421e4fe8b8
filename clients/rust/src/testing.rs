//! A real, temporary member for the tests of your program.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let member = holdfast_client::testing::Member::start_isolated()?;
//! let hf = member.config().connect().await?;
//! let held = hf.lock("job").acquire().await?;
//! member.take_away("job")?;
//! held.lost().await;
//! # Ok(()) }
//! ```

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use crate::config::Config;
use crate::flight::locked;
use crate::redirect;

const CURE: &str = "put the binary `holdfast` on the path, or name it in HOLDFAST_BIN";

/// A cluster of one. It has no files, and ends when this is dropped, or with this process at the latest.
///
/// Its methods block for a few milliseconds, and fail if the member has ended.
#[derive(Debug)]
pub struct Member {
    process: Mutex<Child>,
    endpoint: String,
}

impl Member {
    /// Runs the program in `HOLDFAST_BIN`, or else `holdfast` on the path.
    pub fn start() -> io::Result<Member> {
        Member::run(false)
    }

    /// As [`Member::start`], for a test that must not reach a real cluster.
    ///
    /// While it runs, no client of this process reaches another cluster. Unless its endpoints name a `Member`, a new
    /// client connects to the member that its thread has started, or else to the only one. This fails if a client of
    /// another cluster is open already.
    ///
    /// Declare it first in the test, so that it is dropped last. A clean-up that connects after that is not isolated.
    pub fn start_isolated() -> io::Result<Member> {
        Member::run(true)
    }

    fn run(redirects: bool) -> io::Result<Member> {
        let program = std::env::var_os("HOLDFAST_BIN").filter(|it| !it.is_empty());
        let mut command = Command::new(program.unwrap_or_else(|| "holdfast".into()));
        let failed = |it: io::Error| {
            io::Error::new(it.kind(), format!("cannot start a member: {it}; {CURE}"))
        };
        let process =
            command.arg("test-member").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let process = process.map_err(failed)?.into();
        let mut member = Member { process, endpoint: String::new() };
        member.endpoint = read_line(&mut locked(&member.process)).map_err(failed)?;
        redirect::add_member(&member.endpoint, redirects)?;
        Ok(member)
    }

    /// Its URL.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The default settings, with this member as the endpoint.
    pub fn config(&self) -> Config {
        Config::default().endpoints([&self.endpoint])
    }

    /// Takes a lock from its holders, as an operator can. Fails if it has none.
    pub fn take_away(&self, name: impl AsRef<[u8]>) -> io::Result<()> {
        let hex: String = name.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        self.command(&format!("take {hex}"))
    }

    /// Closes all connections, and each new one until [`Member::resume`]. Leases continue to expire.
    pub fn interrupt(&self) -> io::Result<()> {
        self.command("interrupt")
    }

    /// Ends an interruption.
    pub fn resume(&self) -> io::Result<()> {
        self.command("resume")
    }

    fn command(&self, line: &str) -> io::Result<()> {
        let mut process = locked(&self.process);
        writeln!(process.stdin.as_ref().expect("it is a pipe"), "{line}")?;
        let answer = read_line(&mut process)?;
        if answer == "ok" { Ok(()) } else { Err(io::Error::other(answer)) }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        redirect::remove_member(&self.endpoint);
        let mut process = locked(&self.process);
        // It may have ended already.
        _ = process.kill().and_then(|()| process.wait());
    }
}

/// The member writes one line at a time, so the buffer keeps nothing back.
fn read_line(process: &mut Child) -> io::Result<String> {
    let line = BufReader::new(process.stdout.as_mut().expect("it is a pipe")).lines().next();
    line.unwrap_or_else(|| Err(io::Error::other("the member has ended")))
}
