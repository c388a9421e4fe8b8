//! Range queries at one revision: count, filter, sort, limit.
//!
//! With a limit of L, a range in key order costs one seek and L steps, from either end. Any other order
//! scans every pair and keeps about 2 L of them at a time.
//!
//! Keys and values can have megabytes, so comparing them takes steps too.

use std::borrow::Cow;
use std::cmp::Ordering;

use bytes::Bytes;

use super::ended::EndedScan;
use super::living::LivingKeys;
use super::steps::{COMPARED_BYTES_PER_STEP, end_bytes, sort_steps, steps_per_key};
use super::{
    CountedKeys, History, Range, RangeReply, Record, RevisionError, SortOrder, SortTarget,
    StepBudget,
};
use holdfast_base::types::{KeyRange, Revision};

/// Bounds on the number of pairs that a reverse scan reads at a time. The maximum is exceeded if the caller
/// needs more pairs.
const MIN_PART_KEYS: usize = 64;
const MAX_PART_KEYS: usize = 4096;

/// After this many deleted keys in a row, a scan searches for the next existing one, which costs about as much.
const JUMP_AFTER: usize = 16;

/// The state at one revision. The creator must make sure that the revision stays readable.
#[derive(Clone, Copy)]
pub struct Snapshot<'a> {
    history: &'a History,
    revision: i64,
    /// The existing keys of a state that is not published yet. Only the writer sets this.
    keys: Option<&'a CountedKeys>,
    /// How many more keys may be visited, if the caller sets a limit.
    steps: Option<&'a StepBudget<'a>>,
}

impl<'a> Snapshot<'a> {
    /// At a published revision.
    pub fn new(history: &'a History, revision: i64) -> Snapshot<'a> {
        Snapshot { history, revision, keys: None, steps: None }
    }

    /// The state within an entry that will become `revision`, with `keys` as the existing keys so far.
    pub fn within_entry(
        history: &'a History,
        revision: i64,
        keys: &'a CountedKeys,
    ) -> Snapshot<'a> {
        Snapshot { history, revision, keys: Some(keys), steps: None }
    }

