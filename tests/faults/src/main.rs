//! Runs a real cluster in network namespaces, injects the faults that occur in data centers, and
//! checks the responses that clients received.
//!
//! `tests/faults/run` builds this program and makes one short run.
//!
//! ```text
//! faults run --workload lock --fault partition-leader --seconds 45 --out DIR
//! faults matrix --cells "lock:partition-leader register:kill@5" --seconds 45 --out DIR
//! faults matrix --turn 17 --seconds 45 --out DIR
//! faults matrix --cells lock:kill --mutant queue-by-lease --expect-violated lock:OneHolder --out DIR
//! faults overload --cores 0.1 pages sessions failover
//! faults run --workload company --fault all --seconds 600 --out DIR
//! faults check DIR
//! faults report DIR
//! ```
//!
//! Exit codes: 0 passed, 1 violated, 2 wrong command line, 3 invalid (too little load, a fault
//! that had no effect, or a missed deadline on a busy machine), 4 it could not be run.
//!
//! It needs root, `ip`, `nft`, `mkfs.ext4`, `setpriv`, `nsenter` and `unshare`; `slow-net` also `/dev/net/tun` and
//! nftables with `fwd`, `slow-disk` the blkio controller of cgroup v1, and `clock-jump` libfaketime and a program that
//! is linked dynamically (`HOLDFAST_DYNAMIC_BIN`). `company` needs the memory controller of cgroups.
//! Where something is missing, the cell is invalid and says why.

mod cell;
mod company;
mod disks;
mod explanation;
mod matrix;
mod members;
mod memory_limit;
mod namespaces;
mod nemesis;
mod net;
mod overload;
mod packet_delay;
#[cfg(feature = "porcupine")]
mod porcupine;
mod record;
mod report;
mod resources;
mod rotation;
mod run;
mod verdict;
mod witness;
mod workloads;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use holdfast_e2e::{program, promises, timestamp};

use cell::{Cell, Fault, Setup, Workload};
use matrix::Matrix;
use record::{HISTORY, NEMESIS};
use resources::{RESOURCES, Sample};
use verdict::{Judgement, VERDICT, Verdict};

/// The exit code if a run cannot be set up.
const COULD_NOT_RUN: u8 = 4;

/// The file with the charts of a run.
const REPORT: &str = "report.html";

#[derive(Parser)]
#[command(
    about = "Runs a cluster under real faults and checks the responses that clients received"
)]
struct Cli {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one cell.
    Run {
        #[arg(long)]
        workload: Workload,
        #[arg(long)]
        fault: Fault,
        /// Run a released program from HOLDFAST_RELEASES on some members. The seed chooses both.
        #[arg(long)]
        mixed: bool,
        /// Run without TLS and logins, instead of with the settings of `holdfast init`. etcd always does.
        #[arg(long)]
        plain: bool,
        /// Where the record goes.
        #[arg(long)]
        out: PathBuf,
        #[command(flatten)]
        single: SingleOptions,
        #[command(flatten)]
        options: Options,
    },
    /// Runs several cells and prints the outcome of each.
    Matrix(Matrix),
    /// Holders and a modest client beside each noisy neighbour, on members with little processor time.
    Overload(overload::Overload),
    /// Checks a record again.
    Check { dir: PathBuf },
    /// Has the published checker porcupine-rs judge a record of the workload `lock`.
    #[cfg(feature = "porcupine")]
    Porcupine { dir: PathBuf },
    /// Regenerates the HTML report of a record.
    Report { dir: PathBuf },
    /// A process of a job in the `command` workload.
    #[command(hide = true)]
    Work { notes: PathBuf, millis: u64 },
}

/// The options of `run` that `matrix` lacks.
#[derive(Args)]
struct SingleOptions {
    /// With `--fault all`: only these faults, and each at least once.
    #[arg(long, value_delimiter = ',', hide_possible_values = true)]
    among: Vec<Fault>,
    /// Use a third of the clients and locks in `lock` and `election`, as a debug build needs.
    #[arg(long)]
    light: bool,
    /// Print each fault and the rules that were checked, instead of the statistics.
    #[arg(long)]
    explain: bool,
}

