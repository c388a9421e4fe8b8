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

use std::mem;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use crossbeam_skiplist::SkipMap;

use crate::machine::Record;
use crate::machine::record::RecordCell;
use crate::types::Revision;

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
    slots: Box<[Slot]>,
    filled: AtomicUsize,
    bytes: AtomicUsize,
    removed: AtomicUsize,
}

/// A record and the `obsolete_bytes` that [`super::Space::add`] returned for it. Kept to two words, because
/// every record in the history has a slot.
#[derive(Default)]
struct Slot {
    record: RecordCell,
    /// The size of the records up to this one that a compaction at its revision would remove, in bytes. The
    /// highest bit is [`REMOVED`].
    obsolete_bytes: AtomicU64,
}

const REMOVED: u64 = 1 << 63;

impl Slot {
    fn new(record: Record, obsolete_bytes: u64) -> Slot {
        Slot { record: RecordCell::new(record), obsolete_bytes: obsolete_bytes.into() }
    }

    fn is_removed(&self) -> bool {
        self.obsolete_bytes.load(Ordering::Relaxed) & REMOVED != 0
    }

    fn revision(&self) -> Revision {
        self.record.mod_revision().expect(FILLED)
    }
}

const FILLED: &str = "slots are filled before they are counted";

impl Chunk {
    fn new(first: Revision) -> Chunk {
        let slots = std::iter::repeat_with(Slot::default).take(CHUNK_RECORDS).collect();
        let (filled, bytes, removed) = Default::default();
        Chunk { first, slots, filled, bytes, removed }
    }

    /// Appends a record. Only the writer may call this.
    fn push(&self, record: Record, obsolete_bytes: u64) {
        let at = self.filled.load(Ordering::Relaxed);
        self.bytes.fetch_add(size_bytes(&record), Ordering::Relaxed);
        self.slots[at].obsolete_bytes.store(obsolete_bytes, Ordering::Relaxed);
        self.slots[at].record.set(Some(record));
        self.filled.store(at + 1, Ordering::Release);
    }

    fn is_full(&self) -> bool {
        self.filled.load(Ordering::Relaxed) == self.slots.len()
            || self.bytes.load(Ordering::Relaxed) >= CHUNK_BYTES
    }

    fn len(&self) -> usize {
        self.filled.load(Ordering::Acquire)
    }

    /// The slots in use, including those of removed records.
    fn filled(&self) -> &[Slot] {
        &self.slots[..self.len()]
    }

    /// The slots of records that are not removed.
    fn remaining(&self) -> impl Iterator<Item = &Slot> {
        self.filled().iter().filter(|slot| !slot.is_removed())
    }

    /// How many records lie before `revision`, including removed ones.
    fn count_before(&self, revision: Revision) -> usize {
        self.filled().partition_point(|slot| slot.revision() < revision)
    }

    /// Marks the record of `revision` as removed. A reader that sees the mark also sees the compaction that
    /// allowed it.
    fn remove(&self, revision: Revision) {
        if let Some(slot) = self.filled().get(self.count_before(revision))
            && slot.revision() == revision
            && slot.obsolete_bytes.fetch_or(REMOVED, Ordering::Release) & REMOVED == 0
        {
            self.removed.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn is_sparse(&self) -> bool {
        self.removed.load(Ordering::Relaxed) * REMOVED_DIVISOR >= self.len()
    }

    /// A chunk with the records that are not removed; `None` if there are none.
    fn without_removed(&self) -> Option<Chunk> {
        let copy = |slot: &Slot| {
            Slot::new(slot.record.get().expect(FILLED), slot.obsolete_bytes.load(Ordering::Relaxed))
        };
        let slots: Box<[Slot]> = self.remaining().map(copy).collect();
        // Its size in bytes does not matter, because it has no free slot.
        let (filled, (bytes, removed)) = (slots.len().into(), Default::default());
        (!slots.is_empty()).then_some(Chunk { first: self.first, slots, filled, bytes, removed })
    }
}

fn size_bytes(record: &Record) -> usize {
    record.key().len() + record.value().len()
}

/// Loads a journal that has no readers yet, with the same chunks that [`Journal::insert`] would make. This is
/// several times as fast, because records need not be published one by one.
pub struct BulkLoad<'a> {
    journal: &'a Journal,
    /// The slots of the next chunk.
    slots: Vec<Slot>,
    bytes: usize,
}

impl BulkLoad<'_> {
    /// Appends a record. It is in the journal when [`BulkLoad::finish`] returns.
    pub fn insert(&mut self, record: Record, obsolete_bytes: u64) {
        self.bytes += size_bytes(&record);
        self.slots.push(Slot::new(record, obsolete_bytes));
        if self.slots.len() == CHUNK_RECORDS || self.bytes >= CHUNK_BYTES {
            self.add_chunk(self.slots.len());
        }
    }

    /// Adds the last chunk, with room for later records.
    pub fn finish(mut self) {
        self.add_chunk(CHUNK_RECORDS);
    }

    /// Adds the collected records, if any, as a chunk with room for `records`.
    fn add_chunk(&mut self, records: usize) {
        let Some(first) = self.slots.first().map(Slot::revision) else { return };
        let mut slots = mem::replace(&mut self.slots, Vec::with_capacity(CHUNK_RECORDS));
        let (filled, bytes) = (slots.len().into(), mem::take(&mut self.bytes).into());
        slots.resize_with(records, Slot::default);
        let chunk =
            Chunk { first, slots: slots.into(), filled, bytes, removed: AtomicUsize::new(0) };
        self.journal.add_chunk(Arc::new(chunk));
    }
}

