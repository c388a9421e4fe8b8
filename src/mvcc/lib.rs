//! Multi-version concurrency control: the history of all keys, by key and by revision.
//!
//! As in etcd, no write overwrites anything. Each entry that changes keys gets the next *revision*, and adds one *record* for each
//! key: its new value, or a *tombstone* for a delete.
//!
//! ```text
//! revision   2       3       4       5
//! key a      put 1           put 2   delete      a read at 3 finds a = 1, b = 7
//! key b              put 7                       a watch from 4 receives the last two records
//! ```
//!
//! So a reader at one revision sees a state that never changes, and a watcher can begin in the past. The revision at which a key was
//! created also serves as the fencing token of a lock. The whole history is in memory, until a *compaction* forgets its older part.
//!
//! | modules | |
//! | --- | --- |
//! | [`ops`], [`replies`], [`txn`], [`txn_limit`] | puts, deletes, ranges and transactions, and what they return |
//! | [`writer`], [`current_keys`], [`space`] | the one thread that changes the history |
//! | [`view`], [`range`], [`pages`], [`steps`], [`hash`] | reads at a revision |
//! | [`record`], [`index`], [`chain`], [`journal`] | a record, found by its key or by its revision |
//! | [`counted_keys`], [`living`], [`ended`], [`prefixed_keys`], [`shared_key`], [`slots`] | what keeps counts, scans and memory small |
//! | [`compaction`], [`stored`] | the removal of records, and their form on disk |
//!
//! ## Threads
//!
//! One thread writes: it inserts the records of an entry, then publishes the entry's revision. Any number of
//! threads read at a published revision. They take no lock, and neither side waits for the other. Records are
//! immutable. Most places of sessions leave the index when they end: see [`ended`].
//!
//! The number of keys in a range is computed without a scan: the writer also publishes a [`CountedKeys`]
//! with the existing keys, which makes its next change copy a path of that tree. So it does that for the first change
//! after [`RECORDS_PER_PUBLISHED_KEYS`] records, *before* it publishes the revision. A reader corrects the count by the
//! records between its revision and that of the counted keys, which are in the journal before either is published.
//!
//! Compaction has two halves. The logical half raises `compacted` and takes effect at once. The physical
//! half ([`Scrubber`]) removes records that no reader at or above `compacted` can see. A reader below
//! `compacted` may therefore miss keys, so every read checks `compacted` again at its end, and is repeated
//! if a compaction has overtaken it.

mod chain;
mod compaction;
mod counted_keys;
mod current_keys;
mod ended;
mod hash;
mod index;
mod journal;
mod living;
mod ops;
mod pages;
mod prefixed_keys;
mod range;
mod record;
mod replies;
mod shared_key;
mod slots;
mod space;
mod steps;
pub mod stored;
pub mod txn;
pub mod txn_limit;
mod view;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering, fence};

use arc_swap::ArcSwap;

use holdfast_base::types::{KeyRange, Revision};

pub use hash::HashKv;
pub use ops::{
    Compare, CompareResult, CompareTarget, DeleteRange, MAX_TXN_DEPTH, Put, Range, SortOrder,
    SortTarget, Txn, TxnOp,
};
pub use pages::{PAGE_BYTES, Page, Pages, PagesEnd};
pub use record::{FormerRole, Record, RecordParts};
pub use replies::{DeleteReply, Event, PutReply, RangeReply, RevisionError, TxnOpReply, TxnReply};
pub use space::{RECORD_OVERHEAD_BYTES, deletion_bytes};
pub use view::{Changes, Store, View};

pub use compaction::Scrubber;
pub use compaction::Turnover;
pub use current_keys::CurrentKeys;
pub use ended::MAX_LIFETIME;
pub(crate) use ended::MAX_PER_REVISION as MAX_ENDED_PER_REVISION;
pub use hash::Hasher;
pub use range::Snapshot;
pub use shared_key::SharedKey;
pub use space::Space;
pub use space::record_bytes;
pub(crate) use steps::{COMPARED_BYTES_PER_STEP, sort_steps};
pub use writer::Writer;

use chain::Chain;
use counted_keys::CountedKeys;
use ended::Ended;
use index::Index;
use journal::{Journal, Logged};
use steps::StepBudget;

/// The value of [`History::compacted`] before the first compaction.
pub const NEVER_COMPACTED: i64 = -1;

/// A count at an older revision is corrected for later changes, as long as there are no more of them than
/// [`MIN_CORRECTIONS`] plus one for every `KEYS_PER_CORRECTION` counted keys. Beyond that, a scan of the
/// range costs less.
const KEYS_PER_CORRECTION: usize = 16;
const MIN_CORRECTIONS: usize = 64;

