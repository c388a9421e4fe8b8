//! The history of each key, in key order, safe to read while the single writer adds and removes records.
//!
//! ```text
//! a: @9 @4 @2     b: @7     c: @8† @3        † tombstone
//! ```
//!
//! A reader at revision 5 scans the keys and takes the newest record at or before 5 of each: `a@4` and
//! `c@3`. The cost of a key does not depend on how many records it has: see [`super::chain`].

use std::ops::Bound;

use crossbeam_skiplist::SkipSet;
use crossbeam_skiplist::set::Entry;

use super::Record;
use super::chain::Chain;
use holdfast_base::types::{KeyRange, Revision};

#[derive(Default)]
pub struct Index {
    keys: SkipSet<Chain>,
}

impl Index {
    /// How many keys have a history; approximate while the writer changes it.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Adds the newest record of its key. `chain` is the history of that key, if the caller has it. Returns
    /// the history with the record in it.
    pub fn insert(&self, record: Record, chain: Option<&Chain>) -> Chain {
        let known = match chain {
            Some(chain) => chain.clone(),
            None => {
                // Inserted with its first record: to readers, an empty chain is a removed key.
                let new = Chain::with_first(&record);
                let found = self.keys.get_or_insert(new.clone());
                if found.value().is(&new) {
                    return new;
                }
                found.value().clone()
            }
        };
        known.push(record);
        known
    }

    /// Adds a key with its whole history.
    pub fn insert_history(&self, chain: Chain) {
        self.keys.insert(chain);
    }

    /// Removes a key. Readers that have found its history can still read it.
    pub fn unlink(&self, key: &[u8]) {
        self.keys.remove(key);
    }

    /// Removes the records of `key` at and before `at`, and returns them newest first.
    pub fn remove_through(&self, key: &[u8], at: Revision) -> Vec<Record> {
        let Some(entry) = self.keys.get(key) else { return Vec::new() };
        let removed = entry.value().remove_through(at);
        if entry.value().is_empty() {
            entry.remove();
        }
        removed
    }

    /// The newest record of `key` at or before `at`; it may be a tombstone.
    pub fn newest(&self, key: &[u8], at: Revision) -> Option<Record> {
        self.keys.get(key)?.value().newest_at(at)
    }

    /// The previous record of the same key; it may be a tombstone.
    pub fn previous(&self, record: &Record) -> Option<Record> {
        self.newest(record.key(), record.mod_revision().before()?)
    }

    /// Calls `visit` with each key in `range` that has a history, in key order, until it returns false. It also
    /// gets the pair at `at`, or `None` if the key did not exist then.
    pub fn scan(
        &self,
        range: &KeyRange,
        at: Revision,
        mut visit: impl FnMut(&[u8], Option<&Record>) -> bool,
    ) {
        let is_pair = |record: &Record| !record.is_tombstone();
        if let KeyRange::One(key) = range {
            visit(key, self.newest(key, at).filter(is_pair).as_ref());
            return;
        }
        for entry in self.chains(range) {
            if !visit(entry.value().key(), entry.value().newest_at(at).filter(is_pair).as_ref()) {
                return;
            }
        }
    }

    /// The records in `from..=to` whose keys are in `range`, by key, then newest first. `None` if that
    /// takes more than `steps` steps: one for each key with a history in the range, and one for each record
    /// found.
    pub fn records_between(
        &self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
        steps: usize,
    ) -> Option<Vec<Record>> {
        let mut found = Vec::new();
        let mut steps = 0..steps;
        for entry in self.chains(range) {
            steps.next()?;
            for record in
                entry.value().back_from(to).take_while(|record| record.mod_revision() >= from)
            {
                steps.next()?;
                found.push(record);
            }
        }
        Some(found)
    }

    fn chains(&self, range: &KeyRange) -> impl Iterator<Item = Entry<'_, Chain>> {
        // `lower_bound` would find a key for an empty range.
        let first = (!range.is_empty())
            .then(|| self.keys.lower_bound(Bound::Included(&range.start()[..])))
            .flatten();
        let all = std::iter::successors(first, Entry::next);
        all.take_while(|entry| !range.ends_before(entry.value().key()))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::RecordParts;
    use holdfast_base::types::LeaseId;

    fn record(key: &'static str, main: i64, version: i64) -> Record {
        Record::new(RecordParts {
            key: key.as_bytes(),
            value: b"",
            create_revision: 1,
            mod_revision: Revision::first_of(main),
            version,
            lease: LeaseId::NONE,
        })
    }

