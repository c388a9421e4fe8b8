//! A hash table for millions of rows, in which no operation takes a time that grows with their number.
//!
//! It consists of small tables, so growing one rehashes few rows. They are split one at a time, in turn (linear
//! hashing). A clone shares them and their rows until one of the two is changed, so another thread can read the clone
//! while entries are applied. The order of hashes differs between members, so nothing may depend on it.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};

use foldhash::quality::RandomState;
use hashbrown::HashTable;
use triomphe::Arc;

/// A shard is added for each this many rows. Fewer shards would be larger to copy, and more would crowd the CPU cache.
const ROWS_PER_SHARD: usize = 256;
const MAX_SHARDS: usize = 4_096;

/// A key and its value. It never changes while it is shared: the table replaces it.
pub type Row<K, V> = Arc<(K, V)>;

#[derive(Clone)]
pub struct Table<K, V> {
    /// Never empty.
    shards: Vec<Arc<HashTable<Row<K, V>>>>,
    len: usize,
    hasher: RandomState,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Table<K, V> {
        Table { shards: vec![Arc::default()], len: 0, hasher: RandomState::default() }
    }
}

impl<K, V> std::fmt::Debug for Table<K, V> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Table").field("len", &self.len).finish_non_exhaustive()
    }
}

impl<K: Hash + Ord, V> Table<K, V> {
    /// A table that takes about `rows` without moving any.
    pub fn with_capacity(rows: usize) -> Table<K, V> {
        let count = rows.div_ceil(ROWS_PER_SHARD).next_power_of_two().min(MAX_SHARDS);
        let shards = (0..count).map(|_| Arc::new(HashTable::with_capacity(rows / count)));
        Table { shards: shards.collect(), ..Table::default() }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// The hash of `key`, and its shard by the middle bits: the shards themselves use those at both ends.
    fn locate(&self, key: &(impl Hash + ?Sized)) -> (u64, usize) {
        let hash = self.hasher.hash_one(key);
        let round = self.shards.len().next_power_of_two();
        let shard = (hash >> 32) as usize & (round - 1);
        (hash, if shard < self.shards.len() { shard } else { shard - round / 2 })
    }

    /// Moves half of the rows of the next shard to a new one.
    fn split(&mut self) {
        let bit = 1 << self.shards.len().ilog2();
        let (old, mut new) = (self.shards.len() - bit, HashTable::new());
        let hash = |row: &Row<K, V>| self.hasher.hash_one(&row.0);
        let old = Arc::make_mut(&mut self.shards[old]);
        for row in old.extract_if(|row| (hash(row) >> 32) as usize & bit != 0) {
            new.insert_unique(hash(&row), row, hash);
        }
        self.shards.push(Arc::new(new));
    }

    pub fn row<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&Row<K, V>>
    where
        K: Borrow<Q>,
    {
        if self.len == 0 {
            return None;
        }
        let (hash, shard) = self.locate(key);
        self.shards[shard].find(hash, |row| row.0.borrow() == key)
    }

    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.row(key).map(|row| &row.1)
    }

    /// Adds or replaces the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        self.insert_row(Arc::new((key, value)));
    }

    pub fn insert_row(&mut self, new: Row<K, V>) {
        let (hash, shard) = self.locate(&new.0);
        let shard = Arc::make_mut(&mut self.shards[shard]);
        match shard.find_mut(hash, |row| row.0 == new.0) {
            Some(row) => *row = new,
            None => {
                shard.insert_unique(hash, new, |it| self.hasher.hash_one(&it.0));
                self.len += 1;
            }
        }
        if self.shards.len() < MAX_SHARDS.min(self.len / ROWS_PER_SHARD) {
            self.split();
        }
    }

    /// The value of `key`. Unlike a replacement, this allocates only if a clone shares the row.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V>
    where
        (K, V): Clone,
    {
        let (hash, shard) = self.locate(key);
        let row = Arc::make_mut(&mut self.shards[shard]).find_mut(hash, |row| row.0 == *key)?;
        Some(&mut Arc::make_mut(row).1)
    }

    pub fn remove<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<Row<K, V>>
    where
        K: Borrow<Q>,
    {
        if self.len == 0 {
            return None;
        }
        let (hash, shard) = self.locate(key);
        let shard = Arc::make_mut(&mut self.shards[shard]);
        let (row, _) = shard.find_entry(hash, |row| row.0.borrow() == key).ok()?.remove();
        self.len -= 1;
        Some(row)
    }

    /// All rows, in an order that differs between members.
    pub fn unordered(&self) -> impl Iterator<Item = &(K, V)> {
        self.shards.iter().flat_map(|shard| shard.iter()).map(|row| &**row)
    }

    /// Handles on all rows, by key.
    pub fn sorted_rows(&self) -> Vec<Row<K, V>> {
        let mut rows = Vec::with_capacity(self.len);
        rows.extend(self.shards.iter().flat_map(|shard| shard.iter()).cloned());
        rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        rows
    }

    /// All rows, by key.
    pub fn sorted(&self) -> Vec<&(K, V)> {
        let mut rows = Vec::with_capacity(self.len);
        rows.extend(self.unordered());
        rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        rows
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use holdfast_base::random::Random;

    #[test]
    fn a_table_is_a_map_and_its_clones_do_not_change() {
        let mut random = Random::new(1);
        let (mut table, mut model, mut clones) =
            (Table::with_capacity(600), BTreeMap::new(), Vec::new());
        for step in 0..60_000 {
            let key = random.below(10_000);
            assert_eq!(table.get(&key), model.get(&key));
            if random.one_in(3) {
                assert_eq!(table.remove(&key).map(|row| *row), model.remove_entry(&key));
            } else if random.one_in(3) {
                let replace = |value: &mut i32| std::mem::replace(value, step);
                assert_eq!(table.get_mut(&key).map(replace), model.get_mut(&key).map(replace));
            } else {
                table.insert(key, step);
                model.insert(key, step);
            }
            if step % 10_000 == 0 {
                clones.push((table.clone(), model.clone()));
            }
        }
        for (table, model) in clones.into_iter().chain([(table, model)]) {
            assert_eq!(table.len(), model.len());
            assert!(table.sorted().into_iter().copied().eq(model));
        }
    }
}
