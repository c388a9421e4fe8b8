//! The subcommands of the program. Without one, the program runs a member of a cluster.
//!
//! Most subcommands are clients that use the public API over the network, and no server code in this process.
//! `check` and `restore` work on files, and so does `init`, which asks the cluster only to update them.
//!
//! Each variant of [`Command`] has the module of its name. `lock` and `elect` keep their place with the crate
//! `holdfast-client` and run their command with [`job`]. The other modules parse arguments and format output.

mod admin;
mod bench;
mod boot_time;
mod check;
mod client;
mod cluster;
mod compare;
mod demo;
mod download;
mod duration;
mod env_file;
mod environment;
mod flags_first;
mod health;
mod init;
mod job;
mod lock;
mod locks;
mod login;
mod notice;
mod outage;
mod output;
mod password;
mod progress;
mod reap;
mod restore;
mod snapshot;
mod snapshot_target;
mod status;
mod table;
mod verify;
mod version;

use std::io;
use std::process::ExitCode;

use clap::Subcommand;
use tokio::runtime::{Builder, Runtime};

pub use env_file::load_env_files;
pub use environment::remove_empty_env_vars;
pub use flags_first::move_flags_behind_command;

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a command while holding a lock
    Lock(lock::LockOptions),
    /// Run a command while leading an election
    Elect(lock::ElectOptions),
    /// Run a program, and free its locks at once if it crashes
    Reap(reap::Options),
    /// Show who holds locks and who waits for them, or acquire and release one in separate steps
    Locks(locks::Options),
    /// List the jobs and runs of lock --once, check the age of the last success, or let an id run again
    Runs(locks::runs::Options),
    /// Show who leads elections, and the values that leaders proclaim
    Elections(locks::ElectionsOptions),
    #[command(flatten)]
    Admin(admin::Command),
    /// Generate the configuration, certificates and root credentials for a secure cluster
    Init(init::Options),
    /// Check a member's settings, files and certificates without starting it
    Check(check::Options),
    /// Show the cluster at a glance: members, quorum, store, alarms, certificates, backups and locks
    Status(status::Options),
    /// Check whether a lock can be taken through each member
    Health(health::Options),
    /// Check and repair the files of running members, as before a restart
    Verify(verify::Options),
    /// Print the release of this binary or of each member, and whether an upgrade can continue
    Version(version::Options),
    /// Measure the performance of any etcd v3 endpoints under load
    Bench(bench::Options),
    /// Save a snapshot of a cluster, or inspect one
    Snapshot(snapshot::Options),
    /// Create a member of a new cluster from a Holdfast or etcd snapshot, or from an etcd member's db file
    Restore(restore::Options),
    /// The same as restore
    #[command(hide = true)]
    Import(restore::Options),
    /// Compare two Holdfast or etcd clusters or snapshots
    Compare(compare::Options),
    /// Try Holdfast: three temporary members with competing workers, and the web UI
    Demo(demo::Options),
}

/// Runs `command` on its own runtime, and returns the exit code of the process.
///
/// Must not be called from within an async runtime, or while other threads run: `lock` and `elect` fork.
pub fn run(command: Command) -> ExitCode {
    match command {
        Command::Admin(command) => run_single_threaded(admin::run(command)),
        Command::Init(options) => run_single_threaded(init::run(options)),
        Command::Check(options) => run_single_threaded(check::run(options)),
        Command::Bench(options) => bench::run(&options),
        Command::Health(options) => run_single_threaded(health::run(options)),
        Command::Verify(options) => run_single_threaded(verify::run(options)),
        Command::Status(options) => run_single_threaded(status::run(options)),
        Command::Lock(options) => lock::lock(options),
        Command::Elect(options) => lock::elect(options),
        Command::Reap(options) => reap::run(options),
        Command::Locks(options) => run_single_threaded(locks::run(options)),
        Command::Runs(options) => run_single_threaded(locks::runs::run(options)),
        Command::Elections(options) => run_single_threaded(locks::elections(options)),
        Command::Version(options) => run_single_threaded(version::run(options)),
        Command::Snapshot(options) => run_single_threaded(snapshot::run(options)),
        Command::Restore(options) | Command::Import(options) => restore::restore(options),
        Command::Demo(options) => run_single_threaded(demo::run(options)),
        Command::Compare(options) => run_single_threaded(compare::run(options)),
    }
}

/// A runtime with this many threads. If that is 1, it is the caller's.
pub fn runtime(threads: usize) -> io::Result<Runtime> {
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(threads).enable_all().build()
}

/// One thread is enough for a client that waits most of the time.
fn run_single_threaded(command: impl Future<Output = ExitCode>) -> ExitCode {
    match runtime(1) {
        Ok(runtime) => {
            let code = runtime.block_on(command);
            notice::flush();
            // Dropping it would wait for name look-ups, which can hang.
            runtime.shutdown_background();
            code
        }
        Err(error) => {
            eprintln!("holdfast: {error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    /// Parses `words` as if the caller of the tests had set no variable, such as `ETCDCTL_ENDPOINTS`.
    pub fn parse_without_variables<Line: clap::Parser>(
        words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Line, clap::Error> {
        Line::from_arg_matches(&without_variables(Line::command()).try_get_matches_from(words)?)
    }

    fn without_variables(command: clap::Command) -> clap::Command {
        command.mut_args(|flag| flag.env(None)).mut_subcommands(without_variables)
    }
}
