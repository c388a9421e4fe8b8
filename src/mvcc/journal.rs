//! All records in the order of their revisions: read by watchers that catch up, by snapshots and by
//! compaction.
//!
//! ```text
//! 2 -> [ 2 3 4 5 ]     6 -> [ 6 . . 9 ]     10 -> [ 10 11          the last chunk is open
//! ```
//!
//! The single writer appends to the last chunk until that is full, which needs no search. A removed record is
//! only marked. When a quarter of a full chunk is removed, the rest is copied to a smaller chunk, which
//! limits the memory that removed records take.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use crossbeam_skiplist::SkipMap;

use super::slots::Slots;
use super::{Record, StepBudget};
use holdfast_base::types::Revision;

/// A chunk is full at this many records, or when they hold this many bytes.
const CHUNK_RECORDS: usize = 256;
const CHUNK_BYTES: usize = 1 << 20;

/// A full chunk is copied once at least a quarter of its records are removed.
const REMOVED_DIVISOR: usize = 4;

#[derive(Default)]
pub struct Journal {
    /// The chunks, keyed by the revision of their original first record. A chunk is replaced in one step: if
    /// it were removed first, a reader could miss its remaining records.
    chunks: SkipMap<Revision, ArcSwap<Chunk>>,
    /// The last chunk, if it has room.
    open: ArcSwapOption<Chunk>,
}

struct Chunk {
    first: Revision,
    slots: Slots<Slot>,
    bytes: AtomicUsize,
    removed: AtomicUsize,
    /// The revision of the oldest put that a slot with [`ENDS`] has.
    oldest_ended: AtomicI64,
}

/// A record and the `obsolete_bytes` that [`super::Space::add`] returned for it. Kept to two words, because
/// every record in the history has a slot.
struct Slot {
    record: Record,
    /// The size of the records up to this one that a compaction at its revision would remove, in bytes. The
    /// highest bits are [`REMOVED`] and [`ENDS`].
    obsolete_bytes: AtomicU64,
}

const REMOVED: u64 = 1 << 63;
/// The slot is that of the tombstone of its record.
const ENDS: u64 = 1 << 62;

/// A change, as the journal keeps it.
pub enum Logged {
    Record(Record),
    /// The tombstone of this put: see [`super::ended`].
    End(Record),
}

const HAS_END: &str = "the end of a put is set before it is appended";

impl Logged {
    pub fn revision(&self) -> Revision {
        match self {
            Logged::Record(record) => record.mod_revision(),
            Logged::End(put) => put.end().expect(HAS_END),
        }
    }
}

impl Slot {
    fn has(&self, flag: u64) -> bool {
        self.obsolete_bytes.load(Ordering::Relaxed) & flag != 0
    }

    fn revision(&self) -> Revision {
        if self.has(ENDS) { self.record.end().expect(HAS_END) } else { self.record.mod_revision() }
    }
}

impl Chunk {
    fn new(first: Revision, records: usize) -> Chunk {
        let (slots, (bytes, removed)) = (Slots::new(records), Default::default());
        Chunk { first, slots, bytes, removed, oldest_ended: i64::MAX.into() }
    }

    /// Appends a record. Only the writer may call this.
    fn push(&self, record: Record, obsolete_bytes: u64) {
        if obsolete_bytes & ENDS != 0 {
            self.oldest_ended.fetch_min(record.mod_revision().main, Ordering::Relaxed);
        }
        self.bytes.fetch_add(record.key().len() + record.value().len(), Ordering::Relaxed);
        self.slots.push(Slot { record, obsolete_bytes: obsolete_bytes.into() });
    }

    fn is_full(&self) -> bool {
        self.slots.is_full() || self.bytes.load(Ordering::Relaxed) >= CHUNK_BYTES
    }

    /// The slots in use, including those of removed records.
    fn filled(&self) -> &[Slot] {
        self.slots.filled()
    }

    /// How many records lie before `revision`, including removed ones.
    fn count_before(&self, revision: Revision) -> usize {
        // Most revisions have one record. A search would miss the cache at each step.
        let (slots, guess) =
            (self.filled(), revision.main.saturating_sub(self.first.main).max(0) as usize);
        match slots.get(guess) {
            _ if revision <= self.first => 0,
            Some(slot) if slot.revision() == revision => guess,
            _ => slots.partition_point(|slot| slot.revision() < revision),
        }
    }

