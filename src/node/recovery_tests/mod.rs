//! Kills and power cuts with the real engine and log, also during the recovery from an earlier one.
//!
//! sled does not use our simulated disk. So each [`Scenario`] runs once in a child process ([`member`]), which `strace`
//! records. From that recording, [`crashes`] builds the directories that a crash after each operation would have left.
//! Another child opens such a directory, writes, and opens it again. Both times it must find all that was confirmed.
//!
//! [`misreads`] runs some of the scenarios with failing reads instead.
//!
//! With `CUT_POINTS=all` every directory is checked, and otherwise a sample. `SEED` chooses the writes after which a
//! crash occurs, and the unsynced data that survive.

mod crashes;
mod member;
mod misreads;

use holdfast_harness::strace::Operation;

use self::Step::*;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::DeleteRange;
use holdfast_sled_store::Sled;
use holdfast_state_machine::Command;
use holdfast_state_machine::testing::put;

/// A part of a member's life.
struct Scenario {
    /// The name of its test, which the child processes run too.
    test: &'static str,
    /// The command of each entry. `None` for a usual entry, with a put or a compaction, and locks.
    command: fn(u64) -> Option<Command>,
    cache_bytes: usize,
    /// No crash occurs during these steps, but what they leave unsynced can be lost later.
    preparation: &'static [Step],
    steps: &'static [Step],
    /// Whether the operations of `steps` show the work that the scenario is about.
    has_happened: fn(&[Operation]) -> bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Starts the member, after an orderly stop if it runs.
    Start,
    /// Stops the member, and stores its state in engine format 1.
    Age,
    /// Votes in a new term.
    Vote,
    /// Appends entries of an old leader, and truncates them.
    Conflict,
    /// Appends and applies the entries up to this index.
    Write(u64),
    /// As `Write`, with one entry at a time.
    WriteEach(u64),
    /// Removes compacted records.
    Scrub,
    /// Flushes the state, and purges the whole log.
    Purge,
    /// Flushes until the log of sled's metadata has room for only a few more flushes.
    FillMetadata,
    /// Waits until a thread of sled has merged that log.
    AwaitMerge,
    /// Receives the state at this index.
    Install(u64),
    /// As `Write`, but the engine reports damage, and the state is written from memory.
    Rewrite(u64),
    /// Ends the process without closing anything. The recovery from that is then crashed like the scenario itself.
    Kill,
    /// As `Write` for a large delete, with a `Kill` after its first step.
    KillInDelete(u64),
}

impl Scenario {
    fn run(&self) {
        self.run_under(crashes::explore);
    }

    fn run_under(&self, explore: fn(&Scenario)) {
        match member::Task::of_this_process() {
            Some(task) => task.run(self),
            None => explore(self),
        }
    }
}

/// How often an operation gives a file a name that contains `part`.
fn renames_to(operations: &[Operation], part: &str) -> usize {
    let is_match = |it: &&Operation| matches!(it, Operation::Rename(_, to) if to.to_string_lossy().contains(part));
    operations.iter().filter(is_match).count()
}

/// sled opens each of its slabs for creation, also if that exists.
fn openings(operations: &[Operation]) -> usize {
    let is_match =
        |it: &&Operation| matches!(it, Operation::Create(path) if path.ends_with("slabs/64"));
    operations.iter().filter(is_match).count()
}

fn replaces_state(operations: &[Operation]) -> bool {
    renames_to(operations, "CURRENT") == 1
        && operations
            .iter()
            .any(|it| matches!(it, Operation::Remove(path) if path.ends_with("state-1")))
}

