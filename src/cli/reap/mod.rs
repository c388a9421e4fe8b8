//! `reap`: frees the locks of a program as soon as the kernel proves that it has ended.
//!
//! ```text
//! reap        starts the program, and ends what it leaves behind             program.rs
//!   program   its library notes each of its leases as a file in the folder   folder.rs
//!   witness   two of them show which signals the program has already         witness.rs
//! reap        after the proof and the delay, ends those leases               free.rs
//! ```
//!
//! Invariant: a lease is ended only after two proofs. No process has the descriptor through which leases are noted
//! (`folder.rs`), and no descendant of the program is left, since one may work without that descriptor. The parent of the
//! program has the second proof from `wait`. Any other process needs one from `scope.rs`.
//!
//! Every failure and every doubt leaves the leases to their TTL, and none keeps the program from running.

#[cfg(target_os = "linux")]
mod folder;
#[cfg(target_os = "linux")]
mod free;
#[cfg(target_os = "linux")]
mod program;
#[cfg(target_os = "linux")]
mod scope;
#[cfg(target_os = "linux")]
mod witness;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::cluster::ClusterOptions;
use super::{duration, notice};

const HELP: &str = "\
The program must use a Holdfast library, `holdfast lock` or `holdfast elect`, and stay in the foreground. When it ends,
its other processes get SIGTERM, and SIGKILL a second later. Then its locks are freed, and recorded as lost in a crash.
If reap is killed too, the next reap with that folder frees them, provided that the killed one was process 1 of a
container, or that its cgroup is empty. If in doubt, reap logs why and lets the locks expire.
If the cluster is unreachable, reap exits after 3s or --command-timeout, and the next reap frees the locks.

reap needs the same endpoints and credentials as the program. Signals, the terminal and the exit code pass through.
Without a program, the exit code is 1 if the folder or the cluster could not be used.

Examples:
  holdfast reap /var/lib/billing -- python3 worker.py
  holdfast reap /var/lib/billing                         only free the locks of programs that have ended";

/// The command line of `reap`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct Options {
    /// Folder on a local file system that survives a restart of the program. reap uses its subfolder holdfast-reap
    dir: PathBuf,

    /// Time between the end of the program and the release of its locks, in which its last requests can arrive
    #[arg(long, default_value = "500ms", value_parser = duration::parse, requires = "program")]
    delay: Duration,

    /// Without a program: keep running, and free the locks of each program that ends, as a sidecar does
    #[arg(long, conflicts_with = "program")]
    watch: bool,

    #[command(flatten)]
    cluster: ClusterOptions,

    /// The program and its arguments
    #[arg(last = true)]
    program: Vec<OsString>,
}

/// Runs the subcommand `reap`. No other thread may be running.
pub fn run(options: Options) -> ExitCode {
    let refusal = match options.program.is_empty() {
        // An empty variable in a script must not look like a program that has succeeded.
        true if std::env::args_os().next_back().is_some_and(|word| word == "--") => {
            "no program follows `--`; to only free locks, leave `--` out"
        }
        #[cfg(target_os = "linux")]
        true => return super::run_single_threaded(free::run(&options)),
        #[cfg(target_os = "linux")]
        false => return program::run(&options),
        #[cfg(not(target_os = "linux"))]
        _ => "reap needs Linux; elsewhere, run the program without it",
    };
    notice::print(refusal);
    notice::flush();
    ExitCode::from(2)
}