    /// Marks the record of `revision` as removed, and returns whether it was there. A reader that sees the mark also sees
    /// the compaction that allowed it.
    fn remove(&self, revision: Revision) -> bool {
        let was_there = self.filled().get(self.count_before(revision)).is_some_and(|slot| {
            slot.revision() == revision
                && slot.obsolete_bytes.fetch_or(REMOVED, Ordering::Release) & REMOVED == 0
        });
        self.removed.fetch_add(was_there.into(), Ordering::Relaxed);
        was_there
    }

    fn is_sparse(&self) -> bool {
        self.removed.load(Ordering::Relaxed) * REMOVED_DIVISOR >= self.filled().len()
    }

    /// A full chunk with the records that are not removed.
    fn without_removed(&self) -> Chunk {
        let chunk =
            Chunk::new(self.first, self.filled().len() - self.removed.load(Ordering::Relaxed));
        for slot in self.filled().iter().filter(|slot| !slot.has(REMOVED)) {
            chunk.push(slot.record.clone(), slot.obsolete_bytes.load(Ordering::Relaxed));
        }
        chunk
    }
}

impl Journal {
    /// Appends a record.
    pub fn insert(&self, record: Record, obsolete_bytes: u64) {
        self.append(record.mod_revision(), record, obsolete_bytes);
    }

    /// Appends the tombstone for which `put` stands.
    pub fn insert_end(&self, put: Record, obsolete_bytes: u64) {
        self.append(put.end().expect(HAS_END), put, obsolete_bytes | ENDS);
    }

    fn append(&self, revision: Revision, record: Record, obsolete_bytes: u64) {
        if let Some(open) = &*self.open.load() {
            open.push(record, obsolete_bytes);
            if open.is_full() {
                self.open.store(None);
                self.free_removed(open);
            }
            return;
        }
        let chunk = Arc::new(Chunk::new(revision, CHUNK_RECORDS));
        chunk.push(record, obsolete_bytes);
        self.chunks.insert(chunk.first, ArcSwap::new(chunk.clone()));
        self.open.store((!chunk.is_full()).then_some(chunk));
    }

    /// The main revision of the newest record up to `revision`, and its `obsolete_bytes`.
    pub fn obsolete_at(&self, revision: i64) -> Option<(i64, u64)> {
        let end = Revision::first_of(revision.checked_add(1)?);
        let last = self.chunks.upper_bound(Bound::Excluded(&end))?;
        let mut chunks = std::iter::successors(Some(last), |chunk| chunk.prev());
        chunks.find_map(|chunk| {
            let chunk = chunk.value().load();
            let before = &chunk.filled()[..chunk.count_before(end)];
            let slot = before.iter().rfind(|slot| !slot.has(REMOVED))?;
            Some((
                slot.revision().main,
                slot.obsolete_bytes.load(Ordering::Relaxed) & !(REMOVED | ENDS),
            ))
        })
    }

    /// Removes the records of these revisions, oldest first. Each chunk is searched for, and copied, only once.
    /// Returns those that were there, in order.
    pub fn remove(&self, mut revisions: Vec<Revision>) -> Vec<Revision> {
        let mut removed = Vec::with_capacity(revisions.len());
        revisions.sort_unstable();
        let mut revisions = revisions.into_iter().peekable();
        while let Some(oldest) = revisions.next() {
            let Some(entry) = self.chunks.upper_bound(Bound::Included(&oldest)) else { continue };
            let chunk = entry.value().load();
            let last = chunk.filled().last().map(Slot::revision);
            removed.extend(chunk.remove(oldest).then_some(oldest));
            while let Some(revision) = revisions.next_if(|revision| Some(*revision) <= last) {
                removed.extend(chunk.remove(revision).then_some(revision));
            }
            // The open chunk is checked when it is full.
            if chunk.is_full() {
                self.free_removed(&chunk);
            }
        }
        removed
    }

    /// Frees the memory of removed records in a full chunk, if there are enough of them.
    fn free_removed(&self, chunk: &Chunk) {
        let Some(entry) = self.chunks.get(&chunk.first).filter(|_| chunk.is_sparse()) else {
            return;
        };
        // An entry is emptied before it is removed, because each thread frees removed entries only 64 at a time.
        entry.value().store(Arc::new(chunk.without_removed()));
        if entry.value().load().filled().is_empty() {
            entry.remove();
        }
    }