#[derive(Args, Clone)]
pub struct Options {
    /// How long clients work. They continue until they have their operations.
    #[arg(long, default_value_t = 45)]
    seconds: u64,
    #[arg(long, default_value_t = cell::DEFAULT_MEMBERS)]
    members: usize,
    /// The seed for all random choices; random if not given.
    #[arg(long)]
    seed: Option<u64>,
    /// The program under test: HOLDFAST_BIN or the newest build, if not given.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// The number of acknowledged operations below which the run is invalid;
    /// the default depends on the workload.
    #[arg(long)]
    least_acknowledged: Option<usize>,
    /// The maximum number of calls per second; `register` only.
    #[arg(long)]
    rate: Option<u32>,
    /// End with rounds of floods on members that keep running, and look for leaks; `company` only.
    #[arg(long)]
    floods: bool,
    /// A deliberate defect from tests/mutants/table for the members, whose program needs the Cargo feature `mutants`.
    #[arg(long)]
    mutant: Option<String>,
    /// Exit with 0 after an invalid run on a busy machine, and print that it was left out.
    #[arg(long)]
    excuse_busy_machine: bool,
}

fn main() -> ExitCode {
    match execute(Cli::parse().what) {
        Ok(code) => ExitCode::from(code),
        Err(message) => {
            eprintln!("{message}");
            ExitCode::from(COULD_NOT_RUN)
        }
    }
}

fn execute(command: Command) -> Result<u8, String> {
    match command {
        Command::Run { workload, fault, mixed, plain, out, single, options } => {
            let members = Some(options.members);
            run_cell(Cell { workload, fault, members, mixed, plain }, single, &out, &options)
        }
        Command::Matrix(matrix) => matrix::run(&matrix),
        Command::Overload(options) => overload::run(&options),
        Command::Work { notes, millis } => {
            let worked = workloads::command::work(&notes, std::time::Duration::from_millis(millis));
            worked.map(|()| 0).map_err(|e| format!("{}: {e}", notes.display()))
        }
        Command::Check { dir } => {
            let judgement = judge(&dir)?;
            print(&judgement);
            Ok(judgement.verdict.code())
        }
        #[cfg(feature = "porcupine")]
        Command::Porcupine { dir } => {
            let lines: Vec<record::Line> = record::read(&dir.join(HISTORY))?;
            Ok(porcupine::judge(&record::calls(&lines)).code())
        }
        Command::Report { dir } => {
            let judgement = judge(&dir)?;
            write_report(&dir, &judgement)?;
            Ok(0)
        }
    }
}

fn run_cell(
    cell: Cell,
    single: SingleOptions,
    out: &Path,
    options: &Options,
) -> Result<u8, String> {
    let SingleOptions { among, light, explain } = single;
    if !(3..=5).contains(&options.members) {
        return Err("three to five members".to_owned());
    }
    if options.rate.is_some() && cell.workload != Workload::Register {
        return Err("only register can be given a rate".to_owned());
    }
    let is_company = cell.workload == Workload::Company;
    if options.floods && !is_company {
        return Err("only company can end with floods".to_owned());
    }
    let drawn = if is_company { company::plan::FAULTS } else { nemesis::ALL_FAULTS };
    if !among.iter().all(|it| cell.fault == Fault::All && drawn.contains(it)) {
        return Err(format!("--among needs --fault all, and takes {drawn:?}"));
    }
    if is_company
        && (cell.plain
            || !drawn.iter().chain(&[Fault::None, Fault::All]).any(|it| *it == cell.fault))
    {
        return Err(format!("company needs logins, and takes all, none or one of {drawn:?}"));
    }
    let binary = match &options.binary {
        Some(binary) => binary.canonicalize().map_err(|e| format!("{}: {e}", binary.display()))?,
        None => program::program().to_owned(),
    };
    namespaces::enter(&binary)?;
    timestamp::origin();
    let seed = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let draws_upgrade = is_company && company::plan::draws_upgrade(seed);
    let is_upgraded = draws_upgrade && rotation::is_supported(&Fault::Upgrade);
    if draws_upgrade && !is_upgraded {
        println!("left out: the upgrade of this seed, which needs the latest_release");
    }
    let mut setup = Setup {
        workload: cell.workload,
        fault: cell.fault,
        among,
        light,
        floods: options.floods,
        seconds: options.seconds,
        members: options.members,
        seed,
        least_acknowledged: options
            .least_acknowledged
            .unwrap_or_else(|| cell.workload.least_acknowledged()),
        mutant: options.mutant.clone(),
        rate: options.rate,
        version: run::version_of(&binary)?,
        binary: binary.to_string_lossy().into_owned(),
        released: (cell.needs_release() || is_upgraded)
            .then(|| holdfast_harness::Release::latest().program().to_string_lossy().into_owned()),
        plain: cell.plain,
    };
    setup.plain |= setup.is_etcd();
    println!("{} for {} s, seed {}, {}", setup.cell(), setup.seconds, setup.seed, setup.version);
    if let Some(release) = setup.release() {
        println!("    with members of {}", release.name);
    }
    std::fs::create_dir_all(out).map_err(|e| format!("{}: {e}", out.display()))?;
    let out = out.canonicalize().map_err(|e| e.to_string())?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let result = runtime.map_err(|e| e.to_string())?.block_on(async {
        tokio::select! {
            result = run::run(&setup, &out) => result,
            _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
        }
    });
    if let Err(message) = result {
        remove_data(&out)?;
        return Err(message);
    }
    let judgement = judge(&out)?;
    let text = serde_json::to_string_pretty(&judgement).map_err(|e| e.to_string())?;
    std::fs::write(out.join(VERDICT), text).map_err(|e| e.to_string())?;
    write_report(&out, &judgement)?;
    if explain {
        let events: Vec<record::Event> = record::read(&out.join(NEMESIS))?;
        let lines: Vec<record::Line> = record::read(&out.join(HISTORY))?;
        println!("{}", explanation::text(cell.workload, &lines, &events));
        print(&Judgement { facts: Vec::new(), counters: Vec::new(), ..judgement.clone() });
    } else {
        print(&judgement);
    }
    println!("    {}", out.join(REPORT).display());
    if judgement.verdict != Verdict::Violated {
        // The members' data is large, and useful only after a violation.
        remove_data(&out)?;
    }
    let is_excused = options.excuse_busy_machine && judgement.was_busy;
    Ok(exit_code(judgement.verdict, &judgement.cell, is_excused))
}

