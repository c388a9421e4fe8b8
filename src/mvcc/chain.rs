//! The records of one key, safe to read while the single writer adds and removes records.
//!
//! ```text
//! newest -> @9 -> @7 -> @4    @2 first     each node links to the one before it,
//!            `-----------^                 and some links skip far back
//! ```
//!
//! Most keys are written once, and a store with a million of them should not pay for what other keys need: so
//! the first record is stored in the head of the chain, without a node.
//!
//! A record is added in one step. A record of any age is found in O(log n) steps, because every node also
//! has a skip link to an older node. The distances follow Myers, "An applicative random-access stack"
//! (1983): they are the digits of a skew binary number.
//!
//! Compaction cuts off the oldest records. Skip links are weak, so those to removed nodes no longer resolve.
//! No search needs them, because they point past every readable record.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use foldhash::quality::RandomState;
use hashbrown::HashTable;
use triomphe::ThinArc;

use super::Record;
use super::record::RecordCell;
use holdfast_base::types::Revision;

/// The history of one key. A clone shares the same history. It compares and borrows as its key.
#[derive(Clone)]
pub struct Chain(ThinArc<Head, u8>);

#[derive(Default)]
struct Head {
    /// The newest node; `None` if `first` is the only record.
    newest: ArcSwapOption<Node>,
    /// The record that was added to the empty chain, until it is removed.
    first: RecordCell,
}

struct Node {
    record: Record,
    /// The number of nodes ever added to the chain, up to and including this one.
    depth: u64,
    older: ArcSwapOption<Node>,
    /// An older node, or `older` itself.
    skip: Weak<Node>,
}

impl Node {
    fn is_newer_than(&self, at: Revision) -> bool {
        self.record.mod_revision() > at
    }

    /// A new node whose predecessor is `newest`.
    fn after(newest: Option<Arc<Node>>, record: Record) -> Node {
        let Some(newest) = newest else {
            return Node { record, depth: 1, older: ArcSwapOption::empty(), skip: Weak::new() };
        };
        // Two skips of equal length n are followed by one of length 2n + 1. If the nodes that they led to
        // were removed, the new skip link is empty, too.
        let skip = if ends_in_two(newest.depth - 1) {
            newest.skip.upgrade().map_or_else(Weak::new, |skip| skip.skip.clone())
        } else {
            Arc::downgrade(&newest)
        };
        Node { record, depth: newest.depth + 1, older: ArcSwapOption::new(Some(newest)), skip }
    }
}

/// Whether the lowest non-zero digit of `number` in skew binary (digit weights 1, 3, 7, 15, ...) is a two.
/// This determines the length of a skip link without reading the nodes it leads to, which are rarely in the
/// CPU cache.
fn ends_in_two(mut number: u64) -> bool {
    while number > 0 {
        let digit = (1 << (number + 1).ilog2()) - 1;
        number -= digit;
        if number == digit {
            return true;
        }
    }
    false
}

impl Drop for Node {
    /// Drops the nodes in a loop: recursion along a long chain would overflow the stack.
    fn drop(&mut self) {
        let mut next = self.older.swap(None);
        while let Some(node) = next {
            next = Arc::into_inner(node).and_then(|node| node.older.swap(None));
        }
    }
}

impl Chain {
    pub fn new(key: &[u8]) -> Chain {
        Chain(ThinArc::from_header_and_slice(Head::default(), key))
    }

    /// A chain with a first record. Cheaper than [`Chain::push`], for a chain that no reader can see yet.
    pub fn with_first(record: &Record) -> Chain {
        let head = Head { newest: ArcSwapOption::empty(), first: RecordCell::new(record.clone()) };
        Chain(ThinArc::from_header_and_slice(head, record.key()))
    }

    pub fn key(&self) -> &[u8] {
        &self.0.slice
    }

    /// Whether `other` is a clone of this chain, not just one with the same key.
    pub fn is(&self, other: &Chain) -> bool {
        self.0.ptr() == other.0.ptr()
    }

    pub fn is_empty(&self) -> bool {
        self.head().newest.load().is_none() && self.head().first.mod_revision().is_none()
    }

    fn head(&self) -> &Head {
        &self.0.header.header
    }

    /// Adds the newest record.
    pub fn push(&self, record: Record) {
        let Head { newest, first } = self.head();
        let before = newest.load_full();
        if before.is_none() && first.mod_revision().is_none() {
            first.set(Some(record));
        } else {
            newest.store(Some(Arc::new(Node::after(before, record))));
        }
    }

    /// The newest record.
    pub fn newest(&self) -> Option<Record> {
        match &*self.head().newest.load() {
            Some(newest) => Some(newest.record.clone()),
            None => self.head().first.get(),
        }
    }

    /// `None` unless it has exactly one record, with which it was created.
    pub fn only_record(&self) -> Option<Record> {
        self.head().first.get().filter(|_| self.head().newest.load().is_none())
    }

