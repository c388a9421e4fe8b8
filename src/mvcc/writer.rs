//! The changes of one entry to the key history.

use super::record::FormerRole;
use super::space::record_bytes;
use super::{
    CurrentKeys, Event, History, MAX_ENDED_PER_REVISION, RECORDS_PER_PUBLISHED_KEYS, Record,
    RecordParts, RevisionError, SharedKey, Snapshot, Space, stored,
};
use holdfast_base::types::{KeyRange, LeaseId, Revision};
use holdfast_sled_store::{FlatBatch, Kind};

/// An entry encodes tombstones of this size at once, which is faster while they are in the processor's cache.
pub const MAX_ENCODED_BYTES: u64 = 64 << 10;

/// Collects changes under one main revision. Readers see them when [`Writer::publish`] is called; the entry
/// itself sees them at once, through [`Writer::snapshot`].
pub struct Writer<'a> {
    history: &'a History,
    keys: &'a mut CurrentKeys,
    space: &'a mut Space,
    batch: &'a mut FlatBatch,
    base_revision: i64,
    events: Vec<Event>,
    /// Whether a key was created or deleted.
    keys_changed: bool,
    /// The size of the tombstones among the events.
    tombstone_bytes: u64,
    /// How many of the first events have their records in the batch.
    encoded: usize,
}

impl<'a> Writer<'a> {
    pub fn new(
        history: &'a History,
        keys: &'a mut CurrentKeys,
        space: &'a mut Space,
        batch: &'a mut FlatBatch,
    ) -> Writer<'a> {
        let base_revision = history.published();
        Writer {
            base_revision,
            history,
            keys,
            space,
            batch,
            events: Vec::new(),
            keys_changed: false,
            tombstone_bytes: 0,
            encoded: 0,
        }
    }

    pub fn batch(&mut self) -> &mut FlatBatch {
        self.batch
    }

    /// The store's revision as the entry sees it, which is one higher from its first change on.
    pub fn revision(&self) -> i64 {
        self.base_revision + i64::from(!self.events.is_empty())
    }

    /// The pair of `key`, including the changes made so far.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        self.keys.get(key)
    }

    /// # Panics
    ///
    /// If `key` does not exist.
    pub fn shared(&self, key: &[u8]) -> SharedKey {
        self.keys.shared(key).expect("the key exists")
    }

    /// The number of keys in `range`, including the changes made so far. This visits none.
    pub fn count(&self, range: &KeyRange) -> usize {
        self.keys.counted().count(range)
    }

    /// The state, including the changes made so far.
    pub fn snapshot(&self) -> Snapshot<'_> {
        Snapshot::within_entry(self.history, self.revision(), self.keys.counted())
    }

    /// Compacts at once, not when the changes are published.
    ///
    /// # Errors
    ///
    /// As [`History::compact`].
    pub fn compact(&mut self, revision: i64) -> Result<(), RevisionError> {
        // Readers could not correct older counted keys by records that are removed.
        self.publish_keys(self.base_revision);
        self.history.compact_counted(revision, self.space)
    }

    fn publish_keys(&mut self, revision: i64) {
        self.history.publish_keys(revision, self.keys.counted().clone());
        self.keys.unpublished_records = 0;
    }

    /// Advances the store to `revision` and compacts there. Does nothing if the store has already reached it,
    /// or if older revisions are still readable. Must be called before any change.
    pub fn skip_to(&mut self, revision: i64) {
        assert!(self.events.is_empty(), "revisions are skipped before the first change");
        let revision = revision.min(i64::MAX / 2);
        if revision <= self.base_revision || self.history.compacted() != self.base_revision {
            return;
        }
        self.history.publish(revision, false);
        self.base_revision = revision;
        self.compact(revision).expect("the newest revision can be compacted");
    }

    /// Skips one revision, if that frees tombstones which a compaction at the newest revision has kept.
    pub fn drop_tombstones(&mut self) {
        if self.space.has_tombstones_of(self.base_revision) {
            self.skip_to(self.base_revision + 1);
        }
    }

    /// Puts a pair. `prev` is the current pair of the key.
    pub fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
        prev: Option<Record>,
    ) -> Record {
        let mod_revision = self.next_revision();
        let (create_revision, version) = match &prev {
            Some(prev) => (prev.create_revision(), prev.version() + 1),
            None => (mod_revision.main, 1),
        };
        let parts = RecordParts { key, value, create_revision, mod_revision, version, lease };
        self.add(Record::new(parts), prev)
    }

    /// Makes room for the events of `keys` deletes. A list that doubles would take up to four times that memory.
    pub fn reserve(&mut self, keys: usize) {
        self.events.reserve(keys);
    }

    /// Deletes `prev`, the current pair of its key.
    pub fn delete(&mut self, prev: Record, role: Option<FormerRole>) {
        let tombstone = prev.deletion(self.next_revision(), role);
        self.tombstone_bytes += record_bytes(&tombstone);
        self.add(tombstone, Some(prev));
    }

    /// Makes the changes visible to readers, all at once. Returns the store's revision.
    pub fn publish(mut self) -> (i64, Vec<Event>) {
        let revision = self.revision();
        if revision != self.base_revision {
            self.keys.unpublished_records += self.events.len();
            if self.keys_changed && self.keys.unpublished_records >= RECORDS_PER_PUBLISHED_KEYS {
                self.publish_keys(revision);
            }
            self.history.publish(revision, self.keys_changed);
        }
        if let Some(deferred) = &mut self.keys.deferred {
            deferred.extend(self.events[self.encoded..].iter().map(|event| event.record.clone()));
        }
        (revision, self.events)
    }

    fn next_revision(&self) -> Revision {
        let sub = u32::try_from(self.events.len()).expect("an entry changes fewer than 2^32 keys");
        Revision::new(self.base_revision + 1, sub)
    }

    /// The tombstone that precedes `record`, the first record of a new pair, if the same entry has deleted
    /// the key.
    fn deleted_by_this_entry(&self, record: &Record) -> Option<Record> {
        if !self.space.has_tombstones_of(record.mod_revision().main) {
            return None;
        }
        // Only a place that one of the first changes has ended is missing from the index.
        let mut first = self.events.iter().take(MAX_ENDED_PER_REVISION).map(|it| &it.record);
        let newest = self.history.index.newest(record.key(), record.mod_revision());
        let newest = newest.filter(|it| it.mod_revision().main == record.mod_revision().main);
        newest.or_else(|| first.rfind(|it| it.key() == record.key()).cloned())
    }

    fn add(&mut self, record: Record, prev: Option<Record>) -> Record {
        // Records are stored in order, so the puts after a deferred tombstone are deferred too.
        if self.tombstone_bytes <= MAX_ENCODED_BYTES || self.keys.deferred.is_none() {
            let key = stored::record_key(record.mod_revision());
            self.batch.add(Kind::Put, &[&key], |bytes| stored::append_record(&record, bytes));
            self.encoded += 1;
        }
        let obsolete_bytes = match &prev {
            Some(prev) => self.space.add(&record, Some(prev)),
            None => self.space.add(&record, self.deleted_by_this_entry(&record).as_ref()),
        };
        let history = self.keys.history(record.key());
        let (existed, exists) = (history.is_some(), !record.is_tombstone());
        let chain = self.history.insert(record.clone(), obsolete_bytes, history);
        match (existed, exists) {
            (false, true) => self.keys.add(chain),
            (true, false) => self.keys.remove(record.key()),
            _ => {}
        }
        self.keys_changed |= existed != exists;
        self.events.push(Event { record: record.clone(), prev });
        record
    }
}
