//! Keeps the state machine's state in sled, so that a restart need not replay the whole log.
//!
//! The machine answers from memory. The changes of each entry go into a [`Batch`]. Batches reach an [`Engine`]
//! later and in order, and each contains the applied index together with the changes. So every prefix of the
//! batches that an engine has made durable is a former state of the machine, and replaying the log restores the
//! rest.
//!
//! ```text
//! apply --Batch--> writer --> packed --> sealed --> pieces --> sled
//!                  a thread   blocks of  a checksum  small      the one file that
//!                  of its own records    of all      pairs      writes to sled
//! ```
//!
//! No answer waits for sled: the Raft log makes a write durable, and clients read from memory.
//! `README.md` describes its files.
//!
//! | modules | |
//! | --- | --- |
//! | [`writer`], [`flat`], [`defect`] | passes batches to the engine on a thread of its own |
//! | [`watchdog`] | abandons an engine that makes no progress |
//! | [`home`], [`migration`] | the directories of the state, and their replacement |
//! | [`packed`], [`blocks`] | packs records into blocks, above any engine |
//! | [`sealed`] | proves that a loaded state is the stored one, above any engine |
//! | [`sled`], [`pieces`] | the engine on disk, and the small pairs that it stores |
//! | [`sled_files`], [`flushed`], [`repair`] | the reader, checks and repairs of its files |
//! | [`memory`] | an engine for tests, and for the pairs of a backup |

mod blocks;
#[cfg(test)]
mod check_tests;
mod defect;
mod flat;
mod flushed;
mod home;
mod memory;
mod migration;
mod packed;
mod pieces;
mod repair;
mod sealed;
mod sled;
mod sled_files;
mod watchdog;
mod writer;

use std::io;

pub use defect::{is_damage, panic_message};
pub use flat::{DeferredPuts, FlatBatch, Kind, PutVisitor};
pub use home::{CURRENT, Engines, MemoryEngines, StagedState, StateDir, engines};
pub use memory::{Disk, Memory};
pub use packed::{Packed, RECORD_PREFIX, record_key};
pub use sled::Sled;
pub use sled_files::{low_keys, state_bytes_read};
pub use writer::{
    CheckStep, FlushObserver, REST_PER_WORK, StateWriter, StorageFault, WriterOptions,
};

/// Changes that become visible and durable together, or not at all.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Batch {
    /// In order: a later change of a key replaces an earlier one.
    pub changes: Vec<Change>,
    /// Keys that no reader needs any more, for example after a compaction. They are removed after the changes.
    pub garbage: Vec<Vec<u8>>,
    /// The positions in `changes` of puts whose keys did not exist. If such a key is removed again, an engine
    /// need not store anything.
    pub created: Vec<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put { key: Vec<u8>, value: Vec<u8> },
    Remove { key: Vec<u8> },
}

impl Change {
    pub fn key(&self) -> &[u8] {
        let (Change::Put { key, .. } | Change::Remove { key }) = self;
        key
    }
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.changes.push(Change::Put { key: key.into(), value: value.into() });
    }

    /// As [`Batch::put`], for a key that does not exist.
    pub fn create(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.created.push(self.changes.len());
        self.put(key, value);
    }

    pub fn remove(&mut self, key: impl Into<Vec<u8>>) {
        self.changes.push(Change::Remove { key: key.into() });
    }

    /// Takes all changes in order, with the garbage as the last removals.
    fn drain(&mut self) -> impl Iterator<Item = Change> {
        self.created.clear();
        self.changes.drain(..).chain(self.garbage.drain(..).map(|key| Change::Remove { key }))
    }

    /// The total size of keys and values, for bounding queues.
    pub fn len_bytes(&self) -> usize {
        let changes = self.changes.iter().map(|change| match change {
            Change::Put { key, value } => key.len() + value.len(),
            Change::Remove { key } => key.len(),
        });
        changes.chain(self.garbage.iter().map(Vec::len)).sum()
    }
}

/// A store of ordered keys. Used by one thread at a time. Calls may block on the disk.
pub trait Engine: Send {
    /// Makes all of `batch` visible, atomically, and leaves it empty. The batch is durable after the next
    /// [`Engine::flush`]. A caller that reuses the batch saves allocations: large ones always get new memory
    /// from the system, which has to zero it first.
    ///
    /// # Errors
    ///
    /// After an error the engine may reject all calls.
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()>;

    /// As [`Engine::write_batch`], and drops the batch.
    ///
    /// # Errors
    ///
    /// As [`Engine::write_batch`].
    fn apply(&mut self, mut batch: Batch) -> io::Result<()> {
        self.write_batch(&mut batch)
    }

    /// As [`Engine::write_batch`] for all of `parts` together.
    fn write_flat(&mut self, parts: &[FlatBatch]) -> io::Result<()> {
        let mut batch = Batch::default();
        parts.iter().try_for_each(|part| batch.extend(part))?;
        self.apply(batch)
    }

    /// Makes every batch applied before the call durable.
    fn flush(&mut self) -> io::Result<()>;

    /// Whether the process would come close to its memory limit if the engine took `bytes` more.
    fn lacks_memory_for(&self, _bytes: usize) -> bool {
        false
    }

    /// Empties the engine's cache if the process is short of memory. This may flush it.
    fn relieve_memory(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Ends a load. Fails with `InvalidData` if the engine detects that it has returned other pairs than were stored.
    fn verify(&self) -> io::Result<()> {
        Ok(())
    }

    /// Continues to compare the pairs on the disk with those that were stored, for as long as `proceeds` returns true.
    /// Everything must be flushed, but batches may be written between two calls. Returns true at the end of a check.
    ///
    /// # Errors
    ///
    /// If the pairs are damaged or cannot be read. The engine stays usable, and the next call begins a new check.
    fn check(&mut self, _proceeds: &mut dyn FnMut() -> bool) -> io::Result<bool> {
        self.verify().map(|()| true)
    }

    /// Calls `visit` with each pair on the disk from the [position](pieces::position) `from` on, past all caches.
    /// Everything must be flushed. If it stops because `proceeds` returns false, it returns the position of the next pair.
    ///
    /// The default is for an engine without a disk, and never stops.
    fn scan_disk(
        &self,
        _from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
        _proceeds: &mut dyn FnMut() -> bool,
    ) -> io::Result<Option<Vec<u8>>> {
        self.scan(&[], &mut |key, value| {
            visit(key, value);
            true
        })?;
        Ok(None)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Calls `visit(key, value)` for each pair whose key begins with `prefix`, until it returns false. The pairs
    /// come in the order of the first 128 bytes of their keys.
    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()>;

    /// Bytes on disk. Zero for an engine without a disk.
    fn size_bytes(&self) -> u64;
}

/// Calls `visit` with each pair whose key begins with `prefix`, until it returns an error.
pub fn try_scan<E: From<io::Error>>(
    engine: &dyn Engine,
    prefix: u8,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut result = Ok(());
    engine.scan(&[prefix], &mut |key, value| {
        result = visit(key, value);
        result.is_ok()
    })?;
    result
}
