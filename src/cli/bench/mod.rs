//! `bench`: a load generator for any etcd v3 endpoints.
//!
//! Each client runs one operation at a time. It starts the next one when it has the answer, so the result is the
//! maximum throughput for this number of clients; or, with `--rate`, when the next one is due.
//!
//! Except for sessions, only the generated API clients are used, so the same generator can measure a real etcd. A run
//! leaves its keys behind, below `--prefix`.

// A benchmark measures real time and never runs in a simulation.
#![allow(clippy::disallowed_methods)]

mod cases;
mod catch_up;
mod channels;
mod connection;
mod cpu;
mod elections;
mod fan_out;
mod keep_alive;
mod keys;
mod kv;
mod leases;
mod load;
mod queues;
mod report;
mod schedule;
mod sessions;
mod tally;
mod watch;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use holdfast_common::secrets::hide;

use super::cluster::ClusterOptions;
use super::duration;
use super::output::{OutputOptions, json_line};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::{reason, root_cause};
use cases::Bench;
use channels::Channels;
use cpu::CpuMeter;
use load::Plan;
use report::Report;

/// The default time limit of an operation.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The measured operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// Write a random key of the key space, all of which exist
    Put,
    /// Read a random key, linearizable
    Range,
    /// Read a random key, serializable
    RangeSerializable,
    /// Read 1,000 keys starting at a random key, with the total count of the following keys, linearizable
    Page,
    /// Count the whole key space, linearizable
    Count,
    /// Compare-and-swap by modification revision; each client uses one key
    Txn,
    /// Put ten neighbouring keys in one transaction
    Txn10,
    /// Lock and Unlock count as one operation. If clients share names, also measures the hand-over from one
    /// holder to the next
    Lock,
    /// Campaign and Resign count as one operation, measured like locks
    Campaign,
    /// Each client leads its own election and proclaims values
    Proclaim,
    /// Every client observes one election whose leader proclaims continuously. An operation is one received
    /// proclamation; its latency counts from the sending
    Observe,
    /// Fan-out: every client watches one key that another client writes. An operation is one received event;
    /// its latency counts from the sending of the write
    Watch,
    /// Every client writes random keys of a prefix, which one watcher per connection watches. An operation is
    /// one received event; its latency counts from the sending of the write
    WatchPrefix,
    /// One watcher reads as many past events as the key space has keys, once. An operation is one event; its
    /// latency counts from the request
    CatchUp,
    /// Every client keeps one lease alive over its own stream, and renews it after each response
    KeepAlive,
    /// Grant a lease, attach ten keys one by one, and revoke it, as one operation
    LeaseCycle,
    /// As lock, with Holdfast's own client and a session for each connection. A client asks again without waiting
    /// for its release
    SessionLock,
}

impl Case {
    /// Whether the measured operations are the calls of the clients, not events that follow from other calls.
    fn is_a_loop(self) -> bool {
        !matches!(self, Case::Observe | Case::Watch | Case::WatchPrefix | Case::CatchUp)
    }
}

/// The command line of `bench`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The benchmark to run
    #[arg(value_enum)]
    case: Case,

    #[command(flatten)]
    cluster: ClusterOptions,

    /// Number of clients, each with one operation at a time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,

    /// Number of connections, shared by the clients [default: one per endpoint]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    connections: Option<u32>,

    /// Duration of the measurement in seconds
    #[arg(long, default_value = "10", value_parser = seconds, conflicts_with = "total")]
    duration: Duration,

    /// Number of operations to measure instead of a duration; for watch the number of writes
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    total: Option<u64>,

    /// Start this many operations a second in all, and count the latency of each from when it was due, for a lock
    /// until its grant. Needs enough
    /// clients for those that are under way. SIGINT ends the run early [default: as many as possible]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,

    /// Seconds under load before the measurement starts
    #[arg(long, default_value = "1", value_parser = seconds)]
    warmup: Duration,

    /// Seconds after which an operation counts as an error [default: 10, or --command-timeout]
    #[arg(long, value_parser = duration::parse)]
    timeout: Option<Duration>,

    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    value_size: usize,

    /// Number of keys that the operations use
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    key_space: u32,

    /// Number of locks or elections that the clients share [default: one per client]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    names: Option<u32>,

    /// Time to live of sessions, as in 30s
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    ttl: Duration,

    /// Only use endpoints whose member is not the leader at the start
    #[arg(long)]
    followers: bool,

    /// Only use the endpoint whose member is the leader at the start
    #[arg(long, conflicts_with = "followers")]
    leader: bool,

    /// Prefix of all keys
    #[arg(long, default_value = "bench")]
    prefix: String,

    /// Ids of local processes whose CPU time is measured, comma-separated
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,

    /// Number of threads of the generator
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    threads: u32,

    #[command(flatten)]
    output: OutputOptions,
}