impl Journal {
    /// Starts to load records into the journal, which must be empty.
    pub fn bulk_load(&self) -> BulkLoad<'_> {
        assert!(self.chunks.is_empty(), "records are loaded into an empty journal");
        BulkLoad { journal: self, slots: Vec::with_capacity(CHUNK_RECORDS), bytes: 0 }
    }

    /// Appends a record.
    pub fn insert(&self, record: Record, obsolete_bytes: u64) {
        if let Some(open) = &*self.open.load() {
            open.push(record, obsolete_bytes);
            if open.is_full() {
                self.open.store(None);
                self.free_removed(open);
            }
            return;
        }
        let chunk = Arc::new(Chunk::new(record.mod_revision()));
        chunk.push(record, obsolete_bytes);
        self.add_chunk(chunk);
    }

    /// Appends a chunk. No other chunk may be open.
    fn add_chunk(&self, chunk: Arc<Chunk>) {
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
            let slot = before.iter().rfind(|slot| !slot.is_removed())?;
            Some((slot.revision().main, slot.obsolete_bytes.load(Ordering::Relaxed) & !REMOVED))
        })
    }

    /// Removes the records of these revisions, oldest first. Each chunk is searched for, and copied, only once.
    pub fn remove(&self, mut revisions: Vec<Revision>) {
        revisions.sort_unstable();
        let mut revisions = revisions.into_iter().peekable();
        while let Some(oldest) = revisions.next() {
            let Some(entry) = self.chunks.upper_bound(Bound::Included(&oldest)) else { continue };
            let chunk = entry.value().load();
            let last = chunk.filled().last().map(Slot::revision);
            chunk.remove(oldest);
            while let Some(revision) = revisions.next_if(|revision| Some(*revision) <= last) {
                chunk.remove(revision);
            }
            // The open chunk is checked when it is full.
            if chunk.is_full() {
                self.free_removed(&chunk);
            }
        }
    }

    /// Frees the memory of removed records in a full chunk, if there are enough of them.
    fn free_removed(&self, chunk: &Chunk) {
        let Some(entry) = self.chunks.get(&chunk.first).filter(|_| chunk.is_sparse()) else {
            return;
        };
        match chunk.without_removed() {
            Some(smaller) => entry.value().store(Arc::new(smaller)),
            None => _ = entry.remove(),
        }
    }

    /// The records in `from..=to`. Those added or removed while the iterator is in use may or may not be
    /// returned.
    pub fn records(&self, from: Revision, to: Revision) -> impl Iterator<Item = Record> {
        let mut next = self
            .chunks
            .upper_bound(Bound::Included(&from))
            .or_else(|| self.chunks.lower_bound(Bound::Excluded(&from)));
        let mut chunk = next.as_ref().map(|entry| entry.value().load_full());
        let mut at = chunk.as_ref().map_or(0, |chunk| chunk.count_before(from));
        std::iter::from_fn(move || {
            loop {
                let slots = chunk.as_ref()?.filled();
                if at == slots.len() {
                    next = next.take().and_then(|entry| entry.next());
                    chunk = next.as_ref().map(|entry| entry.value().load_full());
                    at = 0;
                    continue;
                }
                at += 1;
                let slot = &slots[at - 1];
                if slot.is_removed() {
                    continue;
                }
                return slot.record.get().filter(|record| record.mod_revision() <= to);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::AtomicBool;

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::machine::RecordParts;
    use crate::types::LeaseId;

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
            let mut bulk_load = journal.bulk_load();
            for _ in 0..filled {
                newest = after(newest, &mut random);
                let obsolete_bytes = random.random_range(0..REMOVED);
                bulk_load.insert(record(newest, b"v"), obsolete_bytes);
                model.insert(newest, obsolete_bytes);
            }
            bulk_load.finish();
            for _ in 0..3000 {
                if random.random_range(0..5) < 3 {
                    newest = after(newest, &mut random);
                    let obsolete_bytes = random.random_range(0..REMOVED);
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
    fn a_bulk_load_makes_the_same_chunks_as_single_inserts() {
        /// The first revision of each chunk, how many records it has, and whether it is open.
        fn chunks(journal: &Journal) -> Vec<(Revision, usize, bool)> {
            let open = journal.open.load().as_ref().map(|chunk| chunk.first);
            let chunks = journal.chunks.iter().map(|entry| entry.value().load_full());
            chunks.map(|it| (it.first, it.len(), open == Some(it.first))).collect()
        }
        let (small, large) = (vec![0; 10], vec![0; CHUNK_BYTES / 3]);
        for (records, large_one_in) in
            [(0, 1), (1, 1), (2, 1), (3, 1), (4, 1), (255, 999), (256, 999), (257, 999), (900, 50)]
        {
            let (filled, inserted) = (Journal::default(), Journal::default());
            let mut bulk_load = filled.bulk_load();
            let record_at = |main| {
                let value = if main % large_one_in == 0 { &large } else { &small };
                record(Revision::first_of(main), value)
            };
            for main in 1..=records {
                bulk_load.insert(record_at(main), main as u64);
                inserted.insert(record_at(main), main as u64);
            }
            bulk_load.finish();
            assert_eq!(chunks(&filled), chunks(&inserted), "{records} records");
            for main in records + 1..=records + 300 {
                filled.insert(record_at(main), main as u64);
                inserted.insert(record_at(main), main as u64);
            }
            assert_eq!(chunks(&filled), chunks(&inserted), "300 behind {records} records");
            assert_eq!(mains(&filled, 0, 2000), (1..=records + 300).collect::<Vec<_>>());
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
        let kept: usize = journal.chunks.iter().map(|chunk| chunk.value().load().len()).sum();
        assert!(kept < 20, "{kept} records are kept for 3");
        assert_eq!(mains(&journal, 0, 200), [98, 99, 100]);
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
