//! Deterministic simulation of whole clusters. The seed determines the network, disks, clocks, crashes and clients,
//! so the same seed repeats a run exactly.
//!
//! One process runs one seed: this program starts itself again for each (see `determinism.rs`).
//!
//! ```text
//! cargo test --test sim -- --seed N        runs this one and prints its trace
//! cargo test --test sim -- --founders N    the same for founders that boot minutes apart (`founders.rs`)
//! cargo test --test sim -- --leases N      the same for leases on a lagging member, or without a majority
//! cargo test --test sim -- --holds N       the same for clients of Acquire
//! cargo test --test sim -- --sessions N    the same for the client library in all its modes
//! cargo test --test sim -- --polls N       the same for callers over plain HTTP
//! cargo test --test sim -- --thin N        the same for thin clients, with many holds and with `once`
//! cargo test --test sim -- --expiry N      the same for many sessions that expire together
//! cargo test --test sim -- --liveness N    the same for a majority that must serve while other faults last
//! cargo test --test sim -- --transfer N    the same for a leader whose only follower receives the state
//! cargo test --test sim -- --split N       the same for simultaneous candidates on very slow disks
//! cargo test --test sim -- --storm N       the same for 200 sessions that reconnect during and after an outage
//! cargo test --test sim -- --spread N      the same for sessions that return to their preferred members
//! cargo test --test sim -- --memory N      the same for members whose history fills their memory
//! cargo test --test sim -- --disks N       the same for waiters at members with low, full or hanging disks
//! cargo test --test sim -- --ordinary N    the same for programs without retries, while one member at a time fails
//! cargo test --test sim -- --only-sessions runs the scenario of `--sessions` for each of the seeds below, and no other
//! cargo test --test sim -- --only-holds    the same for `--holds`
//! cargo test --test sim -- --only-polls    the same for `--polls`
//! cargo test --test sim -- --only-thin     the same for `--thin`
//! cargo test --test sim -- --only-liveness the same for `--liveness`
//! cargo test --test sim -- --only-disks    the same for `--disks`
//! cargo test --test sim -- --only-ordinary the same for `--ordinary`
//!
//! HOLDFAST_SIM_SEEDS=N   runs N seeds, and those of the file `corpus`   [default: two short runs]
//! HOLDFAST_SIM_SEEDS=0   runs only the seeds of `corpus` that have found a defect of the product
//! HOLDFAST_SIM_FIRST=N   the first of them                             [default: 1]
//! ```

mod agreement;
mod client;
mod cluster;
mod determinism;
mod extra_member;
mod faults;
mod founders;
mod handshakes;
mod member;
mod record;
mod retransmission;
mod throttle;
mod timeline;
mod workloads;

use std::env;
use std::fmt;
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::thread;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::cluster::Scenario;

/// Selects the run of a child process, as `--seed N` or `--founders N`.
const CHILD_ENV: &str = "HOLDFAST_SIM_CHILD";
/// Seeds that found defects, one per line with a description.
const CORPUS: &str = include_str!("corpus");
/// Ends a line of the corpus whose seed has found a false alarm of the simulation itself.
const FALSE_ALARM: &str = ": no violation";
/// Seeds that are multiples of this run twice and must produce the same trace.
const REPLAY_EVERY: u64 = 10;
/// These of every 20 seeds also run [`Scenario::Leases`], one for each of its faults.
const LEASE_SEEDS: [u64; 5] = [2, 3, 4, 5, faults::DISTANT_SEED];
/// Seeds that are multiples of this also run [`Scenario::Holds`].
const HOLDS_EVERY: u64 = 5;
/// Seeds that are multiples of this also run [`Scenario::Expiry`].
const EXPIRY_EVERY: u64 = 5;
/// Seeds that are multiples of this also run [`Scenario::Disks`].
const DISKS_EVERY: u64 = 2;