    /// The same state, where each visited key takes one of `steps`.
    pub fn with_budget(self, steps: &'a StepBudget<'a>) -> Snapshot<'a> {
        Snapshot { steps: Some(steps), ..self }
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The state at another revision, which must be readable.
    pub fn at(&self, revision: i64) -> Snapshot<'a> {
        if revision == self.revision { *self } else { Snapshot { revision, keys: None, ..*self } }
    }

    /// The pair of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        if let Some(newest) = self.history.index.newest(key, Revision::last_of(self.revision)) {
            return (!newest.is_tombstone()).then_some(newest);
        }
        let (range, mut found) = (KeyRange::One(Bytes::copy_from_slice(key)), None);
        EndedScan::new(self.history, &range, self.revision, self.steps)
            .visit_through(None, &mut |pair| found.replace(pair.clone()).is_none());
        found
    }

    /// Whether one of the first `count` pairs of `range` matches.
    pub fn any_of_first(
        &self,
        count: usize,
        range: &KeyRange,
        matches: impl Fn(&Record) -> bool,
    ) -> bool {
        let (mut found, mut visited) = (false, 0);
        self.scan(range, |record| {
            (found, visited) = (matches(record), visited + 1);
            !found && visited < count
        });
        found
    }

    /// Calls `visit` with each pair in `range`, in key order, until it returns false.
    pub fn scan(&self, range: &KeyRange, mut visit: impl FnMut(&Record) -> bool) {
        let mut ended = EndedScan::new(self.history, range, self.revision, self.steps);
        let mut wants_more = true;
        self.scan_index(range, |pair| {
            wants_more = ended.visit_through(Some(pair), &mut visit);
            wants_more
        });
        if wants_more {
            ended.visit_through(None, &mut visit);
        }
    }

    /// How many revisions `query` searches for places that have ended, if this is the current state.
    pub fn searched_revisions(&self, query: &Range) -> usize {
        let revision = if query.revision > 0 { query.revision } else { i64::MAX };
        self.history.ended.searched_revisions(&query.range, revision)
    }

    fn scan_index(&self, range: &KeyRange, mut visit: impl FnMut(&Record) -> bool) {
        let (mut rest, mut living, mut deleted) = (Cow::Borrowed(range), None, 0_usize);
        let end_bytes = end_bytes(range);
        loop {
            let (mut in_a_row, mut next) = (0, None);
            self.history.index.scan(&rest, Revision::last_of(self.revision), |key, pair| {
                self.charge_comparison(end_bytes.min(key.len()));
                if let Some(pair) = pair {
                    in_a_row = 0;
                    return self.step() && visit(pair);
                }
                (in_a_row, deleted) = (in_a_row + 1, deleted + 1);
                if !self.step() {
                    return false;
                }
                // Each attempt may cost about as much as the deleted keys so far.
                if living.is_none() && deleted >= JUMP_AFTER && deleted.is_power_of_two() {
                    living = match self.keys {
                        Some(keys) => Some(LivingKeys::exactly(keys)),
                        None => LivingKeys::at(self.history, range, self.revision, 4 * deleted),
                    };
                }
                let Some(living) = living.as_ref().filter(|_| in_a_row >= JUMP_AFTER) else {
                    return true;
                };
                next = living.after(key);
                false
            });
            let Some(start) = next.map(Bytes::from) else { return };
            rest = Cow::Owned(match range {
                KeyRange::Span { end, .. } => KeyRange::Span { start, end: end.clone() },
                _ => KeyRange::From(start),
            });
        }
    }

    /// Takes one step; false if that was the last.
    fn step(&self) -> bool {
        self.steps.is_none_or(StepBudget::take)
    }

    /// Takes `steps`; false if no more are left.
    pub fn charge(&self, steps: usize) -> bool {
        steps == 0 || self.steps.is_none_or(|budget| budget.take_many(steps))
    }

    /// Takes the steps for comparing `bytes`.
    pub fn charge_comparison(&self, bytes: usize) {
        self.charge(bytes / COMPARED_BYTES_PER_STEP);
    }

    /// An upper limit for the steps of a scan of `range`, at this or an earlier revision, that compares each value with
    /// one of `value_bytes`. Computing it takes one step.
    pub fn max_steps(&self, range: &KeyRange, value_bytes: usize) -> usize {
        self.step();
        let keys = if matches!(range, KeyRange::One(_)) { 1 } else { self.history.max_keys(range) };
        keys.saturating_mul(steps_per_key(range, value_bytes))
    }

    /// Calls `visit` with each pair in `range`, in reverse key order, until it returns false. `expected`
    /// estimates how many pairs the caller needs.
    ///
    /// The index only links forward, so the range is scanned in parts, the last part first. The counted
    /// keys show where a part of a given length starts. If they are older or newer than the snapshot, this
    /// only makes parts longer or shorter.
    fn scan_reverse(
        &self,
        range: &KeyRange,
        expected: usize,
        mut visit: impl FnMut(&Record) -> bool,
    ) {
        if range.is_empty() {
            return;
        }
        let mut rest = range.clone();
        let mut length = expected.max(MIN_PART_KEYS);
        let longest = length.max(MAX_PART_KEYS);
        let mut pairs = Vec::new();
        loop {
            let start = self.with_counted_keys(|keys| last_part_start(keys, &rest, length));
            let part = match (&rest, &start) {
                (_, None) | (KeyRange::One(_), _) => rest.clone(),
                (KeyRange::From(_), Some(start)) => KeyRange::From(start.clone()),
                (KeyRange::Span { end, .. }, Some(start)) => {
                    KeyRange::Span { start: start.clone(), end: end.clone() }
                }
            };
            self.scan(&part, |record| {
                pairs.push(record.clone());
                true
            });
            while let Some(record) = pairs.pop() {
                if !visit(&record) {
                    return;
                }
            }
            let Some(end) = start.filter(|_| self.steps.is_none_or(StepBudget::has_remaining))
            else {
                return;
            };
            rest = KeyRange::Span { start: range.start().clone(), end };
            length = length.saturating_mul(2).min(longest);
        }
    }

    fn with_counted_keys<T>(&self, read: impl FnOnce(&CountedKeys) -> T) -> T {
        match self.keys {
            Some(keys) => read(keys),
            None => self.history.with_newest_keys(read),
        }
    }

    /// As [`Snapshot::count`] within an entry. A reader gets the number at a recent revision, which takes no steps.
    pub fn counted_keys(&self, range: &KeyRange) -> usize {
        self.with_counted_keys(|keys| keys.count(range))
    }

    /// The number of pairs in `range`.
    pub fn count(&self, range: &KeyRange) -> i64 {
        let counted = match (range, self.keys) {
            (KeyRange::One(key), _) => Some(i64::from(self.get(key).is_some())),
            (_, Some(keys)) => Some(keys.count(range) as i64),
            (_, None) => self.history.count(range, self.revision, self.steps),
        };
        counted.unwrap_or_else(|| {
            let mut count = 0;
            self.scan(range, |_| {
                count += 1;
                true
            });
            count
        })
    }

    /// The revision at which to answer `query`, if this snapshot is the current state.
    pub fn resolve(&self, query: &Range) -> Result<i64, RevisionError> {
        if query.revision <= 0 { Ok(self.revision) } else { self.resolve_exactly(query.revision) }
    }

    /// As [`Snapshot::resolve`], for a query inside a transaction, where only 0 means the current revision.
    /// As in etcd, a negative revision counts as compacted, except that -1 is accepted while the store was
    /// never compacted.
    pub fn resolve_in_txn(&self, query: &Range) -> Result<i64, RevisionError> {
        let readable = match query.revision {
            0 => self.revision,
            revision => self.resolve_exactly(revision)?,
        };
        Ok(if readable > 0 { readable } else { self.revision })
    }

    fn resolve_exactly(&self, requested: i64) -> Result<i64, RevisionError> {
        let (current, oldest) = (self.revision, self.history.compacted());
        if requested > current {
            Err(RevisionError::Future { requested, current })
        } else if requested < oldest {
            Err(RevisionError::Compacted { requested, oldest })
        } else {
            Ok(requested)
        }
    }

    /// Answers `query` at this snapshot's revision, ignoring `query.revision`.
    pub fn range(&self, query: &Range) -> RangeReply {
        if query.count_only {
            return RangeReply { count: self.count(&query.range), ..RangeReply::default() };
        }
        let limit = usize::try_from(query.limit).ok().filter(|limit| *limit > 0);
        // One more than the limit, to see whether the limit leaves out any.
        let needed = limit.map_or(usize::MAX, |limit| limit.saturating_add(1));
        let mut records = Vec::new();
        let mut seen = 0;
        let scan = Scan::for_query(query);
        let max_kept = needed.saturating_mul(2).max(MIN_PART_KEYS);
        let visit = |record: &Record| {
            seen += 1;
            if matches_filters(query, record) {
                records.push(record.clone());
            }
            if scan == Scan::All && records.len() == max_kept {
                self.sort(&mut records, query);
                records.truncate(needed);
            }
            scan == Scan::All || records.len() < needed
        };
        match scan {
            Scan::Forward | Scan::All => self.scan(&query.range, visit),
            Scan::Reverse => self.scan_reverse(&query.range, needed, visit),
        }
        let count = if records.len() < needed || scan == Scan::All {
            seen
        } else {
            self.count(&query.range)
        };
        self.sort(&mut records, query);
        let more = limit.is_some_and(|limit| records.len() > limit);
        if more {
            records.truncate(needed - 1);
        }
        RangeReply { records, more, count, keys_only: query.keys_only }
    }

    /// A sort cannot be interrupted, so it takes the steps of its worst case first, and does not begin without them.
    fn sort(&self, records: &mut [Record], query: &Range) {
        if query.sorts_values() {
            let bytes: usize = records.iter().map(|record| record.value().len()).sum();
            if !self.charge(sort_steps(records.len(), bytes)) {
                return;
            }
        }
        sort(records, query);
    }
}

