//! Keeps and stores the encoded rows of [`super::history`], within its limits.
//!
//! Rows are stored in chunks, because the engine's cost is in the number of pairs. A chunk keeps its removed rows until
//! they are three quarters of it. Loading removes them again: by the first rule, and by the number of the oldest row,
//! which the newest chunk states. A new chunk takes the key of a deleted one, because the engine keeps emptied pages.
//!
//! Loading cannot repeat the removal of a row of the largest user, after which the first rule would also spare earlier
//! rows. So such a removal stores all chunks that keep removed rows, and so does a row that changes its class.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use serde_bytes::Bytes;

use super::history::Group;
use super::history_class::Class;
use super::history_row::{Row, set_class};
use super::history_users::{HistoryUsers, UserName};
use crate::tables::Layout;
use crate::{Fault, Pair, codec, schema};
use holdfast_base::encoding;
use holdfast_sled_store::Batch;

/// The limits of all locks together. The size is that of the encoded rows.
const MAX_ROWS: usize = 20_000;
const MAX_BYTES: usize = 4 << 20;
/// A row weighs its size, but at least this. So the weight is its larger share of the two limits.
const MIN_WEIGHT: usize = MAX_BYTES / MAX_ROWS;
/// How many consecutive numbers a chunk covers, and their usual size.
const CHUNK_ROWS: u64 = 32;
const CHUNK_BYTES: usize = 4 << 10;
/// Far above the chunks that the rows and one entry can fill. This bounds the work of loading a damaged key.
const MAX_KEY: u64 = 1 << 24;

#[derive(Debug, Default)]
pub struct LockHistory {
    /// By the number of the row divided by [`CHUNK_ROWS`]. None is empty.
    chunks: BTreeMap<u64, Chunk>,
    /// The numbers of the rows, ascending. Never empty.
    groups: BTreeMap<Group, VecDeque<u64>>,
    users: HistoryUsers,
    rows: usize,
    size_bytes: usize,
    next_number: u64,
    /// The chunks to store, and the keys of those to delete.
    changed: BTreeSet<u64>,
    emptied: Vec<u64>,
    /// The chunks whose stored form may keep removed rows.
    stale: BTreeSet<u64>,
    /// The numbers in the keys of deleted chunks. Together with those in use, they have no gap.
    free_keys: BTreeSet<u64>,
}

#[derive(Debug)]
struct Chunk {
    /// The number in its key, which differs between members.
    key: u64,
    /// The position of each row in the chunk, its group, its user, and where it is in `bytes`.
    rows: VecDeque<(u8, Group, UserName, Range<usize>)>,
    bytes: Vec<u8>,
    removed_bytes: usize,
    stored_rows: usize,
}

/// The number of the chunk, that of the oldest row of the whole history, and the rows with their positions.
type StoredChunk<'a> = (u64, u64, Vec<(u8, &'a Bytes)>);

impl Chunk {
    fn new(key: u64, stored_rows: usize) -> Chunk {
        let (rows, bytes) = match stored_rows {
            0 => (VecDeque::with_capacity(CHUNK_ROWS as usize), Vec::with_capacity(CHUNK_BYTES)),
            _ => Default::default(),
        };
        Chunk { key, rows, bytes, removed_bytes: 0, stored_rows }
    }

    fn find(&self, number: u64) -> usize {
        let found = self.rows.iter().position(|row| u64::from(row.0) == number % CHUNK_ROWS);
        found.expect("a number has its row")
    }

    /// Returns the user and the size of the row. Removed rows take at most three quarters of `bytes`.
    fn remove(&mut self, number: u64) -> (UserName, usize) {
        let (.., user, removed) = self.rows.remove(self.find(number)).expect("it was just found");
        self.removed_bytes += removed.len();
        if self.removed_bytes * 4 > self.bytes.len() * 3 {
            let mut kept = Vec::with_capacity(self.bytes.len() - self.removed_bytes);
            for (.., range) in &mut self.rows {
                let moved = kept.len()..kept.len() + range.len();
                kept.extend_from_slice(&self.bytes[std::mem::replace(range, moved)]);
            }
            (self.bytes, self.removed_bytes) = (kept, 0);
            self.rows.shrink_to_fit();
        }
        (user, removed.len())
    }
}