    /// The records in `from..=to`. Those added or removed while the iterator is in use may or may not be
    /// returned.
    pub fn records(&self, from: Revision, to: Revision) -> impl Iterator<Item = Record> {
        self.logged(from, to).map(|logged| match logged {
            Logged::Record(record) => record,
            Logged::End(put) => put.own_tombstone().expect(HAS_END),
        })
    }

    /// As [`Journal::records`].
    pub fn logged(&self, from: Revision, to: Revision) -> impl Iterator<Item = Logged> {
        let all = self.chunks_from(from).flat_map(move |chunk| {
            (chunk.count_before(from)..chunk.filled().len()).filter_map(move |at| {
                let slot = Some(&chunk.filled()[at]).filter(|slot| !slot.has(REMOVED))?;
                let record = slot.record.clone();
                Some(if slot.has(ENDS) { Logged::End(record) } else { Logged::Record(record) })
            })
        });
        all.take_while(move |logged| logged.revision() <= to)
    }

    /// Visits the puts up to revision `created` that have ended in `from..=to`. Each chunk and each end that it reads takes
    /// a step. Returns where a later call continues.
    pub fn visit_ended(
        &self,
        mut from: Revision,
        to: Revision,
        created: i64,
        steps: Option<&StepBudget<'_>>,
        mut visit: impl FnMut(&Record),
    ) -> Revision {
        let step = || steps.is_none_or(StepBudget::take);
        for chunk in self.chunks_from(from).take_while(|chunk| chunk.first <= to && step()) {
            let start = chunk.count_before(from);
            let slots = &chunk.filled()[start..];
            if chunk.oldest_ended.load(Ordering::Relaxed) <= created {
                for slot in slots.iter().filter(|slot| slot.has(ENDS) && step()) {
                    if slot.record.mod_revision().main <= created {
                        visit(&slot.record);
                    }
                }
            }
            if let Some(last) = slots.last().map(Slot::revision) {
                from = Revision::new(last.main, last.sub + 1);
            }
        }
        from
    }

