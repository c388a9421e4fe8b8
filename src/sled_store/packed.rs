//! An engine that packs the history into blocks.
//!
//! It stores pairs like any other engine, with one rule: the keys of records ([`RECORD_PREFIX`]) are written
//! once, in ascending order. The underlying engine stores blocks ([`super::blocks`]) instead of records, and
//! all other pairs unchanged.
//!
//! The last block is rewritten with every batch until it is full. A removed record is added to a list beside
//! its block, which costs a few bytes and no access to the block. When half of a block is removed, its
//! remaining records are rewritten, or the empty block is deleted. So the cost of a removal does not depend on
//! its position in the history, and at most half of the data in blocks is garbage.
//!
//! ```text
//! [ 2 3 4 ] [ 5 7 8 9 ] [ 11            the last one is open
//!             5 9 removed: 7 8 are written again, under the key of 5
//! ```

mod staging;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

use foldhash::quality::RandomState;

use self::staging::{MARKER_KEY, Staging};
use super::blocks::{
    self, BLOCK_PREFIX, Block, REMOVED_PREFIX, block_key, decode_removed, encode_removed,
    first_revision, removed_key,
};
use super::flat::{Item, Kind, Part};
use super::pieces::MAX_SLOT_BYTES;
use super::{Batch, DeferredPuts, Engine, FlatBatch, try_scan};
use holdfast_base::types::Revision;

/// The prefix of record keys. A revision in the form of [`Revision::to_bytes`] follows.
pub const RECORD_PREFIX: u8 = b'r';

/// The engine keeps a block in memory from when it is read until it is removed. So a removal writes its result each time
/// it has read this much.
const REWRITE_BYTES: usize = 1 << 20;

/// To change a block, the engine loads its leaves, and keeps them. A removal of scattered records would load the whole state
/// that way. So the engine may free its cache each time that this much was loaded, which is a quarter of a small member's
/// spare memory.
const MAX_LOADED_BYTES: usize = 24 << 20;

/// Wraps an [`Engine`] and stores the records in blocks.
pub struct Packed {
    engine: Box<dyn Engine>,
    /// `None` until the blocks are read for the first time.
    directory: RefCell<Option<Directory>>,
    /// The batch for the underlying engine. Empty between uses.
    inner_batch: Batch,
}

/// The blocks that the engine holds.
#[derive(Default)]
struct Directory {
    /// The blocks by their first revisions.
    blocks: BTreeMap<Revision, BlockInfo>,
    /// The last block, while it may have room.
    open: Option<Block>,
    /// The newest record ever written.
    newest: Option<Revision>,
    /// The block that was rewritten last, and about how much such blocks have left in the engine's cache.
    rewritten: Option<Revision>,
    loaded_bytes: usize,
    /// `Some` if a crash has left the marker of [`staging`], with the blocks that it hides.
    hidden: Option<Vec<Revision>>,
}

struct BlockInfo {
    records: usize,
    bytes: usize,
    removed: BTreeSet<Revision>,
}

impl Packed {
    pub fn new(engine: Box<dyn Engine>) -> Packed {
        Packed { engine, directory: RefCell::default(), inner_batch: Batch::default() }
    }

    /// Reads all blocks and calls `visit` with each record, in order, until it returns false. Rebuilds the
    /// whole directory even if `visit` stops early.
    fn read(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        let mut removed_by_block = BTreeMap::new();
        let mut marker = None;
        try_scan::<io::Error>(self.engine.as_ref(), REMOVED_PREFIX, |key, bytes| {
            if key == MARKER_KEY {
                marker = Some((first_revision(bytes)?, Vec::new()));
                return Ok(());
            }
            let first = first_revision(key)?;
            removed_by_block.insert(first, decode_removed(first, bytes)?);
            Ok(())
        })?;
        let mut directory = Directory::default();
        let mut keep_visiting = true;
        try_scan::<io::Error>(self.engine.as_ref(), BLOCK_PREFIX, |key, bytes| {
            let first = first_revision(key)?;
            if let Some((boundary, hidden)) = &mut marker
                && first > *boundary
            {
                hidden.push(first);
                return Ok(());
            }
            let removed_list = removed_by_block.remove(&first).unwrap_or_default();
            let (mut records, mut removed) = (0, BTreeSet::new());
            blocks::read(first, bytes, |revision, value| {
                records += 1;
                directory.newest = Some(revision);
                if removed_list.contains(&revision) {
                    removed.insert(revision);
                } else if keep_visiting {
                    keep_visiting = visit(&record_key(revision), value);
                }
                true
            })?;
            directory.blocks.insert(first, BlockInfo { records, bytes: bytes.len(), removed });
            Ok(())
        })?;
        directory.hidden = marker.map(|(_, hidden)| hidden);
        directory.open = self.open_block(&directory)?;
        self.directory.replace(Some(directory));
        Ok(())
    }