    fn index(records: &[(&'static str, i64, i64)]) -> Index {
        let index = Index::default();
        for (key, main, version) in records {
            index.insert(record(key, *main, *version), None);
        }
        index
    }

    fn scan(index: &Index, range: &KeyRange, at: i64) -> Vec<(String, i64)> {
        let mut seen = Vec::new();
        index.scan(range, Revision::last_of(at), |_, pair| {
            seen.extend(pair.map(|record| {
                let key = String::from_utf8(record.key().to_vec()).unwrap();
                (key, record.mod_revision().main)
            }));
            true
        });
        seen
    }

    fn pairs(expected: &[(&str, i64)]) -> Vec<(String, i64)> {
        expected.iter().map(|(key, main)| (key.to_string(), *main)).collect()
    }

    #[test]
    fn a_scan_returns_each_key_as_of_its_revision() {
        let index =
            index(&[("a", 2, 1), ("a", 4, 2), ("a", 9, 3), ("b", 7, 1), ("c", 3, 1), ("c", 8, 0)]);
        let all = KeyRange::From(Bytes::new());
        assert_eq!(scan(&index, &all, 1), []);
        assert_eq!(scan(&index, &all, 5), pairs(&[("a", 4), ("c", 3)]));
        assert_eq!(scan(&index, &all, 7), pairs(&[("a", 4), ("b", 7), ("c", 3)]));
        assert_eq!(scan(&index, &all, 9), pairs(&[("a", 9), ("b", 7)]));
        let until_b = KeyRange::Span { start: "a".into(), end: "b".into() };
        assert_eq!(scan(&index, &until_b, 9), pairs(&[("a", 9)]));
        let crossed = KeyRange::Span { start: "b".into(), end: "a".into() };
        assert_eq!(scan(&index, &crossed, 9), []);
    }

    #[test]
    fn a_scan_visits_a_key_with_a_long_history_once() {
        let index = Index::default();
        for main in 1..=1000 {
            index.insert(record("hot", main, main), None);
        }
        index.insert(record("cold", 1, 1), None);
        index.insert(record("later", 1, 1), None);
        let all = KeyRange::From(Bytes::new());
        for at in [1, 2, 500, 996, 1000] {
            assert_eq!(scan(&index, &all, at), pairs(&[("cold", 1), ("hot", at), ("later", 1)]));
        }
    }

    #[test]
    fn the_previous_record_has_the_same_key() {
        let index = index(&[("a", 2, 1), ("b", 3, 1), ("b", 5, 0)]);
        let newest = index.newest(b"b", Revision::last_of(9)).unwrap();
        assert_eq!(newest.mod_revision().main, 5);
        let before = index.previous(&newest).unwrap();
        assert_eq!(before.mod_revision().main, 3);
        assert!(index.previous(&before).is_none());
        assert_eq!(index.remove_through(b"b", Revision::last_of(4)), [before]);
        assert!(index.previous(&newest).is_none());
        assert!(index.newest(b"b", Revision::last_of(4)).is_none());
    }

    #[test]
    fn a_key_can_be_created_again_after_its_last_record_was_removed() {
        let index = index(&[("a", 2, 1), ("a", 3, 0)]);
        assert_eq!(index.remove_through(b"a", Revision::last_of(3)).len(), 2);
        assert_eq!(index.newest(b"a", Revision::last_of(9)), None);
        assert!(index.keys.is_empty());
        index.insert(record("a", 7, 1), None);
        assert_eq!(scan(&index, &KeyRange::From(Bytes::new()), 9), pairs(&[("a", 7)]));
    }

    #[test]
    fn a_search_ends_when_it_takes_too_many_steps() {
        let index = index(&[("a", 2, 1), ("a", 4, 2), ("a", 9, 3), ("b", 7, 1)]);
        let all = KeyRange::From(Bytes::new());
        let between = |from, to, steps| {
            let found = index.records_between(
                &all,
                Revision::first_of(from),
                Revision::last_of(to),
                steps,
            )?;
            Some(found.iter().map(|record| record.mod_revision().main).collect::<Vec<_>>())
        };
        assert_eq!(between(3, 7, 4), Some(vec![4, 7]));
        assert_eq!(between(3, 7, 3), None);
        assert_eq!(between(10, 12, 2), Some(vec![]));
    }
}