fn main() -> ExitCode {
    if !cfg!(target_os = "linux") {
        println!("skipped: the simulation needs Linux, whose linker lets it replace the clock");
        return ExitCode::SUCCESS;
    }
    let child = env::var(CHILD_ENV).unwrap_or_default();
    if let Some(run) = Run::parse(child.split_whitespace()) {
        return run_one(run, false);
    }
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let Some(run) = Run::parse(arguments.iter().map(String::as_str)) {
        return run_one(run, true);
    }
    if !is_selected(&arguments) {
        return ExitCode::SUCCESS;
    }
    let first = env_number("HOLDFAST_SIM_FIRST").unwrap_or(1);
    let count = env_number("HOLDFAST_SIM_SEEDS");
    let seeds = first..first + count.unwrap_or(1);
    let has_flag = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let runs = if has_flag("--only-sessions") {
        seeds.map(Run::Sessions).collect()
    } else if has_flag("--only-holds") {
        seeds.map(Run::Holds).collect()
    } else if has_flag("--only-polls") {
        seeds.map(Run::Polls).collect()
    } else if has_flag("--only-thin") {
        seeds.map(Run::Thin).collect()
    } else if has_flag("--only-liveness") {
        seeds.map(Run::Liveness).collect()
    } else if has_flag("--only-disks") {
        seeds.map(Run::Disks).collect()
    } else if has_flag("--only-ordinary") {
        seeds.map(Run::Ordinary).collect()
    } else if count == Some(0) {
        corpus_lines().filter(|line| !line.ends_with(FALSE_ALARM)).map(corpus_run).collect()
    } else if count.is_some() {
        all_runs(seeds)
    } else {
        // Without optimization a run takes 20 s. Sessions with an even seed have logins.
        vec![Run::Faults(first), Run::Sessions(2 * first)]
    };
    report(&runs)
}

fn corpus_lines() -> impl Iterator<Item = &'static str> {
    CORPUS.lines().filter(|line| !line.starts_with('#'))
}

fn corpus_run(line: &str) -> Run {
    Run::parse(line.split_whitespace()).expect("a line of the corpus begins with a run")
}

/// The corpus and the runs of these seeds. Many are those of sessions or of callers over HTTP.
fn all_runs(seeds: Range<u64>) -> Vec<Run> {
    let every = |step: u64| seeds.clone().filter(move |seed| seed.is_multiple_of(step));
    let mut runs: Vec<Run> = seeds.clone().map(Run::Faults).collect();
    runs.extend(seeds.clone().map(Run::Liveness));
    runs.extend(seeds.clone().filter(|seed| LEASE_SEEDS.contains(&(seed % 20))).map(Run::Leases));
    runs.extend(every(HOLDS_EVERY).map(Run::Holds));
    runs.extend(seeds.clone().step_by(10).map(Run::Founders));
    runs.extend(seeds.clone().step_by(10).map(Run::Transfer));
    runs.extend(seeds.clone().step_by(10).map(Run::Split));
    runs.extend(seeds.clone().step_by(10).map(Run::Storm));
    runs.extend(seeds.clone().step_by(10).map(Run::Spread));
    let others = runs.len();
    let sessions = (seeds.start..).flat_map(|seed| [Run::Sessions(seed), Run::Polls(seed)]);
    runs.extend(every(EXPIRY_EVERY).map(Run::Expiry).chain(sessions).take(others));
    // An odd step, so that every second one has logins.
    runs.extend(seeds.clone().step_by(3).map(Run::Thin));
    runs.extend(seeds.clone().step_by(5).map(Run::Ordinary));
    runs.extend(seeds.clone().step_by(5).map(Run::Memory));
    runs.extend(every(DISKS_EVERY).map(Run::Disks));
    runs.extend(corpus_lines().map(corpus_run));
    // The corpus may have some of the same seeds.
    runs.sort_unstable();
    runs.dedup();
    runs
}