impl LockHistory {
    /// Loads the stored pairs.
    pub(crate) fn load(pairs: &[Pair]) -> Result<LockHistory, Fault> {
        let corrupt = |reason: String| Fault::corrupt("the history of locks", reason);
        let mut chunks = BTreeMap::new();
        for (key, value) in pairs {
            let key = schema::past_number(key).ok_or_else(|| codec::bad_key("past places", key))?;
            let (number, oldest, rows): StoredChunk<'_> =
                encoding::decode(value).map_err(corrupt)?;
            let is_in_order = rows.is_sorted_by(|one, next| one.0 < next.0)
                && rows.last().is_some_and(|(last, _)| u64::from(*last) < CHUNK_ROWS)
                && number < u64::MAX / 2 / CHUNK_ROWS
                && key <= MAX_KEY;
            if !is_in_order || chunks.insert(number, (key, oldest, rows)).is_some() {
                return Err(corrupt(format!("the numbers in chunk {key} are wrong")));
            }
        }
        let used: BTreeSet<u64> = chunks.values().map(|(key, ..)| *key).collect();
        let free_keys = (0..used.last().copied().unwrap_or(0)).filter(|it| !used.contains(it));
        let mut history = LockHistory { free_keys: free_keys.collect(), ..LockHistory::default() };
        for (number, (key, oldest, rows)) in chunks {
            history.chunks.insert(number, Chunk::new(key, rows.len()));
            for (position, row) in rows {
                history.next_number = number * CHUNK_ROWS + u64::from(position);
                let (group, user) = Row::split(row).check().map_err(corrupt)?;
                history.push(group, &user, |bytes| bytes.extend_from_slice(row));
            }
            while let Some((_, group)) = history.oldest().filter(|(first, _)| *first < oldest) {
                history.remove_oldest(group);
            }
        }
        Ok(history)
    }

    /// The chunks without removed rows.
    pub(crate) fn pairs(&self, layout: Layout) -> impl Iterator<Item = Pair> {
        (0..).zip(&self.chunks).map(move |(position, (number, chunk))| {
            let key = if layout == Layout::Own { chunk.key } else { position };
            (schema::past_key(key).into(), self.encode(*number))
        })
    }

    /// Adds the chunks that have changed to `batch`.
    pub(crate) fn store(&mut self, batch: &mut Batch) {
        for key in self.emptied.drain(..) {
            self.free_keys.insert(key);
            batch.remove(schema::past_key(key));
        }
        while let Some(number) = self.changed.pop_first() {
            let Some(chunk) = self.chunks.get_mut(&number) else { continue };
            chunk.stored_rows = chunk.rows.len();
            self.stale.remove(&number);
            batch.put(schema::past_key(chunk.key), self.encode(number));
        }
    }

    fn encode(&self, number: u64) -> Vec<u8> {
        let Chunk { rows, bytes, .. } = &self.chunks[&number];
        let listed =
            rows.iter().map(|(position, .., range)| (*position, Bytes::new(&bytes[range.clone()])));
        let stored: StoredChunk<'_> =
            (number, self.oldest().map_or(0, |it| it.0), listed.collect());
        encoding::encode(&stored, 20 + 4 * rows.len() + bytes.len())
    }

    fn oldest(&self) -> Option<(u64, Group)> {
        let (number, chunk) = self.chunks.first_key_value()?;
        chunk.rows.front().map(|row| (number * CHUNK_ROWS + u64::from(row.0), row.1))
    }

    pub(super) fn numbers(&self, group: Group) -> impl DoubleEndedIterator<Item = u64> {
        self.groups.get(&group).into_iter().flatten().copied()
    }

    pub(super) fn row(&self, number: u64) -> &[u8] {
        let chunk = &self.chunks[&(number / CHUNK_ROWS)];
        &chunk.bytes[chunk.rows[chunk.find(number)].3.clone()]
    }

    pub(super) fn row_mut(&mut self, number: u64) -> &mut [u8] {
        self.changed.insert(number / CHUNK_ROWS);
        let chunk = self.chunks.get_mut(&(number / CHUNK_ROWS)).expect("a row has its chunk");
        let range = chunk.rows[chunk.find(number)].3.clone();
        &mut chunk.bytes[range]
    }

    /// The rows of granted places, newest first.
    pub(super) fn holders(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.values().rev().flat_map(|chunk| {
            let granted =
                chunk.rows.iter().rev().filter(|(_, (_, class), ..)| *class != Class::Waiter);
            granted.map(|(.., range)| &chunk.bytes[range.clone()])
        })
    }