/// The counted keys that readers have lack the changes of fewer records than this.
const RECORDS_PER_PUBLISHED_KEYS: usize = 64;

pub struct History {
    index: Index,
    journal: Journal,
    ended: Ended,
    published_keys: ArcSwap<PublishedKeys>,
    /// The newest revision that created or deleted a key.
    keys_changed_at: AtomicI64,
    published: AtomicI64,
    compacted: AtomicI64,
    /// How many [`HistoryPin`]s exist.
    pins: AtomicUsize,
}

/// The keys at revision `since`.
struct PublishedKeys {
    since: i64,
    keys: CountedKeys,
}

impl History {
    /// A history without records. A caller that loads stored records then calls [`History::publish_keys`].
    pub fn new(revision: i64, compacted: i64) -> History {
        History {
            index: Index::default(),
            journal: Journal::default(),
            ended: Ended::default(),
            published_keys: ArcSwap::from_pointee(PublishedKeys {
                since: revision,
                keys: CountedKeys::default(),
            }),
            keys_changed_at: AtomicI64::new(revision),
            published: AtomicI64::new(revision),
            compacted: AtomicI64::new(compacted),
            pins: AtomicUsize::new(0),
        }
    }

    /// Adds a record, with the `obsolete_bytes` that [`Space::add`] returned for it. `chain` is the history
    /// of its key, if the caller has it; returns that history. Readers see the record once its revision is
    /// published.
    fn insert(&self, record: Record, obsolete_bytes: u64, chain: Option<&Chain>) -> Chain {
        if let Some(chain) = chain.filter(|it| self.end_place(it, &record, obsolete_bytes)) {
            self.index.unlink(record.key());
            return chain.clone();
        }
        self.journal.insert(record.clone(), obsolete_bytes);
        self.index.insert(record, chain)
    }

    /// Appends `record` if it ends a place that leaves the index, and returns whether it does.
    fn end_place(&self, chain: &Chain, record: &Record, obsolete_bytes: u64) -> bool {
        let Some(put) = ended::end_place(chain, record) else { return false };
        self.journal.insert_end(put, obsolete_bytes);
        self.ended.note(record);
        true
    }

    /// The pair that `record` has replaced or deleted.
    pub fn previous_pair(&self, record: &Record) -> Option<Record> {
        let at = record.mod_revision();
        match record.former_role().and_then(|_| self.journal.logged(at, at).next()) {
            Some(Logged::End(put)) => Some(put),
            _ => self.index.previous(record).filter(|previous| !previous.is_tombstone()),
        }
    }

    /// The newest revision that readers may use.
    pub fn published(&self) -> i64 {
        self.published.load(Ordering::SeqCst)
    }

    /// Lets readers read at `revision`.
    fn publish(&self, revision: i64, keys_changed: bool) {
        if keys_changed {
            self.keys_changed_at.store(revision, Ordering::SeqCst);
        }
        self.published.store(revision, Ordering::SeqCst);
    }

    /// Lets readers count with `keys`, the existing keys at revision `since`.
    pub fn publish_keys(&self, since: i64, keys: CountedKeys) {
        self.published_keys.store(Arc::new(PublishedKeys { since, keys }));
    }

    /// The number of keys in `range` at `revision`, a published one. `None` if a scan of the range is
    /// cheaper, or if it takes more than `steps`; each change since `revision` takes one.
    fn count(
        &self,
        range: &KeyRange,
        revision: i64,
        steps: Option<&StepBudget<'_>>,
    ) -> Option<i64> {
        // Read first, so that it belongs to these counted keys or to earlier ones.
        let changed_at = self.keys_changed_at.load(Ordering::SeqCst).min(revision);
        let newest = self.published_keys.load();
        let now = newest.keys.count(range);
        let mut count = now as i64;
        if newest.since <= revision {
            if changed_at <= newest.since {
                return Some(count);
            }
            let (from, to) = (Revision::first_of(newest.since + 1), Revision::last_of(changed_at));
            for record in self.journal.records(from, to).filter(|it| range.contains(it.key())) {
                count += i64::from(record.version() == 1) - i64::from(record.is_tombstone());
            }
            // A compaction may have removed some of those records. The fence is that of `View::read`.
            fence(Ordering::Acquire);
            return (self.compacted() <= newest.since).then_some(count);
        }
        let mut corrections = now / KEYS_PER_CORRECTION + MIN_CORRECTIONS;
        let (from, to) = (Revision::first_of(revision + 1), Revision::last_of(newest.since));
        for record in self.journal.records(from, to) {
            corrections = corrections.checked_sub(1)?;
            if steps.is_some_and(|steps| !steps.take()) {
                return None;
            }
            if range.contains(record.key()) {
                count -= i64::from(record.version() == 1) - i64::from(record.is_tombstone());
            }
        }
        Some(count)
    }

