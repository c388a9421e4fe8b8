//! The engine for tests and simulations: a map, and a simulated disk that holds what was flushed.
//!
//! Unflushed changes are kept apart, so a test can lose them ([`Memory::crash`]) like a power cut. The disk
//! outlives the engine: [`Memory::open`] on the same [`Disk`] simulates a restart and invalidates the previous
//! engine. [`Memory::open_in`] stores the flushed data in a file of a simulated file system.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Batch, Change, Engine};
use holdfast_base::vfs::{Vfs, replace_file};

const ENCODING: bincode::config::Configuration = bincode::config::standard();

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
pub struct Memory {
    visible: Pairs,
    /// Applied since the last flush, in order.
    unflushed: Vec<Batch>,
    disk: Disk,
    /// The disk's epoch when this engine opened it. Each open increments the epoch, which fences older
    /// engines.
    epoch: u64,
    /// The file that each flush writes all pairs to.
    file: Option<(Arc<dyn Vfs>, PathBuf)>,
}

/// The part of a [`Memory`] that survives a crash. Clones share the same disk.
#[derive(Debug, Default, Clone)]
pub struct Disk(Arc<Mutex<DiskContent>>);

#[derive(Debug, Default)]
struct DiskContent {
    flushed: Pairs,
    epoch: u64,
}

impl Memory {
    /// An empty engine with its own disk.
    pub fn new() -> Memory {
        Memory::default()
    }

    /// An engine from which a state machine can load `pairs`, such as those of a backup. They are not on its disk.
    pub fn with_pairs(pairs: Pairs) -> Memory {
        Memory { visible: pairs, ..Memory::default() }
    }

    /// Starts with the content of `disk`. The previous engine on this disk fails at its next flush, because a
    /// process that was declared dead must write nothing.
    pub fn open(disk: &Disk) -> Memory {
        let mut content = disk.lock();
        content.epoch += 1;
        let (visible, epoch) = (content.flushed.clone(), content.epoch);
        drop(content);
        Memory { visible, unflushed: Vec::new(), disk: disk.clone(), epoch, file: None }
    }

    /// Starts with the data flushed into the directory `dir`, which must exist.
    ///
    /// # Errors
    ///
    /// `InvalidData` if the file is damaged.
    pub fn open_in(vfs: Arc<dyn Vfs>, dir: &Path) -> io::Result<Memory> {
        let path = dir.join("pairs");
        let invalid = |error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))
        };
        let flushed: Pairs = match vfs.read(&path) {
            Ok(bytes) => bincode::decode_from_slice(&bytes, ENCODING).map_err(invalid)?.0,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Pairs::default(),
            Err(error) => return Err(error),
        };
        let disk = Disk::default();
        disk.lock().flushed = flushed;
        Ok(Memory { file: Some((vfs, path)), ..Memory::open(&disk) })
    }

    pub fn disk(&self) -> Disk {
        self.disk.clone()
    }

    /// Loses all changes that were not flushed.
    pub fn crash(&mut self) {
        self.unflushed.clear();
        self.visible = self.disk.lock().flushed.clone();
    }
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, DiskContent> {
        self.0.lock().expect("nothing panics while it holds the disk")
    }
}

impl Engine for Memory {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        write(&mut self.visible, batch);
        self.unflushed.push(std::mem::take(batch));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        if disk.epoch != self.epoch {
            return Err(io::Error::other("the disk was opened by another engine"));
        }
        for batch in self.unflushed.drain(..) {
            write(&mut disk.flushed, &batch);
        }
        if let Some((vfs, path)) = &self.file {
            let bytes = bincode::encode_to_vec(&disk.flushed, ENCODING);
            replace_file(vfs.as_ref(), path, &bytes.map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.visible.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        let from_prefix = (Bound::Included(prefix), Bound::Unbounded);
        for (key, value) in self.visible.range::<[u8], _>(from_prefix) {
            if !key.starts_with(prefix) || !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}

fn write(pairs: &mut Pairs, batch: &Batch) {
    for change in &batch.changes {
        match change {
            Change::Put { key, value } => pairs.insert(key.clone(), value.clone()),
            Change::Remove { key } => pairs.remove(key),
        };
    }
    for key in &batch.garbage {
        pairs.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(engine: &mut Memory, key: &str) {
        let mut batch = Batch::default();
        batch.put(key, "value");
        engine.apply(batch).unwrap();
    }

    #[test]
    fn a_crash_loses_exactly_what_was_not_flushed() {
        let mut engine = Memory::new();
        put(&mut engine, "kept");
        engine.flush().unwrap();
        put(&mut engine, "lost");
        assert!(engine.get(b"lost").unwrap().is_some());
        engine.crash();
        assert!(engine.get(b"kept").unwrap().is_some());
        assert!(engine.get(b"lost").unwrap().is_none());
    }

    #[test]
    fn an_engine_whose_disk_was_opened_again_writes_no_more() {
        let mut old = Memory::new();
        put(&mut old, "flushed");
        old.flush().unwrap();
        let new = Memory::open(&old.disk());
        put(&mut old, "late");
        old.flush().unwrap_err();
        assert!(new.get(b"flushed").unwrap().is_some());
        assert!(Memory::open(&new.disk()).get(b"late").unwrap().is_none());
    }
}