    /// The chunks that may have `from` or later revisions. Each is read after its successor was found, so only the last
    /// one can still grow.
    fn chunks_from(&self, from: Revision) -> impl Iterator<Item = Arc<Chunk>> {
        let first = self.chunks.upper_bound(Bound::Included(&from)).or_else(|| self.chunks.front());
        std::iter::successors(first, |entry| entry.next()).map(|entry| entry.value().load_full())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::AtomicBool;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::RecordParts;
    use holdfast_base::types::LeaseId;

    fn record(revision: Revision, value: &[u8]) -> Record {
        Record::new(RecordParts {
            key: b"k",
            value,
            create_revision: 1,
            mod_revision: revision,
            version: 2,
            lease: LeaseId::NONE,
        })
    }

    fn mains(journal: &Journal, from: i64, to: i64) -> Vec<i64> {
        let records = journal.records(Revision::first_of(from), Revision::last_of(to));
        records.map(|record| record.mod_revision().main).collect()
    }

    /// Loads some records, then adds and removes others at random, and compares the journal with a map.
    #[test]
    fn a_journal_returns_the_records_that_were_added_and_not_removed() {
        let full = CHUNK_RECORDS;
        let filled = [0, 1, full - 1, full, full + 1, 2 * full, 3 * full - 7];
        for (seed, filled) in (0..21).zip(filled.into_iter().cycle()) {
            let mut random = SmallRng::seed_from_u64(seed);
            let (journal, mut model) = (Journal::default(), BTreeMap::new());
            let mut newest = Revision::first_of(2);
            for _ in 0..filled {
                newest = after(newest, &mut random);
                let obsolete_bytes = random.random_range(0..ENDS);
                journal.insert(record(newest, b"v"), obsolete_bytes);
                model.insert(newest, obsolete_bytes);
            }
            for _ in 0..3000 {
                if random.random_range(0..5) < 3 {
                    newest = after(newest, &mut random);
                    let obsolete_bytes = random.random_range(0..ENDS);
                    journal.insert(record(newest, b"v"), obsolete_bytes);
                    model.insert(newest, obsolete_bytes);
                } else if !model.is_empty() {
                    // Mostly the oldest, as compaction does.
                    let among = model.len().min(random.random_range(1..600));
                    let count = if random.random_range(0..100) == 0 { 30 } else { 1 };
                    let choose = |_| model.keys().nth(random.random_range(0..among)).copied();
                    let chosen: Vec<_> = (0..count).filter_map(choose).collect();
                    chosen.iter().for_each(|revision| _ = model.remove(revision));
                    journal.remove(chosen);
                }
                let (a, b) = (random.random_range(0..newest.main + 2), newest.main + 1);
                let (from, to) =
                    (Revision::first_of(a), Revision::last_of(random.random_range(a..=b)));
                if random.random_range(0..20) == 0 {
                    let returned: Vec<_> =
                        journal.records(from, to).map(|it| it.mod_revision()).collect();
                    let expected: Vec<_> = model.range(from..=to).map(|(it, _)| *it).collect();
                    assert_eq!(returned, expected, "seed {seed}");
                }
                let expected = model.range(..=to).next_back();
                let expected = expected.map(|(revision, bytes)| (revision.main, *bytes));
                assert_eq!(journal.obsolete_at(to.main), expected, "seed {seed}");
            }
        }
    }

    /// A later revision, at most two above.
    fn after(newest: Revision, random: &mut SmallRng) -> Revision {
        match random.random_range(0..3) {
            0 => Revision::new(newest.main, newest.sub + 1),
            step => Revision::first_of(newest.main + step),
        }
    }

    #[test]
    fn the_memory_of_removed_records_is_freed() {
        let journal = Journal::default();
        let value = vec![0; 100_000];
        for main in 1..=100 {
            journal.insert(record(Revision::first_of(main), &value), 0);
        }
        journal.remove((1..=97).map(Revision::first_of).collect());
        let kept: usize =
            journal.chunks.iter().map(|chunk| chunk.value().load().filled().len()).sum();
        assert!(kept < 20, "{kept} records are kept for 3");
        assert_eq!(mains(&journal, 0, 200), [98, 99, 100]);
    }

    #[test]
    fn a_chunk_is_freed_as_soon_as_its_last_record_is_removed() {
        let (journal, revision) = (Journal::default(), Revision::first_of(1));
        journal.insert(record(revision, &vec![0; CHUNK_BYTES]), 0);
        let chunk = Arc::downgrade(&journal.chunks_from(revision).next().unwrap());
        journal.remove(vec![revision]);
        assert_eq!(chunk.strong_count(), 0);
        assert!(journal.chunks.is_empty());
    }

    /// Every seventh record stays. A reader sees all of these while chunks are replaced.
    #[test]
    fn remaining_records_are_visible_while_chunks_are_replaced() {
        const RECORDS: i64 = 20_000;
        let journal = Journal::default();
        for main in 1..=RECORDS {
            journal.insert(record(Revision::first_of(main), b""), 0);
        }
        let stays = |main: &i64| main % 7 == 0;
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let seen = mains(&journal, 0, RECORDS).into_iter().filter(stays);
                    assert!(seen.eq((1..=RECORDS).filter(stays)));
                }
            });
            for main in (1..=RECORDS).filter(|main| !stays(main)) {
                journal.remove(vec![Revision::first_of(main)]);
            }
            done.store(true, Ordering::Relaxed);
        });
    }

    #[test]
    fn an_iterator_continues_while_chunks_are_replaced() {
        let journal = Journal::default();
        (1..=1000).for_each(|main| journal.insert(record(Revision::first_of(main), b""), 0));
        let mut reading = journal.records(Revision::first_of(1), Revision::last_of(2000));
        assert_eq!(reading.next().map(|record| record.mod_revision().main), Some(1));
        for main in (1..=1000).filter(|main| main % 7 != 0) {
            journal.remove(vec![Revision::first_of(main)]);
        }
        (1001..=1010).for_each(|main| journal.insert(record(Revision::first_of(main), b""), 0));
        let rest: Vec<i64> = reading.map(|record| record.mod_revision().main).collect();
        assert!(rest.is_sorted());
        let kept = (7..=1000).step_by(7).chain(1001..=1010);
        assert!(kept.into_iter().all(|main| rest.binary_search(&main).is_ok()));
    }
}
