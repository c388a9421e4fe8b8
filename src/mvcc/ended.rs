//! Places that have ended, and whose keys have left the index.
//!
//! Each request of a session creates a key, and most are deleted soon. In the index, millions of them would slow every
//! search and every compaction. So such a key leaves the index when it is deleted, and only the journal keeps it. Its
//! tombstone takes no memory there either: its slot refers to the put, which notes when it has ended.
//!
//! ```text
//! journal   put a@4   put b@5   delete a@6   put c@7        index: b c
//!              ^--------------------'
//! ```
//!
//! A read at revision 5 finds `b` in the index, and `a` among the later deletes. A place leaves the index only if it has
//! lasted for at most [`MAX_LIFETIME`] revisions, which bounds that search. A read of other keys does not search at all.
//!
//! Invariant: the writer appends the delete, then notes it in [`Ended`], and then unlinks the key. So a reader that has
//! missed a key in the index, and looks here afterwards, finds it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use arc_swap::ArcSwap;

use super::chain::Chain;
use super::prefixed_keys::common_prefix_bytes;
use super::record::FormerRole;
use super::{History, Record, StepBudget};
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, Revision};

/// In revisions. That is enough for 30,000 locks that are taken and released in turn.
pub const MAX_LIFETIME: i64 = 1 << 16;
/// Only this many first changes of a revision count, which is enough for all names of a request.
pub(crate) const MAX_PER_REVISION: usize = 16;
/// The put stays in memory as long as its tombstone, or as the queue that was named after its key.
const MAX_VALUE_BYTES: usize = 1 << 10;
/// The limits of [`Ended::prefixes`]. Fewer or shorter ones only make more reads search.
const MAX_PREFIXES: usize = 32;
const MAX_PREFIX_BYTES: usize = 128;
/// They take 128 KiB, of which a thousand busy names fill about a quarter.
const FILTER_SLOTS: usize = 1 << 14;

/// What a reader needs to see that no ended place concerns it.
#[derive(Default)]
pub(super) struct Ended {
    count: AtomicU64,
    /// The main revision of the newest delete.
    newest: AtomicI64,
    /// Every key begins with one of these. They are sorted, and none begins with another.
    prefixes: ArcSwap<Vec<Prefix>>,
    /// A Bloom filter with revisions for bits: the newest delete of any key that has the slot. It distinguishes quiet
    /// folders from busy ones below one prefix. Many thousands of busy names fill it, and then only the prefixes help.
    filter: OnceLock<Box<[AtomicI64]>>,
}

struct Prefix {
    bytes: Vec<u8>,
    /// The main revision of the newest delete below it.
    newest: AtomicI64,
}

/// If `next` ends a place that leaves the index, returns its put, which then stands for `next`. `chain` is its key's history.
pub(super) fn end_place(chain: &Chain, next: &Record) -> Option<Record> {
    let FormerRole::Place { shared_since } = next.former_role()? else { return None };
    let put = chain.only_record().filter(|put| {
        let created = put.mod_revision().main;
        put.version() == 1
            && (next.mod_revision().sub as usize) < MAX_PER_REVISION
            && put.value().len() <= MAX_VALUE_BYTES
            && shared_since.is_none_or(|since| since == created)
            && next.mod_revision().main.abs_diff(created) <= MAX_LIFETIME.cast_unsigned()
    })?;
    put.set_end(next);
    Some(put)
}