    /// The newest record at or before `at`; it may be a tombstone.
    pub fn newest_at(&self, at: Revision) -> Option<Record> {
        if let Some(newest) = &*self.head().newest.load() {
            if !newest.is_newer_than(at) {
                return Some(newest.record.clone());
            }
            if let Some(before) = &*oldest_newer_than(newest, at).older.load() {
                return Some(before.record.clone());
            }
        }
        self.first_at(at)
    }

    /// The first record, if it exists and is not newer than `at`.
    fn first_at(&self, at: Revision) -> Option<Record> {
        self.head().first.get().filter(|first| first.mod_revision() <= at)
    }

    /// The newest node at or before `at`.
    fn node_at(&self, at: Revision) -> Option<Arc<Node>> {
        match self.head().newest.load_full() {
            Some(newest) if newest.is_newer_than(at) => {
                oldest_newer_than(&newest, at).older.load_full()
            }
            newest => newest,
        }
    }

    /// The records at and before `at`, newest first.
    pub fn back_from(&self, at: Revision) -> impl Iterator<Item = Record> {
        let nodes = std::iter::successors(self.node_at(at), |node| node.older.load_full());
        let first = std::iter::once_with(move || self.first_at(at)).flatten();
        nodes.map(|node| node.record.clone()).chain(first)
    }

    /// Removes the records at and before `at`, and returns them newest first.
    pub fn remove_through(&self, at: Revision) -> Vec<Record> {
        let Head { newest, first } = self.head();
        // The first record goes first, or a reader could find it in place of a removed tombstone.
        let first = self.first_at(at).and_then(|_| first.take());
        let cut = match newest.load_full() {
            Some(node) if node.is_newer_than(at) => oldest_newer_than(&node, at).older.swap(None),
            Some(_) => newest.swap(None),
            None => None,
        };
        let nodes = std::iter::successors(cut, |node| node.older.load_full());
        nodes.map(|node| node.record.clone()).chain(first).collect()
    }
}

/// The oldest node newer than `at`; `newest` must be newer than `at`.
fn oldest_newer_than(newest: &Arc<Node>, at: Revision) -> Arc<Node> {
    let mut node = newest.clone();
    loop {
        if let Some(skip) = node.skip.upgrade().filter(|skip| skip.is_newer_than(at)) {
            node = skip;
            continue;
        }
        match node.older.load_full().filter(|older| older.is_newer_than(at)) {
            Some(older) => node = older,
            None => return node,
        }
    }
}

