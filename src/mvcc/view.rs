//! The store as other threads read it: at the revision that was published when they created a view.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering, fence};

use arc_swap::ArcSwap;

use super::{
    Event, HashKv, History, Range, RangeReply, Record, RevisionError, Snapshot, StepBudget, Txn,
    TxnOp, TxnReply, hash, txn, txn_limit,
};
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, Revision};

/// How many times a read may lose a race with compaction before it pins the history.
const UNPINNED_ATTEMPTS: usize = 3;

/// An index search for changes in a multi-key range may use 1/16 of the caller's step limit. If it needs
/// more, those steps are wasted and the journal is scanned instead.
const INDEX_SEARCH_DIVISOR: usize = 16;

/// The changes of a revision with more records than this may be returned in parts.
const PART_RECORDS: usize = 4_096;

/// An estimate for the write limit reads at most this many values, which takes a fraction of a millisecond.
const MAX_ESTIMATE_STEPS: usize = 2_000;

/// A handle on the key history. Clones are cheap and see the same store, from any thread.
#[derive(Clone)]
pub struct Store {
    /// Replaced as a whole when a snapshot is installed.
    history: Arc<ArcSwap<History>>,
}

impl Store {
    pub fn new(history: Arc<History>) -> Store {
        Store { history: Arc::new(ArcSwap::new(history)) }
    }

    /// Makes every handle on this store read `history` from now on.
    pub fn replace(&self, history: Arc<History>) {
        self.history.store(history);
    }

    /// The store as it is now.
    pub fn view(&self) -> View {
        let history = self.history.load_full();
        View { revision: AtomicI64::new(history.published()), history, cancelled: None }
    }

    /// The revision of the newest change; 1 if there was none.
    pub fn revision(&self) -> i64 {
        self.history.load().published()
    }

    /// The oldest readable revision; -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.history.load().compacted()
    }
}

/// Reads at one revision, independent of later writes.
///
/// If that revision is compacted, a read of the current state moves the view to a newer revision instead of
/// failing, and [`View::revision`] returns that one from then on.
pub struct View {
    history: Arc<History>,
    revision: AtomicI64,
    cancelled: Option<Arc<AtomicBool>>,
}

impl Clone for View {
    fn clone(&self) -> View {
        let revision = AtomicI64::new(self.revision());
        View { history: self.history.clone(), revision, cancelled: self.cancelled.clone() }
    }
}