/// An invalid run that `is_excused` by a busy machine is no failure.
fn exit_code(verdict: Verdict, name: &str, is_excused: bool) -> u8 {
    if verdict == Verdict::Invalid && is_excused {
        println!("left out: the deadlines of {name}, because the machine was busy");
        return 0;
    }
    verdict.code()
}

fn remove_data(out: &Path) -> Result<(), String> {
    for entry in std::fs::read_dir(out).map_err(|e| e.to_string())? {
        let path = entry.map_err(|e| e.to_string())?.path();
        let removed = if path.ends_with("data") {
            std::fs::remove_dir_all(&path)
        } else if path.extension().is_some_and(|e| e == "img") {
            std::fs::remove_file(&path)
        } else {
            Ok(())
        };
        removed.map_err(|e| format!("{}: {e}", path.display()))?;
    }
    Ok(())
}

fn judge(dir: &Path) -> Result<Judgement, String> {
    let lines: Vec<record::Line> = record::read(&dir.join(HISTORY))?;
    verdict::judge(&lines, &record::read(&dir.join(NEMESIS))?, &samples(dir)?)
}

/// Reads the resource samples in `dir`; empty if the run recorded none.
fn samples(dir: &Path) -> Result<Vec<Sample>, String> {
    let path = dir.join(RESOURCES);
    if path.exists() { record::read(&path) } else { Ok(Vec::new()) }
}

fn write_report(dir: &Path, judgement: &Judgement) -> Result<(), String> {
    let lines: Vec<record::Line> = record::read(&dir.join(HISTORY))?;
    let events: Vec<record::Event> = record::read(&dir.join(NEMESIS))?;
    let path = dir.join(REPORT);
    let page = report::page(judgement, &lines, &events, &samples(dir)?)?;
    std::fs::write(&path, page).map_err(|e| format!("{}: {e}", path.display()))
}

fn print(judgement: &Judgement) {
    let Judgement { verdict, cell, seed, rate, acknowledged, faults, .. } = judgement;
    println!(
        "{verdict} {cell}: {rate:.0}/s before the first of {faults} faults, {acknowledged} acknowledged, seed {seed}"
    );
    for fact in judgement.facts.iter().chain(&judgement.counters) {
        println!("    {fact}");
    }
    for reason in &judgement.invalid {
        println!("    INVALID: {reason}");
    }
    for (label, violations) in
        [("NOT JUDGED", &judgement.unjudged), ("VIOLATED", &judgement.violations)]
    {
        for (promise, examples) in promises::summary(violations) {
            println!("    {label}: {promise}");
            examples.iter().for_each(|example| println!("      - {example}"));
        }
    }
}
