//! Lets one read of the engine's files fail or return other bytes, in each thread of a running member.
//!
//! The member may stop, and its next start may refuse. But no start may hang, or lack what was confirmed.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output};

use holdfast_harness::program;

use super::Scenario;
use super::crashes::{as_child, scratch};
use super::member::{CONFIRMATIONS_FILE, DONE, REFUSED, Task, WRONG};
use crate::node::crash_tests::Confirmed;

/// In the words of `strace`. The second overwrites the first bytes that were read.
const FAULTS: [&str; 2] = ["error=EIO", "poke_exit=@arg2=a55aa5"];
/// Which read of each thread is hit, in a sample and in a whole run.
const SAMPLE: [u32; 3] = [2, 5, 9];
const LAST_READ: u32 = 40;
/// No scenario has more logs of metadata.
const LOGS: u64 = 32;

pub fn explore(scenario: &Scenario) {
    let is_whole_run = std::env::var("CUT_POINTS").is_ok_and(|it| it == "all");
    let reads = if is_whole_run { Vec::from_iter(1..=LAST_READ) } else { SAMPLE.to_vec() };
    let (hashes, mut struck, mut stopped, mut refused) = (scenario.hashes(), 0, 0, 0);
    for (fault, read) in FAULTS.iter().flat_map(|fault| reads.iter().map(move |read| (fault, read)))
    {
        let scratch = scratch();
        let (dir, trace) = (scratch.path().join("disk"), scratch.path().join("trace"));
        std::fs::create_dir(&dir).expect("it has room");
        let mut task = Task { dir, recovers: None, hashes: hashes.clone(), misreads: true };
        let injection = format!("inject=read,pread64:{fault}:when={read}");
        let life = run(scenario, &task, injecting(&injection, &task.dir, &trace));
        let describe = |it: &Output| {
            format!("{injection}: {}: {}", it.status, String::from_utf8_lossy(&it.stderr))
        };
        assert_ne!(life.status.code(), Some(WRONG), "{}", describe(&life));
        struck +=
            usize::from(std::fs::read_to_string(&trace).expect("a trace").contains("INJECTED"));
        stopped += usize::from(life.status.code() != Some(DONE));

        task.recovers = Some(last_confirmation(&task.dir));
        let recovery = run(scenario, &task, Command::new("env"));
        assert_eq!(recovery.status.signal(), None, "{}", describe(&recovery));
        assert!(matches!(recovery.status.code(), Some(DONE | REFUSED)), "{}", describe(&recovery));
        refused += usize::from(recovery.status.code() == Some(REFUSED));
    }
    assert!(
        struck >= reads.len() && stopped > 0,
        "{struck} faults have struck, and {stopped} members stopped"
    );
    println!(
        "{}: {struck} faults, {stopped} members stopped, {refused} starts refused",
        scenario.test
    );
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