    /// An upper limit for the number of keys in `range` that have a history: existing keys in the range,
    /// and all deleted keys.
    fn max_keys(&self, range: &KeyRange) -> usize {
        self.with_newest_keys(|keys| {
            let deleted = self.index.len().saturating_sub(keys.len());
            keys.count(range) + deleted
        })
    }

    /// Runs `read` on the newest counted keys, which may be newer or a little older than the reader.
    fn with_newest_keys<T>(&self, read: impl FnOnce(&CountedKeys) -> T) -> T {
        read(&self.published_keys.load().keys)
    }

    /// The oldest readable revision; [`NEVER_COMPACTED`] if all revisions are readable.
    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::SeqCst)
    }

    /// Makes all revisions before `revision` unreadable, at once. Their records are removed later.
    ///
    /// # Errors
    ///
    /// A revision that is already compacted (including negative ones, and zero the second time) or in the
    /// future.
    pub fn compact(&self, revision: i64) -> Result<(), RevisionError> {
        let (current, oldest) = (self.published(), self.compacted());
        if revision <= oldest {
            return Err(RevisionError::Compacted { requested: revision, oldest });
        }
        if revision > current {
            return Err(RevisionError::Future { requested: revision, current });
        }
        self.compacted.store(revision, Ordering::SeqCst);
        Ok(())
    }

    /// All records in `from..=to`, oldest first, including records that a compaction has made unreadable
    /// and that are not removed yet.
    pub fn records(&self, from: Revision, to: Revision) -> impl Iterator<Item = Record> {
        self.journal.records(from, to)
    }

    /// The tombstone that has ended the life of `record`'s key.
    pub fn tombstone_of(&self, record: &Record) -> Option<Record> {
        // The caller's record may be from the history that a snapshot has replaced.
        let own = self.records(record.mod_revision(), record.mod_revision()).next();
        if let Some(tombstone) =
            own.and_then(|it| it.own_tombstone()).or_else(|| record.own_tombstone())
        {
            return Some(tombstone);
        }
        let mut newest = self.index.newest(record.key(), Revision::last_of(self.published()))?;
        loop {
            let pair =
                if newest.is_tombstone() { self.index.previous(&newest)? } else { newest.clone() };
            if pair.create_revision() == record.create_revision() {
                return newest.is_tombstone().then_some(newest);
            }
            newest =
                self.index.newest(record.key(), Revision::last_of(pair.create_revision() - 1))?;
        }
    }

    /// Whether `record` is still part of the state after a compaction at `compacted`: it is newer, or it is
    /// the newest record of its key at that revision. A tombstone is kept only if it has exactly that
    /// revision.
    pub fn survives(&self, record: &Record, compacted: i64) -> bool {
        let main = record.mod_revision().main;
        if main > compacted || main < compacted && record.is_tombstone() {
            return main > compacted;
        }
        match self.index.newest(record.key(), Revision::last_of(compacted)) {
            Some(newest) => newest.mod_revision() == record.mod_revision(),
            // It has left the index: as a place that has ended, or as garbage.
            None => {
                if holdfast_base::mutant::is("ended-place-survives") && record.end().is_some() {
                    return true;
                }
                record.is_tombstone() || record.end().is_some_and(|end| end.main > compacted)
            }
        }
    }

    /// Prevents the physical removal of records until the pin is dropped.
    pub fn pin(self: &Arc<History>) -> HistoryPin {
        self.pins.fetch_add(1, Ordering::SeqCst);
        HistoryPin(self.clone())
    }

    pub fn is_pinned(&self) -> bool {
        self.pins() > 0
    }

    pub fn pins(&self) -> usize {
        self.pins.load(Ordering::SeqCst)
    }
}

/// While a pin exists, no record is removed physically.
pub struct HistoryPin(Arc<History>);

impl HistoryPin {
    pub fn is_of(&self, history: &Arc<History>) -> bool {
        Arc::ptr_eq(&self.0, history)
    }
}

impl Clone for HistoryPin {
    fn clone(&self) -> HistoryPin {
        self.0.pin()
    }
}

impl Drop for HistoryPin {
    fn drop(&mut self) {
        self.0.pins.fetch_sub(1, Ordering::SeqCst);
    }
}
