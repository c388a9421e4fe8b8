//! Power cuts at every operation, and the log that is found afterwards.

use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use holdfast_base::vfs::{Operation, Survival};

/// All states that a log has had, so that the one after a crash can be compared.
struct History {
    /// One for each record: an append of three entries adds three.
    states: Vec<Answers>,
    /// Only the states from this one on may be found. The earlier ones were replaced by acknowledged changes.
    acknowledged: usize,
}

impl History {
    fn new(now: Answers) -> History {
        History { states: vec![now], acknowledged: 0 }
    }

    fn now(&self) -> &Answers {
        self.states.last().unwrap()
    }

    fn pass(&mut self, change: impl FnOnce(&mut Answers)) {
        let mut next = self.now().clone();
        change(&mut next);
        self.states.push(next);
    }

    fn acknowledge(&mut self) {
        self.acknowledged = self.states.len() - 1;
    }

    fn allows(&self, found: &Answers) -> bool {
        self.states[self.acknowledged..].contains(found)
    }
}

#[derive(Debug, Clone)]
enum Step {
    Append(Vec<LogEntry>),
    Vote(Vote),
    Committed(LogId),
    Truncate(Option<LogId>),
    Purge(LogId),
}

impl Step {
    /// A step that raft could request in state `now`.
    fn random(rng: &mut StdRng, now: &Answers) -> Step {
        let last = now.last;
        let (term, next) = last.map_or((1, 0), |last| (last.leader_id.term, last.index + 1));
        let pick = |rng: &mut StdRng| {
            let at = rng.random_range(0..now.entries.len());
            now.entries[at].log_id
        };
        match rng.random_range(0..20) {
            0..=1 => Step::Vote(Vote::new(rng.random_range(1..99), rng.random_range(1..4))),
            2..=4 if last.is_some() => Step::Committed(last.unwrap()),
            5..=6 if !now.entries.is_empty() => Step::Truncate(Some(pick(rng))),
            7 => Step::Truncate(now.purged),
            8..=9 if !now.entries.is_empty() => Step::Purge(pick(rng)),
            10 if rng.random_ratio(1, 4) => Step::Purge(log_id(term, next + 7)),
            _ => {
                let term = term + u64::from(rng.random_ratio(1, 3));
                let count = rng.random_range(1..4);
                let mut length = || match rng.random_range(0..10) {
                    0 => 0,
                    // Longer than a segment.
                    1 => 1500,
                    _ => rng.random_range(1..200),
                };
                Step::Append((next..next + count).map(|i| entry_of(term, i, length())).collect())
            }
        }
    }

    fn note(&self, history: &mut History) {
        match self.clone() {
            Step::Append(entries) => {
                for entry in entries {
                    history.pass(|now| {
                        now.last = Some(entry.log_id);
                        now.entries.push(entry);
                    });
                }
            }
            Step::Vote(vote) => history.pass(|now| now.vote = Some(vote)),
            Step::Committed(id) => history.pass(|now| now.committed = Some(id)),
            Step::Truncate(after) => history.pass(|now| {
                let end = after.map_or(0, |after| after.index + 1);
                now.entries.retain(|entry| entry.log_id.index < end);
                now.last = now.entries.last().map(|entry| entry.log_id).or(now.purged);
            }),
            Step::Purge(upto) => history.pass(|now| {
                now.entries.retain(|entry| entry.log_id.index > upto.index);
                now.purged = Some(upto);
                now.last = now.entries.last().map(|entry| entry.log_id).or(now.purged);
            }),
        }
    }

    /// Returns true if the log has reported that the step is durable.
    fn run(self, log: &LogStore) -> io::Result<bool> {
        let mut log = log.clone();
        match self {
            Step::Append(entries) => try_append(&log, entries).map(|()| true),
            Step::Vote(vote) => wait(log.save_vote(&vote)).map(|()| true),
            Step::Committed(id) => wait(log.save_committed(Some(id))).map(|()| false),
            Step::Truncate(after) => wait(log.truncate_after(after)).map(|()| false),
            Step::Purge(upto) => wait(log.purge(upto)).map(|()| false),
        }
    }
}