/// Where the last `length` of the keys in `range` start; `None` if the range has no more keys than that.
fn last_part_start(keys: &CountedKeys, range: &KeyRange, length: usize) -> Option<Bytes> {
    let first = keys.rank(range.start());
    let start = (first + keys.count(range)).checked_sub(length)?;
    (start > first).then(|| keys.key_at_rank(start).map(Bytes::from)).flatten()
}

/// How a query scans its range.
#[derive(PartialEq)]
enum Scan {
    /// In key order, up to the limit.
    Forward,
    /// In reverse key order, up to the limit.
    Reverse,
    /// All pairs.
    All,
}

impl Scan {
    fn for_query(query: &Range) -> Scan {
        match (query.order, query.target) {
            (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => Scan::Forward,
            (SortOrder::Descend, SortTarget::Key) => Scan::Reverse,
            // Without an order and filters, the limit applies in key order, before the sort by target. As
            // in etcd, one more pair takes part in the sort and can displace another.
            (SortOrder::None, _) if !query.has_filters() => Scan::Forward,
            _ => Scan::All,
        }
    }
}

impl Range {
    /// Whether pairs are filtered by revision.
    pub fn has_filters(&self) -> bool {
        self.min_mod_revision != 0
            || self.max_mod_revision != 0
            || self.min_create_revision != 0
            || self.max_create_revision != 0
    }