    /// Returns the last block, if no record was removed from it and it may have room.
    fn open_block(&self, directory: &Directory) -> io::Result<Option<Block>> {
        let Some((first, contents)) = directory.blocks.last_key_value() else { return Ok(None) };
        let Some(records) =
            u32::try_from(contents.records).ok().filter(|_| contents.removed.is_empty())
        else {
            return Ok(None);
        };
        let bytes = self.engine.get(&block_key(*first))?;
        let block = bytes.map(|bytes| Block::resume(*first, records, bytes));
        Ok(block.filter(|block| block.has_capacity(0)))
    }

    fn ensure_loaded(&self) -> io::Result<()> {
        let is_loaded = self.directory.borrow().is_some();
        if is_loaded { Ok(()) } else { self.read(&mut |_, _| false) }
    }

    fn get_record(&self, revision: Revision) -> io::Result<Option<Vec<u8>>> {
        self.ensure_loaded()?;
        let directory = self.directory.borrow();
        let directory = directory.as_ref().expect("it was just read");
        let Some((first, contents)) = directory.block_of(revision) else { return Ok(None) };
        if contents.removed.contains(&revision) {
            return Ok(None);
        }
        let bytes =
            self.engine.get(&block_key(*first))?.ok_or_else(|| missing_block_error(*first))?;
        let mut found = None;
        blocks::read(*first, &bytes, |at, value| {
            found = (at == revision).then(|| value.to_vec());
            at < revision
        })?;
        Ok(found)
    }
}

impl Directory {
    fn block_of(&self, revision: Revision) -> Option<(&Revision, &BlockInfo)> {
        self.blocks.range(..=revision).next_back()
    }

