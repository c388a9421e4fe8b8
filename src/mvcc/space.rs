//! The size of the history, updated with each change.
//!
//! Only records that survive the last compaction count, from the moment when it is applied, whether or not
//! the others were removed by then. So all members count the same size, and a compaction frees its space at
//! once. This needs no scan: the journal stores with each record how much of the history up to it is
//! *obsolete*, that is, what a compaction at its revision would remove.
//!
//! ```text
//! a@2  b@3  a@5  b@6†  c@7          † tombstone
//!  0    0   a@2  a@2   a@2
//!                b@3   b@3
//!                      b@6          a tombstone is obsolete only after its own revision
//! ```

use super::chain::{Chain, ChainTable};
use super::prefixed_keys::common_prefix_bytes;
use super::{CountedKeys, CurrentKeys, History, Record, RevisionError};
use holdfast_base::types::Revision;

/// The memory that a record takes besides its key and value: its slots in the index and the journal, its
/// metadata, and its pair in the engine. Close to what was measured; etcd counts the same.
pub const RECORD_OVERHEAD_BYTES: u64 = 256;

/// The size of one history, for the thread that writes it.
#[derive(Debug, Default)]
pub struct Space {
    /// The size of all records that were ever added.
    pub(super) added_bytes: u64,
    /// The size of the records that a compaction at `revision` would remove.
    obsolete_bytes: u64,
    /// The main revision of the newest record.
    revision: i64,
    /// The size of the tombstones of that revision whose keys were not written again in it. A compaction at
    /// the next revision would remove them, too.
    tombstone_bytes: u64,
    /// The bytes freed by compactions so far, including records that are not physically removed yet.
    pub(super) compacted_bytes: u64,
    /// The sum of [`deletion_bytes`] over the current pairs.
    pub deletion_bytes: u64,
}

impl Space {
    /// Counts `record`, which must be newer than all records counted so far. `previous` is the previous
    /// record of the same key; it may be left out if it is a tombstone of an earlier revision. Returns the
    /// `obsolete_bytes` to store with the record in the journal.
    pub fn add(&mut self, record: &Record, previous: Option<&Record>) -> u64 {
        let main = record.mod_revision().main;
        if main != self.revision {
            self.obsolete_bytes += std::mem::take(&mut self.tombstone_bytes);
            self.revision = main;
        }
        if let Some(previous) = previous {
            if !previous.is_tombstone() {
                self.obsolete_bytes += record_bytes(previous);
                self.deletion_bytes -= deletion_bytes(previous);
            } else if previous.mod_revision().main == main {
                self.tombstone_bytes -= record_bytes(previous);
                self.obsolete_bytes += record_bytes(previous);
            }
        }
        let record_bytes = record_bytes(record);
        self.added_bytes += record_bytes;
        if record.is_tombstone() {
            self.tombstone_bytes += record_bytes;
        } else {
            self.deletion_bytes += deletion_bytes(record);
        }
        self.obsolete_bytes
    }

    /// Whether any key may have been deleted in revision `main` and not created again.
    pub fn has_tombstones_of(&self, main: i64) -> bool {
        self.revision == main && self.tombstone_bytes > 0
    }

    /// The bytes that a compaction at `revision` frees. Valid only while no newer record has been counted.
    pub fn obsolete_at(&self, revision: i64) -> u64 {
        let tombstone_bytes = if revision > self.revision { self.tombstone_bytes } else { 0 };
        self.obsolete_bytes + tombstone_bytes
    }

    /// Counts a compaction that removes `obsolete_bytes` of everything that was ever added.
    pub fn compact(&mut self, obsolete_bytes: u64) {
        self.compacted_bytes = obsolete_bytes;
    }

    /// The size of the records that survive the last compaction.
    pub fn used_bytes(&self) -> u64 {
        self.added_bytes - self.compacted_bytes
    }

    /// The size of the current pairs.
    pub fn live_bytes(&self) -> u64 {
        self.added_bytes - self.obsolete_at(i64::MAX)
    }
}

/// Builds a history from the records of a store, in the order of their revisions, and counts them.
pub struct HistoryLoader<'a> {
    history: &'a History,
    space: &'a mut Space,
    histories: ChainTable,
    /// The same histories, to be sorted by key.
    keys: Vec<Chain>,
    /// The tombstones of the newest revision whose keys have left `histories`. That revision may create them again.
    ended: Vec<Record>,
    /// The bytes freed by the store's last compaction; set once all records up to its revision were added.
    compacted_bytes: Option<u64>,
}