impl Ended {
    /// Only the writer may call this.
    pub fn note(&self, tombstone: &Record) {
        let (key, revision) = (tombstone.key(), tombstone.mod_revision().main);
        let prefixes = self.prefixes.load();
        let before = &prefixes[..prefixes.partition_point(|it| *it.bytes <= *key)];
        match before.last().filter(|it| key.starts_with(&it.bytes)) {
            Some(prefix) => _ = prefix.newest.fetch_max(revision, Ordering::Release),
            None => self.prefixes.store(covering(&prefixes, key, revision).into()),
        }
        let filter =
            self.filter.get_or_init(|| (0..FILTER_SLOTS).map(|_| AtomicI64::new(0)).collect());
        for slot in filter_slots(key) {
            filter[slot].fetch_max(revision, Ordering::Release);
        }
        self.newest.store(revision, Ordering::Release);
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// How many revisions a read of `range` at `revision` has to search. With zero, the index has all its later changes.
    pub fn searched_revisions(&self, range: &KeyRange, revision: i64) -> usize {
        let later = self.newest.load(Ordering::Acquire).saturating_sub(revision);
        match later > 0 && self.may_have_ended_after(range, revision) {
            true => later.min(MAX_LIFETIME) as usize,
            false => 0,
        }
    }

    fn may_have_ended_after(&self, range: &KeyRange, revision: i64) -> bool {
        if matches!(range, KeyRange::One(key) if !may_be_place(key)) {
            return false;
        }
        let Some(filter) = self.filter.get() else { return false };
        let is_later = |newest: &AtomicI64| newest.load(Ordering::Acquire) > revision;
        let overlaps = |prefix: &[u8]| range.start().starts_with(prefix) || range.contains(prefix);
        self.prefixes.load().iter().any(|it| is_later(&it.newest) && overlaps(&it.bytes))
            && filter_slots(common_prefix(range)).all(|slot| is_later(&filter[slot]))
    }
}

/// Adds a prefix of `key`, which has ended at `revision`. Beyond the limit, the two most similar ones are replaced by what
/// they have in common.
fn covering(prefixes: &[Prefix], key: &[u8], revision: i64) -> Vec<Prefix> {
    let name_bytes = key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let known = prefixes.iter().map(|it| (&it.bytes[..], it.newest.load(Ordering::Relaxed)));
    let mut all = Vec::from_iter(known);
    all.push((&key[..name_bytes.min(MAX_PREFIX_BYTES)], revision));
    loop {
        all.sort_unstable();
        all.dedup_by(|(longer, its_newest), (earlier, newest)| {
            let is_covered = longer.starts_with(earlier);
            if is_covered {
                *newest = i64::max(*newest, *its_newest);
            }
            is_covered
        });
        if all.len() <= MAX_PREFIXES {
            break;
        }
        let common = all.windows(2).map(|pair| common_prefix_bytes(pair[0].0, pair[1].0));
        let (bytes, at) = common.zip(0_usize..).max().expect("there are several");
        all[at].0 = &all[at].0[..bytes];
    }
    all.into_iter()
        .map(|(bytes, newest)| Prefix { bytes: bytes.to_vec(), newest: newest.into() })
        .collect()
}

/// The slots of the prefixes of `key` that end with a slash or one byte after it. So a key has all slots of its prefixes.
fn filter_slots(key: &[u8]) -> impl Iterator<Item = usize> {
    // FNV-1a, which yields the hashes of all prefixes in one pass.
    let (mut hash, mut previous) = (0x811c_9dc5_u32, 0);
    key.iter().take(MAX_PREFIX_BYTES).filter_map(move |&byte| {
        hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let is_at_slash = std::mem::replace(&mut previous, byte) == b'/' || byte == b'/';
        is_at_slash.then_some((hash ^ (hash >> 16)) as usize % FILTER_SLOTS)
    })
}

/// All keys of `range` begin with this.
fn common_prefix(range: &KeyRange) -> &[u8] {
    match range {
        KeyRange::One(key) => key,
        KeyRange::From(_) => &[],
        KeyRange::Span { start, end } => {
            let common = common_prefix_bytes(start, end);
            let successor = start.get(common).and_then(|byte| byte.checked_add(1));
            let shares_next = successor.is_some_and(|byte| end[common..] == [byte]);
            &start[..common + usize::from(shares_next)]
        }
    }
}

/// The key of a session's place ends with `/LEASE` or `/LEASE.ID`.
fn may_be_place(key: &[u8]) -> bool {
    let mut last_part = key.iter().rev().take_while(|byte| **byte != b'/');
    last_part.all(|byte| byte.is_ascii_hexdigit() || b".-".contains(byte))
}

/// Supplies the pairs that a scan of the index misses, also those that leave it during the scan.
pub(super) struct EndedScan<'a> {
    history: &'a History,
    range: &'a KeyRange,
    revision: i64,
    steps: Option<&'a StepBudget<'a>>,
    /// [`Ended::count`] before the last search, and where the next one begins.
    count: u64,
    next: Revision,
    /// The pairs after `passed`, in descending order of their keys.
    found: Vec<Record>,
    /// The last pair from the index.
    passed: Option<Record>,
}