fn report(runs: &[Run]) -> ExitCode {
    let failed = run_all(runs);
    println!("{} runs, {} failed: {failed:?}", runs.len(), failed.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A scenario, and the seed that decides the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Run {
    Faults(u64),
    Founders(u64),
    Leases(u64),
    Holds(u64),
    Sessions(u64),
    Polls(u64),
    Thin(u64),
    Expiry(u64),
    Liveness(u64),
    Transfer(u64),
    Split(u64),
    Storm(u64),
    Spread(u64),
    Memory(u64),
    Disks(u64),
    Ordinary(u64),
}

impl Run {
    /// The run that the arguments name, if they name one.
    fn parse<'a>(mut arguments: impl Iterator<Item = &'a str>) -> Option<Run> {
        let scenario = arguments.find_map(|argument| match argument {
            "--seed" => Some(Run::Faults as fn(u64) -> Run),
            "--founders" => Some(Run::Founders as fn(u64) -> Run),
            "--leases" => Some(Run::Leases as fn(u64) -> Run),
            "--holds" => Some(Run::Holds as fn(u64) -> Run),
            "--sessions" => Some(Run::Sessions as fn(u64) -> Run),
            "--polls" => Some(Run::Polls as fn(u64) -> Run),
            "--thin" => Some(Run::Thin as fn(u64) -> Run),
            "--expiry" => Some(Run::Expiry as fn(u64) -> Run),
            "--liveness" => Some(Run::Liveness as fn(u64) -> Run),
            "--transfer" => Some(Run::Transfer as fn(u64) -> Run),
            "--split" => Some(Run::Split as fn(u64) -> Run),
            "--storm" => Some(Run::Storm as fn(u64) -> Run),
            "--spread" => Some(Run::Spread as fn(u64) -> Run),
            "--memory" => Some(Run::Memory as fn(u64) -> Run),
            "--disks" => Some(Run::Disks as fn(u64) -> Run),
            "--ordinary" => Some(Run::Ordinary as fn(u64) -> Run),
            _ => None,
        })?;
        let seed = arguments.next().and_then(|seed| seed.parse().ok());
        Some(scenario(seed.expect("the flag of a scenario is followed by a seed")))
    }

    fn seed(self) -> u64 {
        let (Run::Faults(seed)
        | Run::Founders(seed)
        | Run::Leases(seed)
        | Run::Holds(seed)
        | Run::Sessions(seed)
        | Run::Polls(seed)
        | Run::Thin(seed)
        | Run::Expiry(seed)
        | Run::Liveness(seed)
        | Run::Transfer(seed)
        | Run::Split(seed)
        | Run::Storm(seed)
        | Run::Spread(seed)
        | Run::Memory(seed)
        | Run::Disks(seed)
        | Run::Ordinary(seed)) = self;
        seed
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Run::Faults(seed) => write!(f, "--seed {seed}"),
            Run::Founders(seed) => write!(f, "--founders {seed}"),
            Run::Leases(seed) => write!(f, "--leases {seed}"),
            Run::Holds(seed) => write!(f, "--holds {seed}"),
            Run::Sessions(seed) => write!(f, "--sessions {seed}"),
            Run::Polls(seed) => write!(f, "--polls {seed}"),
            Run::Thin(seed) => write!(f, "--thin {seed}"),
            Run::Expiry(seed) => write!(f, "--expiry {seed}"),
            Run::Liveness(seed) => write!(f, "--liveness {seed}"),
            Run::Transfer(seed) => write!(f, "--transfer {seed}"),
            Run::Split(seed) => write!(f, "--split {seed}"),
            Run::Storm(seed) => write!(f, "--storm {seed}"),
            Run::Spread(seed) => write!(f, "--spread {seed}"),
            Run::Memory(seed) => write!(f, "--memory {seed}"),
            Run::Disks(seed) => write!(f, "--disks {seed}"),
            Run::Ordinary(seed) => write!(f, "--ordinary {seed}"),
        }
    }
}

/// Whether the filter of `cargo test FILTER`, if any, selects the simulation.
fn is_selected(arguments: &[String]) -> bool {
    let mut filters = arguments.iter().filter(|a| a.starts_with(|c: char| c.is_alphabetic()));
    filters.next().is_none_or(|filter| "simulation".contains(filter.as_str()))
}

