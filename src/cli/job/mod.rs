//! Runs a job, which is a command with all processes that it starts, only while a lock is held.
//!
//! ```text
//! wrapper               holds the lock, receives signals, prints messages          wrapper.rs, terminal.rs
//!   guard               enforces the deadlines that the wrapper sends              guard.rs, stop.rs
//!     command ...       the job                                                    spawn.rs, processes.rs
//!     sentinel          at a terminal: reports the signals to the job's group      sentinel.rs
//! ```
//!
//! Invariant: the job ends before the lease can expire as long as one of wrapper and guard runs. The guard stops the
//! job when the wrapper ends or stalls. The wrapper kills it when the guard ends or misses the last deadline.
//!
//! Only Linux lets a process adopt the orphans among its descendants (`linux.rs`). Elsewhere the job is only the
//! command's process group (`portable.rs`). `system.rs` lists all that differs between the two.

mod guard;
mod input;
#[cfg(target_os = "linux")]
pub(super) mod linux;
#[cfg(any(not(target_os = "linux"), debug_assertions))]
mod portable;
pub(super) mod processes;
mod sentinel;
pub(super) mod signals;
mod spawn;
mod state;
mod stop;
mod system;
pub(super) mod systemd;
mod terminal;
#[cfg(target_os = "linux")]
pub(super) mod tree;
mod wrapper;

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

pub use signals::{Signals, in_background};
pub use state::{HoldState, wait_until};
pub use stop::{OnLost, StopPolicy};
pub use terminal::end_as_interrupted;
pub use wrapper::Job;

/// Whether a job can run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Plain,
    /// An attempt of `--once`, which may be followed by another. It is no success if it was interrupted.
    Attempt,
}

/// How a job ended.
#[derive(Debug)]
pub enum Outcome {
    Exited(ExitStatus),
    NotStarted {
        reason: String,
        is_missing: bool,
    },
    /// The lock was lost, or may have been lost. The user was informed.
    Lost,
}

/// The exit code of a command, in the convention of shells.
pub fn code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_shells() {
        assert_eq!(code(ExitStatus::from_raw(3 << 8)), 3);
        assert_eq!(code(ExitStatus::from_raw(15)), 128 + 15);
    }
}
