//! Finds the crashes of a recording, and checks the recovery from each.
//!
//! A crash follows each creation, rename, removal, change of length, sync and confirmation, and a sample of the writes.
//! It is a kill, a power cut that drops all unsynced data and names, or one that drops some of them.
//!
//! The *shape* of a directory is the list of its names without their numbers, such as "two snapshots and no log". A
//! sample has the first crash of each shape. A whole run also crashes the recovery from that crash.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use holdfast_harness::disk_model::{Disk, Image, Survival};
use holdfast_harness::strace::{self, Operation};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::member::{CONFIRMATIONS_FILE, DONE, TASK_VARIABLE, Task};
use super::{Scenario, Step};
use crate::crash_tests::Confirmed;

/// The share of writes after which a crash occurs.
const WRITE_SHARE: f64 = 0.5;
/// How many crashes are drawn from the recovery of each shape.
const SECOND_CRASHES: usize = 6;

/// What a crash has left.
struct Crash {
    /// After a kill it still has unsynced data, which a power cut during the recovery can drop.
    disk: Disk,
    confirmed: Confirmed,
    description: String,
}

/// The operations of one child process from the end of its preparation on, and the disk at that time.
struct Recording {
    disk: Disk,
    operations: Vec<Operation>,
    /// The crash from which the process recovered.
    origin: String,
}

struct Explorer<'a> {
    scenario: &'a Scenario,
    hashes: Vec<u64>,
    seed: u64,
    rng: StdRng,
    is_whole_run: bool,
    shapes: BTreeSet<Vec<String>>,
    recoveries: usize,
}

pub fn explore(scenario: &Scenario) {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    let mut explorer = Explorer {
        scenario,
        hashes: scenario.hashes(),
        seed,
        rng: StdRng::seed_from_u64(seed),
        is_whole_run: std::env::var("CUT_POINTS").is_ok_and(|it| it == "all"),
        shapes: BTreeSet::new(),
        recoveries: 0,
    };
    let life = explorer.record(None);
    assert!((scenario.has_happened)(&life.operations), "the scenario has missed its subject");
    let (mut crashes, end) = life.crashes(&mut explorer.rng);
    if matches!(scenario.steps.last(), Some(Step::Kill | Step::KillInDelete(_))) {
        crashes.extend(explorer.record(Some(&end)).crashes(&mut explorer.rng).0);
    }
    crashes.iter().for_each(|crash| explorer.examine(crash));
    let (found, shapes, recoveries) = (crashes.len(), explorer.shapes.len(), explorer.recoveries);
    assert!(shapes > 1, "all crashes have left the same files");
    println!("{}: {found} crashes of {shapes} shapes, {recoveries} recoveries", scenario.test);
}

impl Explorer<'_> {
    fn examine(&mut self, crash: &Crash) {
        let is_new = self.shapes.insert(shape(&crash.disk.image(Survival::All)));
        if is_new && self.is_whole_run {
            let (second, _) = self.record(Some(crash)).crashes(&mut self.rng);
            for crash in second.iter().sample(&mut self.rng, SECOND_CRASHES) {
                self.check(crash);
            }
        } else if is_new || self.is_whole_run {
            self.check(crash);
        }
    }

    fn check(&mut self, crash: &Crash) {
        self.run(Command::new("env"), scratch().path(), Some(crash));
    }

    /// Records the recovery from `crash`, or else the scenario's steps.
    fn record(&mut self, crash: Option<&Crash>) -> Recording {
        let scratch = scratch();
        let (dir, file) = (scratch.path().join("disk"), scratch.path().join("recording"));
        let pid = self.run(strace::command_of(Path::new("env"), &file), &dir, crash);
        let recorded = strace::read(&file, pid, &dir).into_iter().map(|it| it.operation);
        let mut operations = Vec::from_iter(recorded);
        let prepared = operations.iter().position(|it| confirmation(it).is_some());
        let mut disk = crash.map(|it| it.disk.clone()).unwrap_or_default();
        operations.drain(..prepared.expect("a confirmation")).for_each(|it| disk.apply(&it));

        let mut end = disk.clone();
        operations.iter().for_each(|it| end.apply(it));
        let is_complete = end.image(Survival::All) == Disk::of(&dir).image(Survival::All);
        assert!(is_complete, "the recording does not yield the files that the process has left");
        let origin = crash.map(|it| format!("{}, and then ", it.description)).unwrap_or_default();
        Recording { disk, operations, origin }
    }

    /// Runs a child in `dir` through the program `env`, and returns its process id.
    fn run(&mut self, mut env: Command, dir: &Path, crash: Option<&Crash>) -> u32 {
        let image = crash.map(|it| it.disk.image(Survival::All)).unwrap_or_default();
        image.write_to(dir);
        let recovers = crash.map(|it| it.confirmed);
        let task =
            Task { dir: dir.to_owned(), recovers, hashes: self.hashes.clone(), misreads: false };
        as_child(&mut env, self.scenario, &task);
        let child = env.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
        let pid = child.id();
        let output = child.wait_with_output().expect("it ends");
        if output.status.code() != Some(DONE) {
            // The seed does not determine the order in which sled's threads write.
            let kept = TempDir::with_prefix("holdfast-crash-").expect("a directory").keep();
            image.write_to(&kept);
            panic!(
                "SEED={}, {}: {}\n{}\n{recovers:?}; the files of the crash are in {}",
                self.seed,
                crash.map_or("without a crash", |it| &it.description),
                output.status,
                String::from_utf8_lossy(&output.stderr).trim(),
                kept.display()
            );
        }
        self.recoveries += usize::from(crash.is_some());
        pid
    }
}