fn env_number(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

/// Runs `run` in this process.
fn run_one(run: Run, print_trace: bool) -> ExitCode {
    let seed = run.seed();
    determinism::begin(seed);
    if let Ok(filter) = env::var("HOLDFAST_SIM_LOG") {
        let targets: Targets =
            filter.parse().expect("HOLDFAST_SIM_LOG has the form TARGET=LEVEL,...");
        let lines = tracing_subscriber::fmt::layer().without_time();
        tracing_subscriber::registry().with(targets).with(lines).init();
    }
    let outcome = match run {
        Run::Faults(seed) => cluster::run(seed, Scenario::Faults),
        Run::Leases(seed) => cluster::run(seed, Scenario::Leases),
        Run::Holds(seed) => cluster::run(seed, Scenario::Holds),
        Run::Sessions(seed) => cluster::run(seed, Scenario::Sessions),
        Run::Polls(seed) => cluster::run(seed, Scenario::Polls),
        Run::Thin(seed) => cluster::run(seed, Scenario::Thin),
        Run::Expiry(seed) => cluster::run(seed, Scenario::Expiry),
        Run::Liveness(seed) => cluster::run(seed, Scenario::Liveness),
        Run::Transfer(seed) => cluster::run(seed, Scenario::Transfer),
        Run::Split(seed) => cluster::run(seed, Scenario::SplitVote),
        Run::Storm(seed) => cluster::run(seed, Scenario::Storm),
        Run::Spread(seed) => cluster::run(seed, Scenario::Spread),
        Run::Memory(seed) => cluster::run(seed, Scenario::Memory),
        Run::Disks(seed) => cluster::run(seed, Scenario::Disks),
        Run::Ordinary(seed) => cluster::run(seed, Scenario::Ordinary),
        Run::Founders(seed) => founders::run(seed),
    };
    if print_trace {
        print!("{}", outcome.record.trace());
    }
    println!("seed {seed} trace {:016x}", outcome.record.trace_hash());
    for violation in &outcome.violations {
        println!("seed {seed}: {violation}");
    }
    // Skip destructors: hosts cannot be dropped outside the simulation.
    std::process::exit(i32::from(!outcome.violations.is_empty()));
}

/// Runs each in its own process, one per processor at a time, and returns the failures.
#[allow(clippy::disallowed_methods, reason = "the threads only wait for processes")]
fn run_all(runs: &[Run]) -> Vec<Run> {
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let has_mutant = env::var_os("HOLDFAST_MUTANT").is_some();
    let waiting = Mutex::new(runs.iter().copied());
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let run = waiting.lock().expect("not poisoned").next();
                    let Some(run) = run else { return };
                    if !passes(run) {
                        failed.lock().expect("not poisoned").push(run);
                        if has_mutant {
                            // One failure shows that the deliberate defect is noticed.
                            waiting.lock().expect("not poisoned").by_ref().for_each(drop);
                        }
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner().expect("not poisoned");
    failed.sort_unstable();
    failed
}

fn passes(run: Run) -> bool {
    let seed = run.seed();
    let start = || {
        let program = env::current_exe().expect("this program has a path");
        let child = Command::new(program).env(CHILD_ENV, run.to_string()).output();
        child.expect("this program can be run")
    };
    let first = start();
    let text = String::from_utf8_lossy(&first.stdout);
    if !first.status.success() {
        let errors = String::from_utf8_lossy(&first.stderr);
        println!("{run} FAILED ({})\n{text}{errors}", first.status);
        println!("replay: cargo test --test sim -- {run}");
        return false;
    }
    if seed.is_multiple_of(REPLAY_EVERY) {
        let second = start();
        if second.stdout != first.stdout {
            let second = String::from_utf8_lossy(&second.stdout);
            println!("{run} FAILED: two runs of it differ:\n{text}{second}");
            return false;
        }
    }
    true
}