    /// Adds the row that `write` appends. The newest row is never removed, so no number is used twice.
    /// If the history `has_shares`, the largest user makes room.
    pub(super) fn add(
        &mut self,
        group: Group,
        user: &str,
        has_shares: bool,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.changed.insert(self.next_number / CHUNK_ROWS);
        self.push(group, user, write);
        while self.rows > MAX_ROWS || self.size_bytes > MAX_BYTES && self.rows > 1 {
            let (_, oldest) = self.oldest().expect("there are rows");
            let group = if has_shares { self.group_of_largest_user() } else { oldest };
            self.remove_oldest(group);
            if group != oldest {
                self.changed.extend(std::mem::take(&mut self.stale));
            }
        }
    }

    /// Moves a row to another class, unless it is from before classes. If that is full, its oldest row goes.
    pub(super) fn reclassify(&mut self, number: u64, class: Class) {
        let Some(former) = Row::split(self.row(number)).class.filter(|it| *it != class) else {
            return;
        };
        set_class(self.row_mut(number), class);
        let chunk = self.chunks.get_mut(&(number / CHUNK_ROWS)).expect("a row has its chunk");
        let position = chunk.find(number);
        let (_, group, user, range) = &mut chunk.rows[position];
        let (lock, weight) = (group.0, range.len().max(MIN_WEIGHT));
        group.1 = class;
        self.users.add(user, class, number, weight);
        self.users.remove(user.clone(), former, number, weight);
        let numbers = self.groups.get_mut(&(lock, former)).expect("a row has its group");
        numbers.retain(|other| *other != number);
        if numbers.is_empty() {
            self.groups.remove(&(lock, former));
        }
        self.join_group((lock, class), number);
        self.changed.extend(std::mem::take(&mut self.stale));
    }

    /// The group of the first row that may make room, other than the newest row.
    fn group_of_largest_user(&self) -> Group {
        let number = self.users.oldest_rows().find(|number| number + 1 < self.next_number);
        let number = number.expect("there are two rows");
        let chunk = &self.chunks[&(number / CHUNK_ROWS)];
        chunk.rows[chunk.find(number)].1
    }

    /// Adds the newest row, within the limit of its group.
    fn push(&mut self, group: Group, user: &str, write: impl FnOnce(&mut Vec<u8>)) {
        let (number, next_key) =
            (self.next_number, (self.chunks.len() + self.emptied.len()) as u64);
        let new = || Chunk::new(self.free_keys.pop_first().unwrap_or(next_key), 0);
        let chunk = self.chunks.entry(number / CHUNK_ROWS).or_insert_with(new);
        let start = chunk.bytes.len();
        write(&mut chunk.bytes);
        let range = start..chunk.bytes.len();
        self.size_bytes += range.len();
        let user = self.users.add(user, group.1, number, range.len().max(MIN_WEIGHT));
        chunk.rows.push_back(((number % CHUNK_ROWS) as u8, group, user, range));
        (self.rows, self.next_number) = (self.rows + 1, number + 1);
        self.join_group(group, number);
    }

    fn join_group(&mut self, group: Group, number: u64) {
        let numbers = self.groups.entry(group).or_default();
        let older = numbers.iter().rposition(|other| *other < number);
        numbers.insert(older.map_or(0, |position| position + 1), number);
        if numbers.len() > group.1.max_rows() {
            self.remove_oldest(group);
        }
    }

    fn remove_oldest(&mut self, group: Group) {
        let Entry::Occupied(mut numbers) = self.groups.entry(group) else {
            unreachable!("the group has a row")
        };
        let number = numbers.get_mut().pop_front().expect("no group is empty");
        if numbers.get().is_empty() {
            numbers.remove();
        }
        let chunk = self.chunks.get_mut(&(number / CHUNK_ROWS)).expect("a row has its chunk");
        let (user, size_bytes) = chunk.remove(number);
        self.users.remove(user, group.1, number, size_bytes.max(MIN_WEIGHT));
        self.rows -= 1;
        self.size_bytes -= size_bytes;
        if chunk.rows.is_empty() {
            self.emptied.push(chunk.key);
            self.chunks.remove(&(number / CHUNK_ROWS));
            self.stale.remove(&(number / CHUNK_ROWS));
        } else if chunk.rows.len() * 4 <= chunk.stored_rows {
            self.changed.insert(number / CHUNK_ROWS);
        } else {
            self.stale.insert(number / CHUNK_ROWS);
        }
    }
}