    /// Whether its cost depends on the sizes of the values.
    pub(crate) fn sorts_values(&self) -> bool {
        self.target == SortTarget::Value
            && !self.count_only
            && !matches!(self.range, KeyRange::One(_))
    }

    /// Whether the answer is in key order. (Without an order, a target still sorts the pairs that the limit
    /// has left.)
    pub fn is_in_key_order(&self) -> bool {
        matches!(
            (self.order, self.target),
            (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
        )
    }
}

fn matches_filters(query: &Range, record: &Record) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(record.mod_revision().main, query.min_mod_revision, query.max_mod_revision)
        && within(record.create_revision(), query.min_create_revision, query.max_create_revision)
}

/// Sorts pairs by a target other than their key. The sort is stable, also in descending order. Scans return
/// pairs in key order; a scan of all pairs calls this repeatedly, with the sorted pairs so far followed by
/// pairs with larger keys.
fn sort(records: &mut [Record], query: &Range) {
    let by_target: fn(&Record, &Record) -> Ordering = match query.target {
        SortTarget::Key => return,
        SortTarget::Version => |a, b| a.version().cmp(&b.version()),
        SortTarget::Create => |a, b| a.create_revision().cmp(&b.create_revision()),
        SortTarget::Mod => |a, b| a.mod_revision().main.cmp(&b.mod_revision().main),
        SortTarget::Value => |a, b| a.value().cmp(b.value()),
    };
    match query.order {
        SortOrder::None | SortOrder::Ascend => records.sort_by(by_target),
        SortOrder::Descend => records.sort_by(|a, b| by_target(b, a)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RecordParts;
    use holdfast_base::types::LeaseId;

    /// Keys a..e, created at 2..6, with values and versions in other orders.
    fn history() -> History {
        let history = History::new(6, super::super::NEVER_COMPACTED);
        let mut keys = CountedKeys::default();
        let pairs = [("a", "3", 2), ("b", "1", 1), ("c", "0", 2), ("d", "2", 1), ("e", "1", 1)];
        for (main, (key, value, version)) in (2..).zip(pairs) {
            history.insert(
                Record::new(RecordParts {
                    key: key.as_bytes(),
                    value: value.as_bytes(),
                    create_revision: main,
                    mod_revision: Revision::first_of(main),
                    version,
                    lease: LeaseId::NONE,
                }),
                0,
                None,
            );
            keys.insert(key.as_bytes());
        }
        history.publish_keys(6, keys);
        history
    }

    fn all() -> Range {
        Range::all(KeyRange::From("".into()))
    }

    fn keys(query: &Range) -> (String, bool, i64) {
        let history = history();
        let reply = Snapshot::new(&history, history.published()).range(query);
        let keys = reply.records.iter().map(|record| String::from_utf8_lossy(record.key()));
        (keys.collect(), reply.more, reply.count)
    }

    #[test]
    fn a_limit_reduces_the_pairs_and_not_the_count() {
        assert_eq!(keys(&all()), ("abcde".into(), false, 5));
        assert_eq!(keys(&Range { limit: 2, ..all() }), ("ab".into(), true, 5));
        assert_eq!(keys(&Range { limit: 5, ..all() }), ("abcde".into(), false, 5));
        assert_eq!(keys(&Range { limit: -1, ..all() }), ("abcde".into(), false, 5));
        assert_eq!(keys(&Range { limit: i64::MAX, ..all() }), ("abcde".into(), false, 5));
    }

    #[test]
    fn filters_reduce_the_pairs_and_not_the_count() {
        let query = Range { min_mod_revision: 3, max_create_revision: 5, ..all() };
        assert_eq!(keys(&query), ("bcd".into(), false, 5));
        assert_eq!(keys(&Range { limit: 3, ..query.clone() }), ("bcd".into(), false, 5));
        assert_eq!(keys(&Range { limit: 2, ..query }), ("bc".into(), true, 5));
        assert_eq!(keys(&Range { max_mod_revision: -1, ..all() }), ("".into(), false, 5));
        assert_eq!(keys(&Range { max_create_revision: -1, ..all() }), ("".into(), false, 5));
        assert_eq!(keys(&Range { min_create_revision: 6, ..all() }), ("e".into(), false, 5));
        assert_eq!(keys(&Range { max_mod_revision: 2, ..all() }), ("a".into(), false, 5));
    }

    #[test]
    fn count_only_returns_neither_pairs_nor_more() {
        let query =
            Range { count_only: true, keys_only: true, limit: 1, min_mod_revision: 4, ..all() };
        assert_eq!(keys(&query), ("".into(), false, 5));
    }

    #[test]
    fn equal_sort_keys_stay_in_key_order() {
        let by = |order, target| keys(&Range { order, target, ..all() }).0;
        assert_eq!(by(SortOrder::Ascend, SortTarget::Value), "cbeda");
        assert_eq!(by(SortOrder::Descend, SortTarget::Value), "adbec");
        assert_eq!(by(SortOrder::Descend, SortTarget::Version), "acbde");
        assert_eq!(by(SortOrder::Descend, SortTarget::Key), "edcba");
        assert_eq!(by(SortOrder::Ascend, SortTarget::Key), "abcde");
        assert_eq!(by(SortOrder::Descend, SortTarget::Create), "edcba");
        assert_eq!(by(SortOrder::Ascend, SortTarget::Mod), "abcde");
    }

    #[test]
    fn a_limit_applies_after_the_sort_of_an_ordered_range() {
        let query =
            Range { order: SortOrder::Ascend, target: SortTarget::Value, limit: 2, ..all() };
        assert_eq!(keys(&query), ("cb".into(), true, 5));
    }

    #[test]
    fn without_an_order_the_limit_applies_first_and_one_more_pair_takes_part_in_the_sort() {
        let query = Range { target: SortTarget::Value, limit: 2, ..all() };
        assert_eq!(keys(&query), ("cb".into(), true, 5));
        let query = Range { target: SortTarget::Value, limit: 1, ..all() };
        assert_eq!(keys(&query), ("b".into(), true, 5));
        let filtered = Range { target: SortTarget::Value, limit: 1, min_mod_revision: 1, ..all() };
        assert_eq!(keys(&filtered), ("c".into(), true, 5));
    }
}
