//! What a member costs depends on what it holds, and not on what has happened.
//!
//! Two members with the real engine run every command, with names and ids that never recur ([`lives`]). One runs twice as
//! long as the other. Both end with the same amount of data, so they must cost the same.
//!
//! The history of locks is the exception. It grows up to the limits in `locks/history_rows.rs`, which a short run does not
//! reach. So it is only compared with that of a new member that has received the same state.
//!
//! `AGE_ROUNDS` sets the age of the younger member, for a longer run.

mod lives;

use std::collections::BTreeSet;
use std::mem;

use tempfile::TempDir;

use super::applied::coverage;
use super::*;
use holdfast_base::memory::store_size::StoreSize;
use holdfast_base::vfs::OsVfs;
use holdfast_sled_store::{Sled, StateDir, low_keys};

/// Enough for several compactions, and for a leak of a few bytes for each name to show.
const ROUNDS: i64 = 8;
/// Small, so that the history is compacted as often as in an old cluster.
const QUOTA_BYTES: u64 = 1 << 20;

#[derive(Debug)]
struct Cost {
    /// By name, without the history of locks.
    level: [(&'static str, u64); 5],
    /// With it.
    whole: [(&'static str, u64); 2],
}

struct Aging {
    machine: Machine,
    engine: Box<dyn Engine>,
    directory: TempDir,
    /// The changes since the last [`Aging::store`].
    batch: Batch,
    index: u64,
    at: Timestamp,
    /// The kinds of commands that have succeeded.
    kinds: BTreeSet<&'static str>,
}

impl Aging {
    fn receiving(image: Image) -> Aging {
        let directory = tempfile::tempdir().unwrap();
        let home = StateDir::on_disk(directory.path().to_owned(), Sled::DEFAULT_CACHE_BYTES);
        let (mut engine, mut batch) = (home.open().unwrap(), Batch::default());
        image.flatten().for_each(|(key, value)| batch.put(key, value));
        engine.write_batch(&mut batch).unwrap();
        let machine = Machine::load(engine.as_ref()).unwrap();
        let at = machine.now();
        Aging { machine, engine, directory, batch, index: 0, at, kinds: BTreeSet::new() }
    }

    fn after(rounds: i64) -> Aging {
        let mut member = Aging::receiving(Machine::new().image());
        lives::found(&mut member);
        for round in 0..rounds {
            lives::round(&mut member, round);
            member.compact_if_due();
        }
        member
    }

    #[track_caller]
    fn ok(&mut self, command: Command) -> Reply {
        self.ok_for(None, command)
    }

    #[track_caller]
    fn ok_for(&mut self, principal: Option<Principal>, command: Command) -> Reply {
        let kind = coverage::command(&command);
        self.kinds.insert(kind);
        self.index += 1;
        let entry = CommandEntry { at: self.at, origin: Origin::default(), command, principal };
        let outcome =
            self.machine.apply(Position { term: 1, index: self.index }, &entry, &mut self.batch);
        outcome.unwrap().reply.unwrap_or_else(|rejection| panic!("{kind}: {rejection:?}"))
    }

    /// What ends before this call never reaches the engine.
    fn store(&mut self) {
        self.engine.write_batch(&mut self.batch).unwrap();
    }

    fn compact_if_due(&mut self) {
        let (used_bytes, live_bytes) = (self.machine.used_bytes(), self.machine.live_bytes());
        let target_bytes = StoreSize { used_bytes, live_bytes, compacts: true }.due(QUOTA_BYTES);
        if let Some(revision) = target_bytes.and_then(|it| self.machine.compaction_leaving(it)) {
            self.compact(revision);
        }
    }

    fn compact(&mut self, revision: i64) {
        self.ok(Command::Compact { revision });
        self.ok(Command::DropTombstones);
        while self.machine.scrub(10_000, &mut self.batch) {}
        self.store();
    }

    fn cost(mut self) -> Cost {
        // A daily backup finds whatever history there is.
        let mut backup = without_history(self.machine.image());
        backup.convert_for_backup();
        let backup_bytes = size_bytes(backup.flatten());
        // The other costs swing with that history, within the quota.
        self.ok(Command::put(put("newest", "")));
        self.compact(self.machine.store().revision());
        drop(self.engine);

        let is_level = |key: &[u8]| key.first() != Some(&schema::PAST_PREFIX);
        let pages = low_keys(&OsVfs, &self.directory.path().join("state-1")).expect("read");
        let level_pages = pages.iter().filter(|key| is_level(key)).count();
        let pairs = self.machine.image().flatten();
        let stored_bytes = size_bytes(pairs.filter(|(key, _)| is_level(key)));
        let live_bytes = self.machine.live_bytes();
        let history_bytes = heap::bytes_of(mem::take(&mut self.machine.places.history));
        let memory_bytes = heap::bytes_of(self.machine);
        Cost {
            level: [
                ("pages", level_pages as u64),
                ("memory", memory_bytes),
                ("stored pairs", stored_bytes),
                ("live data", live_bytes),
                ("a backup", backup_bytes),
            ],
            whole: [("pages", pages.len() as u64), ("memory", memory_bytes + history_bytes)],
        }
    }
}

fn size_bytes(pairs: impl Iterator<Item = Pair>) -> u64 {
    pairs.map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

#[test]
#[ignore = "long"]
fn an_old_member_costs_no_more_than_a_young_one() {
    let rounds = std::env::var("AGE_ROUNDS").map_or(ROUNDS, |it| it.parse().expect("a number"));
    let (young, old) = (Aging::after(rounds), Aging::after(2 * rounds));
    let unused = Vec::from_iter(coverage::COMMANDS.iter().filter(|it| !young.kinds.contains(*it)));
    assert!(unused.is_empty(), "add these to lives.rs: {unused:?}");

    let new = Aging::receiving(old.machine.image());
    let [young, old, new] = [young, old, new].map(Aging::cost);
    println!("young: {young:?}\nold: {old:?}\nnew: {new:?}");
    for ((what, young), (_, old)) in young.level.into_iter().zip(old.level) {
        assert!(young > 0 && old <= young + young / 10, "{what}: {young}, and later {old}");
    }
    for ((what, new), (_, old)) in new.whole.into_iter().zip(old.whole) {
        assert!(old <= 3 * new, "{what}: {old}, but {new} in a new member with the same state");
    }
}