    /// Appends a record to the last block. A full block goes into `batch`.
    fn append(&mut self, revision: Revision, value: &[u8], batch: &mut Batch) -> io::Result<()> {
        if self.newest.is_some_and(|newest| newest >= revision) {
            let text = format!("record {}.{} is out of order", revision.main, revision.sub);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        if self.open.as_ref().is_some_and(|block| !block.has_capacity(value.len())) {
            self.update_open_count();
            let full = self.open.take().expect("checked above");
            batch.put(block_key(full.first()), full.into_bytes());
        }
        let block = self.open.get_or_insert_with(|| {
            self.blocks
                .insert(revision, BlockInfo { records: 0, bytes: 0, removed: BTreeSet::new() });
            Block::new(revision)
        });
        block.push(revision, value);
        self.newest = Some(revision);
        Ok(())
    }

    fn append_all(
        &mut self,
        puts: &dyn DeferredPuts,
        batch: &mut Batch,
        staging: &mut Staging,
        engine: &mut dyn Engine,
    ) -> io::Result<()> {
        let (step_bytes, mut unwritten_bytes) = (staging::step_bytes(puts, engine), 0);
        puts.encode(&mut |key, value| {
            let KeyKind::Record(revision) = classify_key(key)? else {
                unreachable!("only records are deferred")
            };
            self.append(revision, value, batch)?;
            unwritten_bytes += value.len();
            if step_bytes.is_some_and(|bytes| unwritten_bytes >= bytes) {
                unwritten_bytes = 0;
                staging.write_step(batch, engine)?;
            }
            Ok(())
        })
    }

    /// Updates the number of records and the size of the open block.
    fn update_open_count(&mut self) {
        if let Some(open) = &self.open
            && let Some(contents) = self.blocks.get_mut(&open.first())
        {
            contents.records = open.records() as usize;
            contents.bytes = open.bytes().len();
        }
    }

    /// Adds the removed records to the lists in `batch`. Returns the blocks that need to be rewritten.
    fn mark_removed(&mut self, removed: Vec<Revision>, batch: &mut Batch) -> Vec<Revision> {
        let mut touched = BTreeSet::new();
        for revision in removed {
            if let Some((first, contents)) = self.blocks.range_mut(..=revision).next_back() {
                contents.removed.insert(revision);
                touched.insert(*first);
            }
        }
        for first in &touched {
            batch.put(removed_key(*first), encode_removed(*first, &self.blocks[first].removed));
        }
        let is_sparse = |first: &Revision| {
            let contents = &self.blocks[first];
            contents.removed.len() * 2 >= contents.records
        };
        touched.into_iter().filter(is_sparse).collect()
    }

    /// Counts what remains of the rewritten block `first`, and a leaf, unless it shares that with the block rewritten before.
    /// Returns true, and begins again, at [`MAX_LOADED_BYTES`].
    fn count_loaded(&mut self, first: Revision) -> bool {
        let before = self.blocks.range(..first).next_back().map(|(before, _)| *before);
        let rewritten = self.rewritten.replace(first);
        let is_next = rewritten.is_some_and(|it| before <= Some(it) && it <= first);
        self.loaded_bytes += self.blocks.get(&first).map_or(0, |contents| contents.bytes);
        self.loaded_bytes += if is_next { 0 } else { MAX_SLOT_BYTES };
        let is_full = self.loaded_bytes >= MAX_LOADED_BYTES;
        if is_full {
            self.loaded_bytes = 0;
        }
        is_full
    }

    /// Rewrites the block `bytes` without its removed records, into `batch`.
    fn rewrite(&mut self, first: Revision, bytes: &[u8], batch: &mut Batch) -> io::Result<()> {
        let contents =
            self.blocks.get_mut(&first).expect("records were just removed from this block");
        let mut remaining = Block::new(first);
        blocks::read(first, bytes, |revision, value| {
            if !contents.removed.contains(&revision) {
                remaining.push(revision, value);
            }
            true
        })?;
        contents.removed.clear();
        contents.records = remaining.records() as usize;
        contents.bytes = remaining.bytes().len();
        self.open.take_if(|open| open.first() == first);
        if remaining.records() > 0 {
            batch.put(block_key(first), remaining.bytes());
        } else {
            self.blocks.remove(&first);
            batch.remove(block_key(first));
        }
        batch.remove(removed_key(first));
        Ok(())
    }
}

impl Packed {
    /// # Errors
    ///
    /// Errors of the underlying engine; `InvalidInput` for a record that is not later than all others, and for
    /// keys that are reserved for this engine.
    fn write<'a>(&mut self, parts: impl Iterator<Item = Part<'a>>) -> io::Result<()> {
        self.ensure_loaded()?;
        let Packed { engine, directory, inner_batch } = self;
        let directory = directory.get_mut().as_mut().expect("it was just read");
        if let Some(hidden) = directory.hidden.take() {
            staging::discard(&hidden, engine.as_mut())?;
        }
        let mut staging = Staging::after(directory.newest);
        let mut blocks = Batch::default();
        let mut removed = Vec::new();
        let mut appended = false;
        let mut others = LatestChanges::default();
        for part in parts {
            let item @ (kind, key, value) = match part {
                Part::Item(item) => item,
                Part::Deferred(puts) => {
                    directory.append_all(puts, &mut blocks, &mut staging, engine.as_mut())?;
                    appended = true;
                    continue;
                }
            };
            match (classify_key(key)?, kind) {
                (KeyKind::Record(revision), Kind::Put | Kind::Create) => {
                    directory.append(revision, value, &mut blocks)?;
                    appended = true;
                }
                (KeyKind::Record(revision), Kind::Remove) => removed.push(revision),
                (KeyKind::Other, _) => others.add(item),
            }
        }
        others.finish().for_each(|item| inner_batch.push(item));
        inner_batch.changes.append(&mut blocks.changes);
        directory.update_open_count();
        if let Some(open) = directory.open.as_ref().filter(|_| appended) {
            inner_batch.put(block_key(open.first()), open.bytes());
        }
        staging.finish(inner_batch);
        let sparse = directory.mark_removed(removed, inner_batch);
        engine.write_batch(inner_batch)?;
        if sparse.is_empty() {
            return Ok(());
        }
        let mut read_bytes = 0;
        for first in sparse {
            if read_bytes >= REWRITE_BYTES {
                engine.write_batch(inner_batch)?;
                read_bytes = 0;
            }
            let bytes = engine.get(&block_key(first))?.ok_or_else(|| missing_block_error(first))?;
            read_bytes += bytes.len();
            directory.rewrite(first, &bytes, inner_batch)?;
            if directory.count_loaded(first) {
                engine.write_batch(inner_batch)?;
                engine.relieve_memory()?;
            }
        }
        engine.write_batch(inner_batch)
    }
}