impl<'a> EndedScan<'a> {
    pub fn new(
        history: &'a History,
        range: &'a KeyRange,
        revision: i64,
        steps: Option<&'a StepBudget<'a>>,
    ) -> EndedScan<'a> {
        let next = Revision::first_of(revision + 1);
        EndedScan {
            history,
            range,
            revision,
            steps,
            count: 0,
            next,
            found: Vec::new(),
            passed: None,
        }
    }

    /// Visits the missed pairs before `indexed`, the next pair of the index, and then that one. `None` ends the scan.
    /// Returns false once `visit` has.
    pub fn visit_through(
        &mut self,
        indexed: Option<&Record>,
        visit: &mut impl FnMut(&Record) -> bool,
    ) -> bool {
        let count = self.history.ended.count.load(Ordering::SeqCst);
        if mutant::is("scan-misses-ending-place") && self.passed.is_some() {
            self.count = count;
        }
        if std::mem::replace(&mut self.count, count) != count {
            self.search();
        }
        let key = indexed.map(Record::key);
        while let Some(missed) = self.found.pop_if(|it| key.is_none_or(|key| it.key() <= key)) {
            if Some(missed.key()) != key && !visit(&missed) {
                return false;
            }
        }
        self.passed = indexed.cloned();
        indexed.is_some_and(visit)
    }

    fn search(&mut self) {
        let EndedScan { history, range, revision, steps, .. } = *self;
        if history.ended.searched_revisions(range, revision) == 0 {
            return;
        }
        let (passed, known) = (self.passed.as_ref().map(Record::key), self.found.len());
        let to = Revision::last_of(revision.saturating_add(MAX_LIFETIME));
        self.next = history.journal.visit_ended(self.next, to, revision, steps, |put| {
            if range.contains(put.key()) && Some(put.key()) > passed {
                self.found.push(put.clone());
            }
        });
        if self.found.len() > known {
            self.found.sort_by(|one, other| other.key().cmp(one.key()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::random::Random;

    fn end(ended: &Ended, key: &str, revision: i64) {
        ended.note(&Record::tombstone(key.as_bytes(), Revision::first_of(revision)));
    }

    #[test]
    fn quiet_keys_between_many_locks_need_no_search() {
        let ended = Ended::default();
        let searches = |prefix: &str, revision| {
            ended.searched_revisions(&KeyRange::prefix(prefix.as_bytes()), revision) > 0
        };
        end(&ended, "tenant/77/boss/7.1", 2);
        (1..=100).for_each(|it| end(&ended, &format!("tenant/{it}/lock/7.1"), 3));
        assert!(searches("tenant/77/", 2) && searches("tenant/77/boss/", 1));
        assert!(!searches("tenant/77/config", 1) && !searches("tenant/77/boss/", 2));

        (0..8 * FILTER_SLOTS).for_each(|it| end(&ended, &format!("orders/{it}/7.1"), 4));
        assert!(!searches("tenant/77/", 3), "the filter is full, but the prefix is quiet");
        assert_eq!(ended.searched_revisions(&KeyRange::One("orders/7/state".into()), 1), 0);
    }

    #[test]
    fn every_range_with_a_later_end_is_searched() {
        let mut random = Random::new(1);
        let mut text = || {
            let length = 1 + random.below(6);
            String::from_iter((0..length).map(|_| random.pick(&['.', '/', '0', 'x', 'y'])))
        };
        let (ended, mut keys) = (Ended::default(), Vec::new());
        for revision in 1..300 {
            let key = format!("{}/-7f.1", text());
            end(&ended, &key, revision);
            keys.push((key, revision));
            for (key, revision) in &keys {
                let ranges = [
                    KeyRange::One(key.clone().into()),
                    KeyRange::prefix(&key.as_bytes()[..text().len()]),
                    KeyRange::Span { start: text().into(), end: text().into() },
                ];
                for range in ranges.iter().filter(|it| it.contains(key.as_bytes())) {
                    assert!(ended.searched_revisions(range, revision - 1) > 0, "{key} {range:?}");
                }
            }
        }
    }

    #[test]
    fn few_prefixes_cover_all_names_and_spare_the_keys_between_them() {
        let ended = Ended::default();
        let key =
            |number: usize| format!("{}/{number}/7.1", ["app/a", "app/z", "jobs"][number % 3]);
        (0..5_000).for_each(|it| {
            ended.note(&Record::tombstone(key(it).as_bytes(), Revision::first_of(9)))
        });
        assert!(ended.prefixes.load().len() <= MAX_PREFIXES);
        assert!(
            (0..5_000).all(|it| ended.searched_revisions(&KeyRange::One(key(it).into()), 8) == 1)
        );
        assert_eq!(ended.searched_revisions(&KeyRange::prefix(b"app"), 7), 2);
        assert_eq!(ended.searched_revisions(&KeyRange::prefix(b"app"), 9), 0);
        assert_eq!(ended.searched_revisions(&KeyRange::prefix(b"app/config/"), 7), 0);
    }
}
