//! The current pair of each existing key, for the writing thread.
//!
//! Every put needs the previous pair and adds to the history of the same key. The index has both, but with
//! many keys a search there takes a dozen cache misses, which would be most of the cost of applying a put.

use super::Record;
use super::SharedKey;
use super::chain::{Chain, ChainTable};
use super::counted_keys::CountedKeys;

/// The histories of all existing keys.
#[derive(Default)]
pub struct CurrentKeys {
    histories: ChainTable,
    /// The same keys, in order.
    counted: CountedKeys,
    /// The records that were written since readers got `counted`.
    pub(super) unpublished_records: usize,
    /// `Some` while the caller of an entry accepts records beside the batch: see `state_machine/deletion.rs`.
    pub deferred: Option<Vec<Record>>,
}

impl CurrentKeys {
    /// `histories` are those of the keys in `counted`.
    pub fn new(histories: ChainTable, counted: CountedKeys) -> CurrentKeys {
        CurrentKeys { histories, counted, unpublished_records: 0, deferred: None }
    }

    /// The current pair of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        self.history(key)?.newest()
    }

    /// The history of `key`, if the key exists.
    pub fn history(&self, key: &[u8]) -> Option<&Chain> {
        self.histories.get(key)
    }

    /// `None` if the key does not exist.
    pub fn shared(&self, key: &[u8]) -> Option<SharedKey> {
        self.history(key).cloned().map(SharedKey)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of existing keys.
    pub fn len(&self) -> usize {
        self.histories.len()
    }

    /// The existing keys, as a tree that supports range counts. Changes only when a key is created or
    /// deleted.
    pub fn counted(&self) -> &CountedKeys {
        &self.counted
    }

    /// Adds a key that was created.
    pub fn add(&mut self, history: Chain) {
        self.counted.insert(history.key());
        self.histories.add(history);
    }

    /// Removes a key that was deleted.
    pub fn remove(&mut self, key: &[u8]) {
        self.histories.remove(key);
        self.counted.remove(key);
    }
}
