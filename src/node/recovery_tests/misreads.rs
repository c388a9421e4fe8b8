//! Lets one read of the engine's files fail or return other bytes, in each thread of a running member.
//!
//! The member may stop, and its next start may refuse. But no start may hang, or lack what was confirmed.

use std::path::Path;
use std::process::{Command, Output};

use holdfast_harness::program;

use super::Scenario;
use super::crashes::{as_child, scratch};
use super::member::{CONFIRMATIONS_FILE, DONE, REFUSED, Task, WRONG};
use crate::crash_tests::Confirmed;

/// In the words of `strace`. The second overwrites the first bytes that were read.
const FAULTS: [&str; 2] = ["error=EIO", "poke_exit=@arg2=a55aa5"];
/// Which read of each thread is hit, in a sample and in a whole run.
const SAMPLE: [u32; 2] = [5, 9];
const LAST_READ: u32 = 16;
/// No thread makes so many reads.
const NEVER: u32 = 60_000;
/// No scenario has more logs of metadata.
const LOGS: u64 = 32;

/// How a member has fared.
#[derive(Debug, Default, PartialEq)]
struct Fate {
    was_hit: bool,
    has_stopped: bool,
    is_refused: bool,
}

pub fn explore(scenario: &Scenario) {
    let is_whole_run = std::env::var("CUT_POINTS").is_ok_and(|it| it == "all");
    let reads = if is_whole_run { Vec::from_iter(1..=LAST_READ) } else { SAMPLE.to_vec() };
    let hashes = scenario.hashes();
    assert_eq!(misread(scenario, &hashes, FAULTS[0], NEVER), Fate::default());
    for fault in FAULTS {
        let fates =
            Vec::from_iter(reads.iter().map(|read| misread(scenario, &hashes, fault, *read)));
        let has_effect = |fate: &Fate| fate.was_hit && (fate.has_stopped || fate.is_refused);
        assert!(fates.iter().any(has_effect), "{fault} had no effect: {fates:?}");
    }
}

/// Runs the scenario with one fault, and then starts the member again without any.
fn misread(scenario: &Scenario, hashes: &[u64], fault: &str, read: u32) -> Fate {
    let scratch = scratch();
    let (dir, trace) = (scratch.path().join("disk"), scratch.path().join("trace"));
    std::fs::create_dir(&dir).expect("it has room");
    let mut task = Task { dir, recovers: None, hashes: hashes.to_vec(), misreads: true };
    let injection = format!("inject=read,pread64:{fault}:when={read}");
    let life = run(scenario, &task, injecting(&injection, &task.dir, &trace));
    task.recovers = Some(last_confirmation(&task.dir));
    let recovery = run(scenario, &task, Command::new("env"));

    let describe =
        |it: &Output| format!("{}: {:.300}", it.status, String::from_utf8_lossy(&it.stderr).trim());
    let account =
        format!("{injection}: {}; the next start: {}", describe(&life), describe(&recovery));
    println!("{account}");
    assert_ne!(life.status.code(), Some(WRONG), "{account}");
    assert!(matches!(recovery.status.code(), Some(DONE | REFUSED)), "{account}");
    Fate {
        was_hit: std::fs::read_to_string(&trace).expect("a trace").contains("INJECTED"),
        has_stopped: life.status.code() != Some(DONE),
        is_refused: recovery.status.code() == Some(REFUSED),
    }
}

/// `strace` for the program `env`, limited to the metadata and the slabs of the first state.
fn injecting(injection: &str, dir: &Path, trace: &Path) -> Command {
    let state = dir.join("data/state/state-1");
    let metadata = (0..LOGS)
        .flat_map(|id| ["log", "snapshot"].map(|kind| format!("metadata/{kind}_{id:016x}")));
    let slab_sizes = (4..20).flat_map(|shift| (4..8_u64).map(move |size| size << shift));
    let mut strace = program::command(Path::new("strace"));
    strace.args(["-f", "-qq", "-e", "trace=read,pread64", "-e", injection, "-o"]).arg(trace);
    for file in metadata.chain(slab_sizes.map(|size| format!("slabs/{size}"))) {
        strace.arg("-P").arg(state.join(file));
    }
    strace.arg("env");
    strace
}

fn run(scenario: &Scenario, task: &Task, mut env: Command) -> Output {
    as_child(&mut env, scenario, task);
    env.output().expect("it runs")
}

fn last_confirmation(dir: &Path) -> Confirmed {
    let written = std::fs::read(dir.join(CONFIRMATIONS_FILE)).unwrap_or_default();
    let all = serde_json::Deserializer::from_slice(&written).into_iter();
    all.last().map_or_else(Confirmed::default, |last| last.expect("written at once"))
}