impl Options {
    /// The number of connections for this many endpoints.
    fn connections(&self, endpoints: usize) -> usize {
        let default = self.clients.min(u32::try_from(endpoints).unwrap_or(u32::MAX));
        self.connections.unwrap_or(default) as usize
    }

    fn plan(&self) -> Plan {
        Plan {
            warmup: self.warmup,
            duration: self.duration,
            total: self.total,
            rate: self.rate,
            timeout: self.timeout.or(self.cluster.command_timeout).unwrap_or(TIMEOUT),
            shards: self.threads as usize,
        }
    }
}

/// Why a run could not start or finish.
#[derive(Debug, thiserror::Error)]
enum BenchError {
    #[error(transparent)]
    Session(#[from] ClientError),
    #[error("endpoint {url}: {}", root_cause(source))]
    Connect { url: String, source: std::io::Error },
    #[error("{what}: {}", reason(source))]
    Prepare { what: &'static str, source: tonic::Status },
    #[error(transparent)]
    Locks(#[from] holdfast_client::Error),
    #[error("this benchmark has no rate that could be fixed: leave out --rate")]
    NoRate,
    #[error("no member is a follower")]
    NoFollower,
    #[error("none of the endpoints is the leader")]
    NoLeader,
    #[error("CPU time of process {pid}: {source}")]
    Cpu { pid: u32, source: std::io::Error },
    #[error("runtime: {0}")]
    Runtime(std::io::Error),
}

/// Makes the error of a call before the measurement.
fn preparing(what: &'static str) -> impl Fn(tonic::Status) -> BenchError + Copy {
    move |source| BenchError::Prepare { what, source }
}

/// Runs one benchmark and prints the result.
///
/// Succeeds if at least one operation has succeeded, even if others have failed.
pub fn run(options: &Options) -> ExitCode {
    let runtime = super::runtime(options.threads as usize).map_err(BenchError::Runtime);
    let report = runtime.and_then(|runtime| {
        let report = runtime.block_on(measure(options));
        // Dropping it would wait for name look-ups, which can hang.
        runtime.shutdown_background();
        report
    });
    match report {
        Ok(report) => {
            if options.output.is_json() {
                print!("{}", json_line(&report));
            } else {
                print!("{report}");
            }
            if report.operations > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("bench: {}", hide(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

async fn measure(options: &Options) -> Result<Report, BenchError> {
    if options.rate.is_some() && !options.case.is_a_loop() {
        return Err(BenchError::NoRate);
    }
    // Each connection takes a file. If this fails, so does the connection that needs it.
    let _ = holdfast_base::vfs::raise_file_limit();
    let meter = CpuMeter::new(&options.pids)?;
    let measurement = async {
        let channels = Channels::open(options).await?;
        let bench = Bench { options: options.clone(), channels, meter };
        Ok(Report::new(options, bench.channels.wanted, cases::run(&bench).await?))
    };
    match measurement.await {
        Err(error @ (BenchError::Connect { .. } | BenchError::Prepare { .. })) => {
            let diagnosis = options.cluster.open()?.diagnose().await;
            Err(diagnosis.map_or(error, BenchError::Session))
        }
        measurement => measurement,
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("{text} is not a number"))?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::tests::parse_without_variables;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: Options,
    }

    fn parse(arguments: &[&str]) -> Result<Options, clap::Error> {
        let arguments = std::iter::once(&"bench").chain(arguments);
        parse_without_variables::<CommandLine>(arguments).map(|line| line.options)
    }

    #[test]
    fn lists_are_separated_by_commas() {
        let options = parse(&["put", "--endpoints", "a:1,b:2,c:3", "--pids", "7,8"]).unwrap();
        assert_eq!(options.cluster.endpoints(), ["a:1", "b:2", "c:3"]);
        assert_eq!(options.pids, [7, 8]);
    }

    #[test]
    fn one_client_needs_only_one_connection() {
        let options = parse(&["put", "--endpoints", "a,b,c", "--clients", "1"]).unwrap();
        assert_eq!(options.connections(3), 1);
        let options = parse(&["put", "--endpoints", "a,b,c", "--clients", "64"]).unwrap();
        assert_eq!(options.connections(3), 3);
    }

    #[test]
    fn a_time_and_a_number_of_operations_exclude_each_other() {
        assert!(parse(&["put", "--total", "10"]).is_ok());
        assert!(parse(&["put", "--total", "10", "--duration", "3"]).is_err());
    }

    #[test]
    fn cases_are_named_with_hyphens() {
        assert_eq!(parse(&["range-serializable"]).unwrap().case, Case::RangeSerializable);
    }
}