/// Runs `steps` random steps, or fewer if the power is cut.
fn live(log: &LogStore, history: &mut History, rng: &mut StdRng, steps: usize) -> io::Result<()> {
    for _ in 0..steps {
        let step = Step::random(rng, history.now());
        step.note(history);
        if step.run(log)? {
            history.acknowledge();
        }
        assert_eq!(&wait(ask(log))?, history.now());
    }
    Ok(())
}

/// Opens the log after a crash, and checks it against `history`. Fails only if the power is cut meanwhile.
fn reopen(vfs: &MemVfs, history: &mut History) -> io::Result<LogStore> {
    let log = open(vfs)?;
    let found = wait(ask(&log))?;
    assert!(
        history.allows(&found),
        "found {found:?}\nwhich is none of {:?}",
        &history.states[history.acknowledged..]
    );
    *history = History::new(found);
    Ok(log)
}

fn survivals(seeds: RangeInclusive<u64>) -> impl Iterator<Item = Survival> {
    [Survival::Nothing, Survival::Everything].into_iter().chain(seeds.map(Survival::Some))
}

#[test]
fn what_was_acknowledged_survives_a_power_cut_at_any_operation() {
    let run = |cut: Option<u64>| {
        let vfs = MemVfs::default();
        if let Some(operations) = cut {
            vfs.cut_power_after(operations);
        }
        let mut history = History::new(Answers::default());
        let mut rng = StdRng::seed_from_u64(7);
        if let Ok(log) = open(&vfs) {
            let _ = live(&log, &mut history, &mut rng, 60);
        }
        (vfs, history)
    };
    let operations = run(None).0.operations();
    assert!(operations > 200);
    for cut in 0..operations {
        let (vfs, history) = run(Some(cut));
        for survival in survivals(1..=4) {
            println!("power cut at operation {cut}, {survival:?} survives");
            let mut history =
                History { states: history.states.clone(), acknowledged: history.acknowledged };
            let left = vfs.after_power_cut(survival);
            let log = reopen(&left, &mut history).unwrap();
            live(&log, &mut history, &mut StdRng::seed_from_u64(cut), 5).unwrap();
        }
    }
}

#[test]
fn a_log_survives_many_crashes_in_a_row() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut history = History::new(Answers::default());
        let mut vfs = MemVfs::default();
        for _life in 0..8 {
            if rng.random_ratio(4, 5) {
                // Often during the recovery itself.
                let bound = if rng.random() { 12 } else { 120 };
                vfs.cut_power_after(rng.random_range(0..bound));
            }
            if rng.random_ratio(1, 4) {
                let faults = [Operation::Sync, Operation::Write, Operation::SyncDir];
                let fault = faults[rng.random_range(0..faults.len())];
                vfs.fail(fault, rng.random_range(0..20), io::ErrorKind::Other);
            }
            if let Ok(log) = reopen(&vfs, &mut history) {
                let steps = rng.random_range(0..40);
                let _ = live(&log, &mut history, &mut rng, steps);
                if rng.random() && log.close().is_ok() {
                    history.acknowledge();
                }
            }
            vfs = match rng.random_range(0..5) {
                0 => vfs.after_power_cut(Survival::Nothing),
                1..=2 => vfs.after_kill(),
                _ => vfs.after_power_cut(Survival::Some(rng.random())),
            };
        }
    }
}

#[test]
fn records_of_a_failed_sync_are_made_durable_before_they_are_used() {
    let vfs = MemVfs::default();
    let log = open(&vfs).unwrap();
    append(&log, entries(1, 0..=1));
    vfs.fail(Operation::Sync, 0, io::ErrorKind::Other);
    assert!(try_append(&log, entries(1, 2..=3)).is_err());
    let next = vfs.after_kill();
    let found = wait(ask(&open(&next).unwrap())).unwrap();
    assert_eq!(found.entries, entries(1, 0..=3));
    let left = next.after_power_cut(Survival::Nothing);
    assert_eq!(wait(ask(&open(&left).unwrap())).unwrap(), found);
}