/// A value that fills a block of the engine.
fn large_put(index: u64) -> Command {
    Command::put(put(&format!("large/{}", index % 3), &format!("{index:09}").repeat(1_000)))
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_opening_lose_nothing() {
    Scenario {
        test: "crashes_while_opening_lose_nothing",
        command: |_| None,
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[],
        steps: &[Start, Vote, Write(5), Purge, Start, Start, Write(9), Conflict, Write(12), Kill],
        // The first start opens it again, to read what it has sealed.
        has_happened: |it| openings(it) == 4,
    }
    .run();
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_reopening_lose_nothing() {
    Scenario {
        test: "crashes_while_reopening_lose_nothing",
        command: |index| (10..=15).contains(&index).then(|| large_put(index)),
        cache_bytes: 5_000,
        preparation: &[Start, Vote, Write(9), Purge],
        steps: &[Write(12), Purge, Write(15), Write(17)],
        has_happened: |it| openings(it) >= 2,
    }
    .run();
}

/// The engine splits and merges leaves, and writes into slots that it has freed.
#[test]
#[ignore = "needs strace"]
fn crashes_while_flushing_lose_nothing() {
    Scenario {
        test: "crashes_while_flushing_lose_nothing",
        command: |index| (2..=60).contains(&index).then(|| large_put(index)),
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[Start, Vote, Write(40), Purge, Write(56), Purge, Start],
        steps: &[WriteEach(60), Write(70), Scrub, Purge, WriteEach(73), Purge],
        has_happened: |it| renames_to(it, "FLUSHED") >= 6 && openings(it) == 0,
    }
    .run();
}

/// A thread of sled merges the metadata once their log has 64 KiB.
fn merging(test: &'static str) -> Scenario {
    Scenario {
        test,
        command: |index| (2..=52).contains(&index).then(|| large_put(index)),
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[Start, Vote, Write(40), WriteEach(47), FillMetadata, Purge],
        steps: &[WriteEach(52), AwaitMerge, Write(54), Purge],
        has_happened: |it| renames_to(it, "snapshot_") > 0 && openings(it) == 0,
    }
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_merging_metadata_lose_nothing() {
    merging("crashes_while_merging_metadata_lose_nothing").run();
}

#[test]
#[ignore = "slow: sled often loops until a time limit ends it"]
fn misreads_while_merging_metadata_yield_no_wrong_state() {
    let scenario = merging("misreads_while_merging_metadata_yield_no_wrong_state");
    // A merge that has failed would be awaited in vain.
    Scenario { steps: &[WriteEach(56), Purge, Start], ..scenario }.run_under(misreads::explore);
}

/// Each reopening reads the metadata of several flushes, which have written different leaves.
#[test]
#[ignore = "needs strace"]
fn misreads_while_reopening_yield_no_wrong_state() {
    Scenario {
        test: "misreads_while_reopening_yield_no_wrong_state",
        command: |index| (2..=80).contains(&index).then(|| large_put(index)),
        cache_bytes: 150_000,
        preparation: &[Start, Vote],
        steps: &[
            Write(20),
            Purge,
            Write(40),
            Purge,
            Write(60),
            Purge,
            Write(80),
            Purge,
            Write(83),
            Purge,
        ],
        has_happened: |_| true,
    }
    .run_under(misreads::explore);
}

/// The recovery discards the hidden step, and repeats the whole delete.
#[test]
#[ignore = "needs strace"]
fn crashes_while_deleting_in_steps_lose_nothing() {
    let command = |index| match index {
        // Enough for two steps and a rest.
        2..=36 => Some(Command::put(put(&format!("long/{index}{}", "k".repeat(128 << 10)), ""))),
        37 => {
            let range = KeyRange::prefix(b"long/");
            Some(Command::delete(DeleteRange { range, prev_kv: false }))
        }
        _ => None,
    };
    Scenario {
        test: "crashes_while_deleting_in_steps_lose_nothing",
        command,
        // The flush of each step reopens the engine.
        cache_bytes: 480 << 10,
        preparation: &[Start, Vote, Write(36), Purge, Vote],
        steps: &[KillInDelete(37)],
        has_happened: |it| openings(it) == 1,
    }
    .run();
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_installing_a_snapshot_lose_nothing() {
    Scenario {
        test: "crashes_while_installing_a_snapshot_lose_nothing",
        command: |_| None,
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[Start, Vote, Write(9), Purge, Write(11)],
        steps: &[Install(25), Write(27)],
        has_happened: replaces_state,
    }
    .run();
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_migrating_lose_nothing() {
    Scenario {
        test: "crashes_while_migrating_lose_nothing",
        command: |_| None,
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[Start, Vote, Write(9), Purge, Write(11), Age],
        steps: &[Start, Write(13)],
        has_happened: replaces_state,
    }
    .run();
}

#[test]
#[ignore = "needs strace"]
fn crashes_while_rewriting_lose_nothing() {
    Scenario {
        test: "crashes_while_rewriting_lose_nothing",
        command: |_| None,
        cache_bytes: Sled::DEFAULT_CACHE_BYTES,
        preparation: &[Start, Vote, Write(9), Purge],
        steps: &[Rewrite(11), Purge, Write(13)],
        has_happened: replaces_state,
    }
    .run();
}