impl Borrow<[u8]> for Chain {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Ord for Chain {
    fn cmp(&self, other: &Chain) -> Ordering {
        self.key().cmp(other.key())
    }
}

impl PartialOrd for Chain {
    fn partial_cmp(&self, other: &Chain) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Chain {
    fn eq(&self, other: &Chain) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Chain {}

/// A hash table of histories by key. It has no iterator, because the order would differ between members.
///
/// Growing a hash table rehashes every key, at one cache miss per chain. With one table of a million keys,
/// the entry that makes it grow would take half a second to apply, so there are many small tables.
pub struct ChainTable {
    tables: Box<[HashTable<Chain>]>,
    len: usize,
    hash_builder: RandomState,
}

const TABLE_COUNT: usize = 256;
/// A table shrinks when it has room for this multiple of its keys. A large delete then reuses the memory for its last
/// tombstones, and rehashes few keys.
const SPARSE_MULTIPLE: usize = 8;
/// Smaller tables never shrink. Together they take about a megabyte.
const MAX_KEPT_CAPACITY: usize = 512;

impl Default for ChainTable {
    fn default() -> ChainTable {
        let tables = std::iter::repeat_with(HashTable::new).take(TABLE_COUNT).collect();
        ChainTable { tables, len: 0, hash_builder: RandomState::default() }
    }
}

/// The table for a hash, selected by its middle bits: the tables themselves use those at both ends.
fn table_index(hash: u64) -> usize {
    (hash >> 32) as usize % TABLE_COUNT
}

impl ChainTable {
    fn hash(&self, key: &[u8]) -> u64 {
        self.hash_builder.hash_one(key)
    }

    pub fn get(&self, key: &[u8]) -> Option<&Chain> {
        let hash = self.hash(key);
        self.tables[table_index(hash)].find(hash, |chain| chain.key() == key)
    }

    /// Adds the history of a key that is not in the table.
    pub fn add(&mut self, chain: Chain) {
        let hash = self.hash(chain.key());
        let ChainTable { tables, len, hash_builder } = self;
        let hash_of = |chain: &Chain| hash_builder.hash_one(chain.key());
        tables[table_index(hash)].insert_unique(hash, chain, hash_of);
        *len += 1;
    }

    pub fn remove(&mut self, key: &[u8]) {
        let hash = self.hash(key);
        let table = &mut self.tables[table_index(hash)];
        if let Ok(entry) = table.find_entry(hash, |chain| chain.key() == key) {
            entry.remove();
            self.len -= 1;
            if table.capacity() > MAX_KEPT_CAPACITY.max(SPARSE_MULTIPLE * table.len()) {
                table.shrink_to_fit(|chain| self.hash_builder.hash_one(chain.key()));
            }
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::RecordParts;

    fn record(main: i64) -> Record {
        Record::tombstone(b"k", Revision::first_of(main))
    }

    #[test]
    fn a_table_returns_the_memory_of_removed_keys() {
        let mut table = ChainTable::default();
        let all = (0_u32..).map(u32::to_be_bytes);
        let keys = Vec::from_iter(all.filter(|key| table_index(table.hash(key)) == 0).take(1_000));
        keys.iter().for_each(|key| table.add(Chain::new(key)));
        keys[10..].iter().for_each(|key| table.remove(key));
        assert!(table.tables[0].capacity() <= MAX_KEPT_CAPACITY);
        assert!(keys[..10].iter().all(|key| table.get(key).is_some()));
    }

    /// Records at 2, 4, 6, ...
    fn chain(records: i64) -> Chain {
        let chain = Chain::new(b"k");
        (1..=records).for_each(|number| chain.push(record(2 * number)));
        chain
    }

    fn newest(chain: &Chain, at: i64) -> Option<i64> {
        chain.newest_at(Revision::last_of(at)).map(|record| record.mod_revision().main)
    }

    fn from(chain: &Chain, at: i64) -> Vec<i64> {
        chain.back_from(Revision::last_of(at)).map(|record| record.mod_revision().main).collect()
    }

    fn remove(chain: &Chain, at: i64) -> Vec<i64> {
        let removed = chain.remove_through(Revision::first_of(at));
        removed.iter().map(|record| record.mod_revision().main).collect()
    }

    #[test]
    fn every_record_is_found_after_any_truncation() {
        for cut in [0, 1, 2, 50, 63, 64, 99, 100] {
            let chain = chain(100);
            if cut > 0 {
                assert_eq!(remove(&chain, 2 * cut).len() as i64, cut);
                assert_eq!(chain.is_empty(), cut == 100);
            }
            // Records added after a cut are found as well.
            (101..=200).for_each(|number| chain.push(record(2 * number)));
            for at in 0..=402 {
                let expected = (at / 2).min(200);
                let expected = (expected > cut).then_some(2 * expected);
                assert_eq!(newest(&chain, at), expected, "cut {cut}, at {at}");
            }
        }
    }

    #[test]
    fn a_chain_made_with_its_first_record_equals_one_that_it_was_added_to() {
        let (made, pushed) = (Chain::with_first(&record(2)), chain(1));
        assert_eq!(made.key(), pushed.key());
        for number in 2..=5 {
            assert!(!made.is_empty());
            assert_eq!(from(&made, 100), from(&pushed, 100));
            assert_eq!(newest(&made, 1), None);
            made.push(record(2 * number));
            pushed.push(record(2 * number));
        }
        assert_eq!(remove(&made, 10), remove(&pushed, 10));
        assert!(made.is_empty());
    }

    #[test]
    fn a_record_of_any_age_is_found_in_few_steps() {
        let chain = chain(100_000);
        let newest = chain.head().newest.load_full().unwrap();
        for at in (1..200_000).step_by(997) {
            let at = Revision::last_of(at);
            let (mut node, mut steps) = (newest.clone(), 0);
            loop {
                steps += 1;
                let skip = node.skip.upgrade().filter(|skip| skip.is_newer_than(at));
                let next =
                    skip.or_else(|| node.older.load_full().filter(|it| it.is_newer_than(at)));
                let Some(next) = next else { break };
                node = next;
            }
            assert!(steps <= 3 * 17, "{steps} steps to {at:?}");
        }
    }

    #[test]
    fn removed_records_are_returned_newest_first() {
        let chain = chain(5);
        assert!(remove(&chain, 1).is_empty());
        assert_eq!(remove(&chain, 5), [4, 2]);
        assert_eq!(from(&chain, 10), [10, 8, 6]);
        assert_eq!(from(&chain, 9), [8, 6]);
        assert!(remove(&chain, 5).is_empty());
        assert_eq!(remove(&chain, 6), [6]);
        assert_eq!(from(&chain, 10), [10, 8]);
        assert_eq!(remove(&chain, 10), [10, 8]);
        assert_eq!(newest(&chain, 10), None);
        assert!(remove(&chain, 10).is_empty());
    }

    #[test]
    fn a_deleted_key_does_not_reappear_while_its_records_are_removed() {
        let put = Record::new(RecordParts { version: 1, create_revision: 2, ..record(2).parts() });
        let chains: Vec<_> = (0..20_000).map(|_| Chain::with_first(&put)).collect();
        chains.iter().for_each(|chain| chain.push(record(3)));
        let removed = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while let Some(chain) = chains.get(removed.load(Relaxed)) {
                    let found = chain.newest_at(Revision::first_of(4));
                    assert!(found.is_none_or(|record| record.is_tombstone()));
                }
            });
            for chain in &chains {
                remove(chain, 3);
                removed.fetch_add(1, Relaxed);
            }
        });
    }

    #[test]
    fn a_long_chain_is_dropped_without_a_deep_stack() {
        // A test thread has a stack of 2 MiB.
        drop(chain(100_000));
        let chain = chain(100_000);
        remove(&chain, 199_999);
        assert_eq!(from(&chain, 200_000), [200_000]);
    }
}
