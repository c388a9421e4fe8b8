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

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use arc_swap::ArcSwap;

use super::chain::Chain;
use super::prefixed_keys::common_prefix_bytes;
use super::{History, StepBudget};
use crate::machine::Record;
use crate::machine::record::FormerRole;
use crate::mutant;
use crate::types::{KeyRange, Revision};

/// In revisions. That is enough for 30,000 locks that are taken and released in turn.
pub(in crate::machine) const MAX_LIFETIME: i64 = 1 << 16;
/// Only this many first changes of a revision count, which is enough for all names of a request.
pub(in crate::machine) const MAX_PER_REVISION: usize = 16;
/// The put stays in memory as long as its tombstone, or as the queue that was named after its key.
const MAX_VALUE_BYTES: usize = 1 << 10;
/// The limits of [`Ended::prefixes`]. Fewer or shorter ones only make more reads search.
const MAX_PREFIXES: usize = 32;
const MAX_PREFIX_BYTES: usize = 128;

/// What a reader needs to see that no ended place concerns it.
#[derive(Default)]
pub(super) struct Ended {
    count: AtomicU64,
    /// The main revision of the newest delete.
    newest: AtomicI64,
    /// Every key begins with one of these. They are sorted, and none begins with another.
    prefixes: ArcSwap<Vec<Vec<u8>>>,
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
        let (key, prefixes) = (tombstone.key(), self.prefixes.load());
        let before = &prefixes[..prefixes.partition_point(|it| **it <= *key)];
        if !before.last().is_some_and(|it| key.starts_with(it)) {
            self.prefixes.store(covering(&prefixes, key).into());
        }
        self.newest.store(tombstone.mod_revision().main, Ordering::Release);
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// How many revisions a read of `range` at `revision` has to search. With zero, the index has all its later changes.
    pub fn searched_revisions(&self, range: &KeyRange, revision: i64) -> usize {
        let later = self.newest.load(Ordering::Acquire).saturating_sub(revision);
        let overlaps = |it: &Vec<u8>| range.start().starts_with(it) || range.contains(it);
        match later > 0 && self.prefixes.load().iter().any(overlaps) {
            true => later.min(MAX_LIFETIME) as usize,
            false => 0,
        }
    }
}

/// Adds a prefix of `key`. Beyond the limit, the two most similar ones are replaced by what they have in common.
fn covering(prefixes: &[Vec<u8>], key: &[u8]) -> Vec<Vec<u8>> {
    let name_bytes = key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let mut prefixes = [prefixes, &[key[..name_bytes.min(MAX_PREFIX_BYTES)].to_vec()]].concat();
    loop {
        prefixes.sort();
        prefixes.dedup_by(|longer, earlier| longer.starts_with(earlier));
        if prefixes.len() <= MAX_PREFIXES {
            return prefixes;
        }
        let common = prefixes.windows(2).map(|pair| common_prefix_bytes(&pair[0], &pair[1]));
        let (bytes, at) = common.zip(0..).max().expect("there are several");
        prefixes[at].truncate(bytes);
    }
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