impl Engine for Packed {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        let written = self.write(batch.items().map(Part::Item));
        batch.clear();
        written
    }

    fn write_flat(&mut self, parts: &[FlatBatch]) -> io::Result<()> {
        self.write(parts.iter().flat_map(FlatBatch::parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.engine.flush()
    }

    fn relieve_memory(&mut self) -> io::Result<()> {
        self.engine.relieve_memory()
    }

    fn verify(&self) -> io::Result<()> {
        self.engine.verify()
    }

    fn check(&mut self, proceeds: &mut dyn FnMut() -> bool) -> io::Result<bool> {
        self.engine.check(proceeds)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match classify_key(key)? {
            KeyKind::Record(revision) => self.get_record(revision),
            KeyKind::Other => self.engine.get(key),
        }
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        match prefix.first() {
            Some(&RECORD_PREFIX) => self.read(&mut |key, value| {
                let is_before = key < prefix;
                is_before || key.starts_with(prefix) && visit(key, value)
            }),
            Some(&(BLOCK_PREFIX | REMOVED_PREFIX)) => Ok(()),
            Some(_) => self.engine.scan(prefix, visit),
            None => {
                let mut keep_visiting = true;
                for first in 0..=u8::MAX {
                    self.scan(&[first], &mut |key, value| {
                        keep_visiting = visit(key, value);
                        keep_visiting
                    })?;
                    if !keep_visiting {
                        break;
                    }
                }
                Ok(())
            }
        }
    }

    fn size_bytes(&self) -> u64 {
        self.engine.size_bytes()
    }
}

/// Keeps only the last change of each key, and none of a key that is created and removed again. A batch of the state
/// writer holds hundreds of entries: new deadlines of the same thousand leases, and locks that are held briefly.
#[derive(Default)]
struct LatestChanges<'a> {
    positions: HashMap<&'a [u8], usize, RandomState>,
    /// For each key, the kind of its first change, and its last change.
    changes: Vec<(Kind, Item<'a>)>,
}

impl<'a> LatestChanges<'a> {
    fn add(&mut self, item @ (kind, key, _): Item<'a>) {
        let at = *self.positions.entry(key).or_insert(self.changes.len());
        match self.changes.get_mut(at) {
            Some((_, last)) => *last = item,
            None => self.changes.push((kind, item)),
        }
    }

    fn finish(self) -> impl Iterator<Item = Item<'a>> {
        let needed = self
            .changes
            .into_iter()
            .filter(|(first, last)| (*first, last.0) != (Kind::Create, Kind::Remove));
        needed.map(|(_, last)| last)
    }
}

enum KeyKind {
    Record(Revision),
    Other,
}

fn classify_key(key: &[u8]) -> io::Result<KeyKind> {
    let reason = match key.first() {
        Some(&RECORD_PREFIX) => match Revision::from_bytes(&key[1..]) {
            Some(revision) => return Ok(KeyKind::Record(revision)),
            None => "contains no revision",
        },
        Some(&(BLOCK_PREFIX | REMOVED_PREFIX)) => "is reserved for blocks",
        _ => return Ok(KeyKind::Other),
    };
    let text = format!("the key {} {reason}", key.escape_ascii());
    Err(io::Error::new(io::ErrorKind::InvalidInput, text))
}

pub fn record_key(revision: Revision) -> [u8; 13] {
    blocks::key(RECORD_PREFIX, revision)
}

fn missing_block_error(first: Revision) -> io::Error {
    let text = format!("the block at {}.{} is missing", first.main, first.sub);
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests;