#[test]
fn truncated_entries_do_not_reappear_after_newer_ones() {
    for survival in survivals(1..=20) {
        let vfs = MemVfs::default();
        let mut log = open(&vfs).unwrap();
        append(&log, entries(1, 0..=30));
        wait(log.truncate_after(Some(log_id(1, 12)))).unwrap();
        append(&log, entries(2, 13..=14));
        let left = vfs.after_power_cut(survival);
        let found = wait(ask(&open(&left).unwrap())).unwrap();
        let expected = [entries(1, 0..=12), entries(2, 13..=14)].concat();
        assert_eq!(ids(&found.entries), ids(&expected));
        assert_eq!(found.entries, expected);
    }
}

#[test]
fn the_committed_index_survives_closing_without_a_later_write() {
    let vfs = MemVfs::default();
    let mut log = open(&vfs).unwrap();
    append(&log, entries(1, 0..=3));
    wait(log.save_committed(Some(log_id(1, 2)))).unwrap();
    log.close().unwrap();
    let left = vfs.after_power_cut(Survival::Nothing);
    assert_eq!(wait(ask(&open(&left).unwrap())).unwrap().committed, Some(log_id(1, 2)));
}

#[test]
fn purged_segments_are_removed_and_vote_and_committed_index_stay() {
    let vfs = MemVfs::default();
    let mut log = open(&vfs).unwrap();
    let vote = Vote::new_committed(1, 3);
    wait(log.save_vote(&vote)).unwrap();
    wait(log.save_committed(Some(log_id(1, 0)))).unwrap();
    for index in 0..200 {
        append(&log, vec![entry(1, index)]);
    }
    let before = segment_paths(&vfs);
    wait(log.purge(log_id(1, 150))).unwrap();
    let after = segment_paths(&vfs);
    assert!(after.len() < before.len() / 2);
    assert!(before.ends_with(&after), "the oldest are removed");
    for survival in survivals(1..=5) {
        let left = vfs.after_power_cut(survival);
        let found = wait(ask(&open(&left).unwrap())).unwrap();
        assert_eq!(found.entries, entries(1, 151..=199));
        assert_eq!(found.purged, Some(log_id(1, 150)));
        assert_eq!((found.vote, found.committed), (Some(vote), Some(log_id(1, 0))));
    }
}

#[test]
fn a_purge_beyond_the_end_is_durable() {
    let vfs = MemVfs::default();
    let mut log = open(&vfs).unwrap();
    append(&log, entries(1, 0..=50));
    wait(log.purge(log_id(3, 70))).unwrap();
    append(&log, entries(3, 71..=72));
    let left = vfs.after_power_cut(Survival::Nothing);
    let found = wait(ask(&open(&left).unwrap())).unwrap();
    assert_eq!(found.entries, entries(3, 71..=72));
    assert_eq!(found.purged, Some(log_id(3, 70)));
}

#[test]
fn the_result_of_an_election_is_durable_with_the_first_entry_and_the_vote_before_it() {
    let (voted, elected) = (Vote::new(1, 3), Vote::new_committed(1, 3));
    let after_power_cut = |first: Vote, has_entry: bool| {
        let vfs = MemVfs::default();
        let mut log = open(&vfs).unwrap();
        wait(log.save_vote(&first)).unwrap();
        wait(log.save_vote(&elected)).unwrap();
        wait(log.save_committed(None)).unwrap();
        if has_entry {
            wait(log.blocking_append([entry(1, 0)])).unwrap();
        }
        wait(open(&vfs.after_power_cut(Survival::Nothing)).unwrap().read_vote()).unwrap()
    };
    assert_eq!(after_power_cut(voted, false), Some(voted));
    assert_eq!(after_power_cut(voted, true), Some(elected));
    assert_eq!(after_power_cut(Vote::new(1, 2), false), Some(elected), "another candidate");
    assert_eq!(after_power_cut(Vote::new(0, 3), false), Some(elected), "another term");
}