impl HistoryLoader<'_> {
    /// Adds the next record.
    pub fn insert(&mut self, mut record: Record) {
        if record.mod_revision().main > self.history.compacted() {
            self.record_compacted_bytes();
        }
        let history = self.histories.get(record.key());
        self.ended.retain(|it| it.mod_revision().main == record.mod_revision().main);
        let ended = || self.ended.iter().find(|it| it.key() == record.key()).cloned();
        let previous = history.and_then(Chain::newest).or_else(ended);
        let obsolete_bytes = self.space.add(&record, previous.as_ref());
        match history {
            Some(chain) if self.history.end_place(chain, &record, obsolete_bytes) => {
                self.histories.remove(record.key());
                self.ended.push(record);
                if self.keys.len() > 2 * self.histories.len() {
                    self.forget_ended();
                }
                return;
            }
            Some(chain) => {
                // A restart must not need more memory than the delete did.
                if let Some(pair) = previous.filter(|it| record.is_tombstone() && it.lends_key()) {
                    record = pair.deletion(record.mod_revision(), record.former_role());
                }
                chain.push(record.clone());
            }
            None => {
                let chain = Chain::with_first(&record);
                self.histories.add(chain.clone());
                self.keys.push(chain);
            }
        }
        self.history.journal.insert(record, obsolete_bytes);
    }

    /// Returns the current keys, and the current pairs that are `wanted`, in key order.
    pub fn finish(mut self, wanted: impl Fn(&Record) -> bool) -> (CurrentKeys, Vec<Record>) {
        self.record_compacted_bytes();
        self.forget_ended();
        self.space.compact(self.compacted_bytes.unwrap_or(0));
        let keys = sorted(self.keys);
        let index = &self.history.index;
        // Building the index and the current keys is bound by memory latency, so do both in parallel.
        std::thread::scope(|scope| {
            // There are no readers yet. In reverse order each key is inserted at the front, without a search.
            scope.spawn(|| keys.iter().rev().for_each(|chain| index.insert_history(chain.clone())));
            current_keys(self.histories, &keys, wanted)
        })
    }

    fn forget_ended(&mut self) {
        if self.keys.len() > self.histories.len() {
            self.keys.retain(|chain| chain.newest().is_some_and(|record| record.end().is_none()));
        }
    }

    fn record_compacted_bytes(&mut self) {
        let obsolete_bytes = self.space.obsolete_at(self.history.compacted());
        self.compacted_bytes.get_or_insert(obsolete_bytes);
    }
}

/// Builds the current keys and collects the current pairs that are `wanted`. `keys` holds the same chains as
/// `histories`, in key order.
fn current_keys(
    mut histories: ChainTable,
    keys: &[Chain],
    wanted: impl Fn(&Record) -> bool,
) -> (CurrentKeys, Vec<Record>) {
    let mut pairs = Vec::new();
    let existing = keys.iter().filter_map(|chain| match chain.newest() {
        Some(record) if !record.is_tombstone() => {
            pairs.extend(Some(record).filter(&wanted));
            Some(chain.key())
        }
        _ => {
            histories.remove(chain.key());
            None
        }
    });
    let counted = CountedKeys::from_sorted(existing);
    (CurrentKeys::new(histories, counted), pairs)
}

/// Sorts histories by key.
fn sorted(histories: Vec<Chain>) -> Vec<Chain> {
    let mut keys = histories.iter().map(Chain::key);
    let first = keys.next().unwrap_or_default();
    let common = keys.fold(first.len(), |common, key| common_prefix_bytes(&first[..common], key));
    // Most keys differ in the first bytes after the common prefix, so that the rest need not be compared.
    let mut sorted: Vec<(u64, Chain)> =
        histories.into_iter().map(|chain| (sort_prefix(&chain.key()[common..]), chain)).collect();
    sorted.sort_unstable();
    sorted.into_iter().map(|(_, chain)| chain).collect()
}

/// The first bytes of `key` as a number with the same order.
fn sort_prefix(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(bytes)
}

impl History {
    /// Starts to load the records of a store.
    pub fn loader<'a>(&'a self, space: &'a mut Space) -> HistoryLoader<'a> {
        let (histories, keys) = Default::default();
        HistoryLoader {
            history: self,
            space,
            histories,
            keys,
            ended: Vec::new(),
            compacted_bytes: None,
        }
    }

    /// [`History::compact`], counted in `space`.
    pub fn compact_counted(&self, revision: i64, space: &mut Space) -> Result<(), RevisionError> {
        self.compact(revision)?;
        // Records that were removed physically are not found any more, but were counted before.
        space.compact(space.compacted_bytes.max(self.obsolete_at(revision)));
        Ok(())
    }

    /// The oldest revision at which a compaction frees `bytes`, or else the newest one. `None` if that is compacted.
    pub fn revision_freeing(&self, bytes: u64, space: &Space) -> Option<i64> {
        let (mut low, mut high) = (self.compacted().max(0) + 1, self.published());
        while low < high {
            let middle = low + (high - low) / 2;
            let obsolete_bytes = self.journal.obsolete_at(middle).map_or(0, |(_, bytes)| bytes);
            match obsolete_bytes >= space.compacted_bytes + bytes {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        (low == high).then_some(low)
    }

    /// The size of the existing records that a compaction at `revision` removes.
    fn obsolete_at(&self, revision: i64) -> u64 {
        let Some((main, obsolete_bytes)) = self.journal.obsolete_at(revision) else { return 0 };
        if main == revision {
            return obsolete_bytes;
        }
        // `revision` has no records, which happens after a restore. The tombstones of the last revision
        // before it are then obsolete, too.
        let newest = self.journal.records(Revision::first_of(main), Revision::last_of(main));
        let removed = newest.filter(|record| record.is_tombstone() && self.survives(record, main));
        obsolete_bytes + removed.map(|record| record_bytes(&record)).sum::<u64>()
    }
}

pub fn record_bytes(record: &Record) -> u64 {
    (record.key().len() + record.value().len()) as u64 + RECORD_OVERHEAD_BYTES
}

/// The memory that deleting `pair` takes at its peak.
pub fn deletion_bytes(pair: &Record) -> u64 {
    /// For each deleted key: 112 bytes for its tombstone with a node and a slot, and the lists of keys and events.
    const BYTES_PER_KEY: u64 = 192;
    let key_bytes = pair.key().len() as u64;
    let tombstone_bytes = if pair.lends_key() { 0 } else { key_bytes };
    // The engine has a few copies of one step.
    let engine_bytes = key_bytes / 4;
    BYTES_PER_KEY + tombstone_bytes + engine_bytes
}
