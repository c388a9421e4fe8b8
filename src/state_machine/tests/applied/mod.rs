//! Recorded entries have the effect that they had in the release that recorded them.
//!
//! During an upgrade, members of two releases run side by side and compare their [`Digest`]s. If a rule of
//! `apply` changes without a check of the cluster version, the first upgraded member differs: it raises
//! CORRUPT, and the cluster refuses all writes. This test finds such a change in seconds.
//!
//! `tests/formats/golden/applied/` has one file for each release, compressed with zstd: histories of encoded
//! entries, with a checksum for each entry of its changes to the stored state. The digest is a part of that
//! state and covers the answers.
//!
//! `HOLDFAST_GOLDEN=record` writes the file of the current release from `histories.rs`, unless it exists.
//! The file of a release is never written again.

pub mod coverage;
mod histories;
mod later_commands;
mod limits;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::*;
use holdfast_sled_store::Change;

/// Entries that a machine has applied, starting from an empty state.
#[derive(Serialize, Deserialize)]
struct History {
    name: String,
    steps: Vec<Step>,
    /// What each step answered, for people to read.
    answers: Vec<String>,
    /// For each step, the lower half of [`Applied::checksum`]. Nearly every entry changes the digest, so a
    /// difference that one of these misses by chance shows in the next.
    checksums: Vec<u16>,
    digest: Digest,
    /// [`Machine::hash`] at the end.
    hash: u64,
}

#[derive(Serialize, Deserialize)]
enum Step {
    Apply {
        term: u64,
        index: u64,
        entry: Bytes,
    },
    /// A change of membership removed these members.
    Retire(Vec<MemberId>),
}

/// A machine and what it has stored.
struct Replica {
    machine: Machine,
    engine: Memory,
}

/// The effect of a step.
struct Applied {
    entry: Option<CommandEntry>,
    outcome: Option<Outcome>,
    /// The stored pairs that the step has changed; `None` if it removed one.
    changed: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Replica {
    fn new() -> Replica {
        Replica { machine: Machine::new(), engine: Memory::new() }
    }

    fn run(&mut self, step: &Step) -> Result<Applied, Fault> {
        let mut batch = Batch::default();
        let (entry, outcome) = match step {
            Step::Apply { term, index, entry } => {
                let entry = CommandEntry::decode(*index, entry)?;
                let position = Position { term: *term, index: *index };
                let outcome = self.machine.apply(position, &entry, &mut batch)?;
                (Some(entry), Some(outcome))
            }
            Step::Retire(ids) => {
                self.machine.retire(ids.iter().copied(), &mut batch);
                (None, None)
            }
        };
        assert!(batch.garbage.is_empty(), "only a scrub removes garbage");
        let mut changed = BTreeMap::new();
        for change in &batch.changes {
            let value = match change {
                Change::Put { value, .. } => Some(value.clone()),
                Change::Remove { .. } => None,
            };
            changed.insert(change.key().to_vec(), value);
        }
        changed.retain(|key, value| self.engine.get(key).unwrap() != *value);
        self.engine.apply(batch)?;
        Ok(Applied { entry, outcome, changed })
    }
}

impl Applied {
    fn answer(&self) -> &'static str {
        self.outcome.as_ref().map_or("retired", |outcome| match &outcome.reply {
            Ok(reply) => coverage::reply(reply),
            Err(Rejection::Auth(refusal)) => coverage::refusal(refusal),
            Err(rejection) => coverage::rejection(rejection),
        })
    }

    fn checksum(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        let mut add = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(bytes);
        };
        for (key, value) in &self.changed {
            add(key);
            add(&[u8::from(value.is_some())]);
            add(value.as_deref().unwrap_or_default());
        }
        hasher.finalize()
    }

    /// Whether the step had the effect that `history` has recorded.
    fn matches_recorded(&self, history: &History, at: usize) -> bool {
        self.checksum() as u16 == history.checksums[at]
    }
}