/// Makes the program `env` run `task`.
pub(super) fn as_child(env: &mut Command, scenario: &Scenario, task: &Task) {
    // As in a member, sled must not find the program `sync`.
    env.arg("PATH=/dev/null").arg(std::env::current_exe().expect("this program has a path"));
    env.args([scenario.test, "--ignored", "--nocapture"]);
    env.envs(std::env::vars_os().filter(|(name, _)| name == "HOLDFAST_MUTANT"));
    env.env(TASK_VARIABLE, serde_json::to_string(task).expect("the path is UTF-8"));
}

impl Recording {
    /// The crashes that leave other files or confirmations than those just before them, and a kill at the very end.
    fn crashes(self, rng: &mut StdRng) -> (Vec<Crash>, Crash) {
        let Recording { mut disk, operations, origin } = self;
        let (mut crashes, mut confirmed) = (Vec::new(), Confirmed::default());
        let mut latest: [Option<Image>; 3] = Default::default();
        for (number, operation) in operations.iter().enumerate() {
            if let Some(now) = confirmation(operation) {
                (confirmed, latest) = (now, Default::default());
            } else if matches!(operation, Operation::Create(path) if disk.has(path)) {
                continue;
            } else {
                disk.apply(operation);
                if matches!(operation, Operation::Write { .. }) && !rng.random_bool(WRITE_SHARE) {
                    continue;
                }
            }
            let survivals = [Survival::All, Survival::Nothing, Survival::Some(rng.random())];
            for (kind, survival) in survivals.into_iter().enumerate() {
                let image = disk.image(survival);
                if latest.iter().flatten().all(|seen| *seen != image) {
                    let disk =
                        if survival == Survival::All { disk.clone() } else { Disk::from(&image) };
                    let description = format!(
                        "{origin}{survival:?} survives operation {number}, {}",
                        summary(operation)
                    );
                    crashes.push(Crash { disk, confirmed, description });
                }
                latest[kind] = Some(image);
            }
        }
        (crashes, Crash { disk, confirmed, description: format!("{origin}the scenario's kill") })
    }
}

fn confirmation(operation: &Operation) -> Option<Confirmed> {
    let Operation::Write { path, bytes, .. } = operation else { return None };
    path.ends_with(CONFIRMATIONS_FILE)
        .then(|| serde_json::from_slice(bytes).expect("written at once"))
}

fn summary(operation: &Operation) -> String {
    match operation {
        Operation::Write { path, offset, .. } => format!("Write({path:?}, {offset})"),
        other => format!("{other:?}"),
    }
}

/// Slabs and log segments do not count, because there are many.
fn shape(image: &Image) -> Vec<String> {
    let paths = image.paths().map(Path::to_string_lossy);
    let counted = paths
        .filter(|it| it.starts_with("data") && !it.contains("slabs/") && !it.ends_with(".log"));
    counted.map(|path| path.replace(|it: char| it.is_ascii_hexdigit(), "")).collect()
}

/// A directory in memory. Real syncs would only take time, because the model decides what is durable.
pub(super) fn scratch() -> TempDir {
    TempDir::with_prefix_in("holdfast-test-", "/dev/shm").expect("a directory in /dev/shm")
}