impl View {
    /// The revision that this view reads at. A read can raise it, so call this after reading.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::SeqCst)
    }

    /// Makes reads with a limit of steps return `None` once `cancelled` is set, which may happen while they
    /// run.
    pub fn cancel_on(&mut self, cancelled: Arc<AtomicBool>) {
        self.cancelled = Some(cancelled);
    }

    /// # Errors
    ///
    /// A revision before the compacted one, or after that of the view.
    pub fn range(&self, query: &Range) -> Result<RangeReply, RevisionError> {
        self.range_within(usize::MAX, query).expect("no read takes so many steps")
    }

    /// As [`View::range`], but `None` if that takes `steps` steps or more. Each visited key takes one,
    /// including the first of many deleted keys, and so does each later change by which a count is corrected.
    /// Comparing large keys or values takes more.
    pub fn range_within(
        &self,
        steps: usize,
        query: &Range,
    ) -> Option<Result<RangeReply, RevisionError>> {
        self.read_within(steps, |state| {
            let revision = match state.resolve(query) {
                Ok(revision) => revision,
                Err(rejection) => return (Err(rejection), i64::MAX),
            };
            (Ok(state.at(revision).range(query)), revision)
        })
    }

    /// The pair of `key`, if the key exists.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        self.read(|state| (state.get(key), state.revision()))
    }

    /// The last pair of `key`, if the key is deleted and the index still has that pair.
    pub fn deleted_pair(&self, key: &[u8]) -> Option<Record> {
        self.read(|state| {
            let newest = self.history.index.newest(key, Revision::last_of(state.revision()));
            let tombstone = newest.filter(Record::is_tombstone);
            (tombstone.and_then(|it| self.history.previous_pair(&it)), state.revision())
        })
    }

    /// As [`Snapshot::any_of_first`].
    pub fn any_of_first(
        &self,
        count: usize,
        range: &KeyRange,
        matches: impl Fn(&Record) -> bool,
    ) -> bool {
        self.read(|state| (state.any_of_first(count, range, &matches), state.revision()))
    }

    /// Runs a transaction that cannot write, without an entry.
    ///
    /// # Errors
    ///
    /// As [`View::range`], for any range of the branches taken.
    ///
    /// # Panics
    ///
    /// If a branch of `txn` can write: see [`Txn::is_read_only`].
    pub fn read_txn(&self, txn: &Txn) -> Result<TxnReply, RevisionError> {
        self.read_txn_within(usize::MAX, txn).expect("no read takes so many steps")
    }

    /// As [`View::read_txn`], with a limit of steps as in [`View::range_within`].
    pub fn read_txn_within(
        &self,
        steps: usize,
        txn: &Txn,
    ) -> Option<Result<TxnReply, RevisionError>> {
        self.read_within(steps, |state| txn::read(state, txn))
    }

    /// How many steps a transaction may take. This allows one scan of all keys.
    pub fn max_txn_steps(&self) -> usize {
        txn_limit::MAX_STEPS + self.history.index.len()
    }

    /// `None` if `txn` could take `steps` steps or more if it was applied now, in any of its branches, or
    /// if `apply` would refuse it for its size.
    pub fn check_txn_cost(&self, steps: usize, txn: &Txn) -> Option<Result<(), RevisionError>> {
        let max = self.max_txn_steps();
        // A compaction can only make the transaction cheaper, so the check need not be repeated.
        self.read_within(steps, |state| {
            let fits = txn_limit::steps(state, txn).map(|_| txn::count_steps(state, txn, max));
            (fits.map(Ok), i64::MAX)
        })?
    }

    /// About how many keys a scan of `range` visits now. This visits none.
    pub fn keys_visited_in(&self, range: &KeyRange) -> usize {
        match range {
            KeyRange::One(_) => 1,
            _ => 1 + self.history.with_newest_keys(|keys| keys.count(range)),
        }
    }

    /// The same for `txn`, in both branches together.
    pub fn keys_visited_by(&self, txn: &Txn) -> usize {
        let count = |range: &KeyRange| self.keys_visited_in(range);
        let operations = txn.success.iter().chain(&txn.failure).map(|op| match op {
            TxnOp::Range(query)
                if query.revision > 0 && !matches!(query.range, KeyRange::One(_)) =>
            {
                let changes = usize::try_from(self.revision() - query.revision).unwrap_or(0);
                self.history.max_keys(&query.range).min(count(&query.range) + 2 * changes)
                    + self.state().searched_revisions(query)
            }
            TxnOp::Range(query) => count(&query.range) + self.state().searched_revisions(query),
            TxnOp::DeleteRange(delete) => count(&delete.range),
            TxnOp::Put(_) => 1,
            TxnOp::Txn(nested) => self.keys_visited_by(nested),
        });
        txn.compares.iter().map(|it| count(&it.range)).chain(operations).sum()
    }

    /// As [`View::keys_visited_by`], with the keys that `txn` itself puts and the comparisons of large keys and values.
    pub fn steps_of(&self, txn: &Txn) -> usize {
        let estimate = |state: Snapshot<'_>| (txn_limit::steps(state, txn), i64::MAX);
        let steps = self.read_within(MAX_ESTIMATE_STEPS, estimate).flatten();
        steps.unwrap_or(txn_limit::MAX_STEPS).max(self.keys_visited_by(txn))
    }

    /// Whether a key that `revision` has created matches. False if that revision is unreadable.
    pub fn has_created(&self, revision: i64, matches: impl Fn(&Record) -> bool) -> bool {
        self.read(|state| {
            if !(self.history.compacted().max(1)..=state.revision()).contains(&revision) {
                return (false, i64::MAX);
            }
            // A larger revision is a mass delete, which would take too long.
            let mut records = self
                .history
                .records(Revision::first_of(revision), Revision::last_of(revision))
                .take(PART_RECORDS);
            (records.any(|it| it.version() == 1 && matches(&it)), revision)
        })
    }

    /// The changes in `range` from `from` up to the view's revision, oldest first, each with the previous
    /// pair unless that was compacted.
    ///
    /// Ends after the revision in which `limit` records were scanned, matching or not, so the result has
    /// whole revisions, at least one, and names the revision to continue from. Only a revision with more
    /// than [`PART_RECORDS`] records may be returned in parts; the next call then continues within it, up
    /// to its end or to the next part. Records of other keys are not scanned if the index leads to the
    /// matching ones. A delete at exactly the compacted revision is still returned.
    ///
    /// # Errors
    ///
    /// [`RevisionError::Compacted`] if `from` is before the compacted revision.
    pub fn changes(
        &self,
        from: Revision,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Changes, RevisionError> {
        self.read(|state| {
            let oldest = self.history.compacted();
            if from.main < oldest {
                return (Err(RevisionError::Compacted { requested: from.main, oldest }), i64::MAX);
            }
            (Ok(self.find_changes(from, state.revision(), oldest, range, limit)), from.main)
        })
    }

    fn find_changes(
        &self,
        from: Revision,
        to: i64,
        oldest: i64,
        range: &KeyRange,
        limit: usize,
    ) -> Changes {
        // The rest of a revision is returned alone, because the caller already has its first part.
        let limit = if from.sub > 0 { 1 } else { limit.max(1) };
        if let Some(changes) = self.changes_by_index(from, to, oldest, range, limit) {
            return changes;
        }
        let mut events = Vec::new();
        let (mut scanned, mut last_main) = (0, from.main);
        for record in self.history.records(from, Revision::last_of(to)) {
            let revision = record.mod_revision();
            if scanned >= limit && revision.main != last_main {
                return Changes { events, next: Revision::first_of(revision.main) };
            }
            if scanned >= limit.max(PART_RECORDS) {
                return Changes { events, next: revision };
            }
            scanned += 1;
            last_main = revision.main;
            if range.contains(record.key()) {
                events.extend(self.event(record, oldest));
            }
        }
        Changes { events, next: Revision::first_of(from.main.max(to.saturating_add(1))) }
    }

    /// The changes from `from` on, found by the index. `None` if a scan of the journal is faster, as it is
    /// unless the range has very few keys.
    fn changes_by_index(
        &self,
        from: Revision,
        to: i64,
        oldest: i64,
        range: &KeyRange,
        limit: usize,
    ) -> Option<Changes> {
        let is_single_key = matches!(range, KeyRange::One(_));
        // Deleted keys take a step as well, and their number in the range is unknown.
        let steps =
            if is_single_key { limit.saturating_add(1) } else { limit / INDEX_SEARCH_DIVISOR };
        if !is_single_key && self.history.with_newest_keys(|keys| keys.count(range)) >= steps {
            return None;
        }
        let min_distance = i64::try_from(limit).unwrap_or(i64::MAX);
        let mut until = to;
        // Each revision has at least one record, so near `from` a scan of the journal is as fast.
        while until.saturating_sub(from.main) >= min_distance {
            let last = Revision::last_of(until);
            if let Some(mut records) = self.history.index.records_between(range, from, last, steps)
            {
                // After the search, during which places may have left the index.
                let mut has_ended_places =
                    self.history.ended.searched_revisions(range, from.main - 1) > 0;
                if mutant::is("watch-misses-ended-place") {
                    has_ended_places = false;
                }
                if has_ended_places {
                    return None;
                }
                records.sort_unstable_by_key(|record| record.mod_revision());
                let events = records.into_iter().filter_map(|record| self.event(record, oldest));
                let next = Revision::first_of(until.saturating_add(1));
                return Some(Changes { events: events.collect(), next });
            }
            if !is_single_key {
                return None;
            }
            until = from.main + (until - from.main) / 4;
        }
        None
    }

    /// The event that watchers receive for `record`, if `oldest` is the compacted revision.
    fn event(&self, record: Record, oldest: i64) -> Option<Event> {
        let prev = if record.mod_revision().main > oldest {
            let mut previous = self.history.previous_pair(&record);
            if mutant::is("prev-pair-too-old") {
                previous = previous.and_then(|it| self.history.index.previous(&it));
            }
            previous
        } else if self.history.survives(&record, oldest) {
            // The previous pair is older than the compacted revision, so it is unreadable even if it is not
            // removed yet.
            None
        } else {
            return None;
        };
        Some(Event { record, prev })
    }

    /// The hash of the history up to `revision` (zero and below: that of the view). It is equal on all
    /// members with the same compacted revision and cluster version.
    ///
    /// # Errors
    ///
    /// As [`View::range`].
    pub fn hash_kv(&self, revision: i64, cluster_version: u32) -> Result<HashKv, RevisionError> {
        let query = Range { revision, ..Range::all(KeyRange::From(Default::default())) };
        self.read(|state| {
            let compacted = self.history.compacted();
            match state.resolve(&query) {
                // The hash depends on the compacted revision itself, so it must be computed again after any
                // compaction.
                Ok(revision) => (
                    Ok(hash::hash_kv(&self.history, revision, compacted, cluster_version)),
                    compacted,
                ),
                Err(rejection) => (Err(rejection), i64::MAX),
            }
        })
    }

    /// As [`View::read`]; `None` if `read` takes `steps` steps or more.
    pub(super) fn read_within<T>(
        &self,
        steps: usize,
        read: impl Fn(Snapshot<'_>) -> (T, i64),
    ) -> Option<T> {
        self.read(|state| {
            let steps = StepBudget::new(steps, self.cancelled.as_deref());
            let (result, oldest_used) = read(state.with_budget(&steps));
            (steps.has_remaining().then_some(result), oldest_used)
        })
    }

    /// Runs `read` on the view's state, and repeats it if a compaction has overtaken it. `read` returns its
    /// result and the oldest revision that it has read.
    pub(super) fn read<T>(&self, read: impl Fn(Snapshot<'_>) -> (T, i64)) -> T {
        for _ in 0..UNPINNED_ATTEMPTS {
            let (result, oldest_used) = read(self.state());
            // A thread that did not find a removed record must now see the compaction that allowed the
            // removal, also on processors that reorder loads.
            fence(Ordering::Acquire);
            if self.history.compacted() <= oldest_used {
                return result;
            }
        }
        // Compactions keep overtaking this read, so pin the history.
        let _pin = self.history.pin();
        read(self.state()).0
    }

    /// The state at the view's revision, or at a newer one if that is compacted.
    fn state(&self) -> Snapshot<'_> {
        if self.revision() < self.history.compacted() {
            self.revision.fetch_max(self.history.published(), Ordering::SeqCst);
        }
        Snapshot::new(&self.history, self.revision())
    }
}

/// A part of the history, for watchers that catch up with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    pub events: Vec<Event>,
    /// Where to continue: the first revision that is not covered. It points inside a main revision only if
    /// that revision is returned in parts.
    pub next: Revision,
}