const ADVICE: &str = "\
While a cluster is upgraded, members of that release apply the same entry beside members of this build.
They would now differ, raise the alarm CORRUPT and refuse all writes. A changed rule of apply must ask the
cluster version and keep the old rule for the versions before it: see src/state_machine/version.rs.";

/// Applies `history`. Returns the variants that occurred at cluster version `version`, or the first step with
/// another effect.
fn replay(history: &History, version: u32) -> Result<BTreeSet<&'static str>, String> {
    let (mut replica, mut seen) = (Replica::new(), BTreeSet::new());
    for (at, step) in history.steps.iter().enumerate() {
        let place = format!("history \"{}\", step {at}", history.name);
        let applied = replica
            .run(step)
            .map_err(|fault| format!("{place}: {fault}\n\nEvery release must read this entry."))?;
        if !applied.matches_recorded(history, at) {
            return Err(format!(
                "{place} has another effect than in the release that recorded it.\n\n\
                 entry:  {}\nbefore: {}\nnow:    {}\nstored now:\n{}\n{ADVICE}",
                shortened(format!("{:?}", applied.entry)),
                history.answers[at],
                shortened(format!("{:?}", applied.outcome)),
                described(&applied.changed),
            ));
        }
        if let (Some(entry), Some(outcome)) = (&applied.entry, &applied.outcome)
            && replica.machine.version().number == version
        {
            coverage::collect(entry, outcome, &mut seen);
        }
    }
    let end = (replica.machine.digest(), replica.machine.hash());
    if end != (Some(history.digest), history.hash) {
        let name = &history.name;
        return Err(format!("history \"{name}\" ends in another state.\n\n{ADVICE}"));
    }
    Ok(seen)
}

fn described(changed: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> String {
    let pairs = changed.iter().map(|(key, value)| {
        let value =
            value.as_ref().map_or("removed".into(), |value| value.escape_ascii().to_string());
        format!("    {} = {}\n", key.escape_ascii(), shortened(value))
    });
    pairs.collect()
}

fn shortened(mut text: String) -> String {
    const MAX_LENGTH: usize = 3_000;
    if let Some((end, _)) = text.char_indices().nth(MAX_LENGTH) {
        text.truncate(end);
        text.push_str(" ...");
    }
    text
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/golden/applied")
}

fn read(path: &Path) -> Vec<History> {
    let packed = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let bytes = zstd::decode_all(&packed[..]).unwrap();
    bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).unwrap().0
}

fn record(path: &Path) {
    let histories = histories::all(ClusterVersion::SUPPORTED);
    let bytes = bincode::serde::encode_to_vec(&histories, bincode::config::standard()).unwrap();
    std::fs::create_dir_all(directory()).unwrap();
    std::fs::write(path, zstd::encode_all(&bytes[..], 19).unwrap()).unwrap();
}

#[test]
fn recorded_entries_have_the_effect_they_had_in_the_latest_release() {
    let own = directory().join(concat!(env!("CARGO_PKG_VERSION"), ".zst"));
    if std::env::var("HOLDFAST_GOLDEN").is_ok_and(|value| value == "record") && !own.exists() {
        record(&own);
    }
    let latest = holdfast_harness::Release::all().pop().expect("there are releases");
    check(latest.name, latest.cluster_version);
}

#[test]
#[ignore = "long"]
fn recorded_entries_have_the_effect_they_had_in_each_older_release() {
    std::thread::scope(|scope| {
        for release in holdfast_harness::Release::all().into_iter().rev().skip(1) {
            scope.spawn(move || check(release.name, release.cluster_version));
        }
    });
}

fn check(release: &str, version: u32) {
    let mut seen = BTreeSet::new();
    for history in read(&directory().join(format!("{release}.zst"))) {
        seen.extend(replay(&history, version).unwrap_or_else(|found| panic!("{release}: {found}")));
    }
    let missing = coverage::all(version).filter(|name| !seen.contains(name)).collect::<Vec<_>>();
    assert!(
        missing.is_empty(),
        "{release} has recorded no entry with {missing:?}. List a new variant in coverage::SINCE, and \
         add it to later_commands.rs for the next release."
    );
}
