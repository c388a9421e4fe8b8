//! The engine on disk: one sled tree.
//!
//! Holdfast uses an alpha of sled because the last stable release, 0.34.7, could not read its own files after
//! 4 of 8 simulated power cuts. The alpha recovered from all 8.
//!
//! Restrictions of the current sled alpha, found in its source:
//!
//! - Only batches on a single tree are atomic, so there is one tree.
//! - A leaf that `apply_batch` empties is never removed. `remove` merges it into its neighbour, but may
//!   deadlock with a concurrent batch. So garbage is removed with `remove`, on the thread that applies batches.
//! - The cache never evicts a leaf that was written, whatever its capacity, and may keep half of the leaves
//!   that a long scan read. So the database is reopened after a certain amount of writes and scans.
//! - After a failed flush the next flush and every drop of a handle block forever. So after an error or a panic
//!   no function is called, and the handle is leaked.
//! - A dropped handle may keep the directory locked for a moment: sled's compactor thread holds the lock, and
//!   so does a child process between fork and exec, such as the `sync` of another opening. So opening retries.
//! - sled treats damage in its metadata log as the end of that log, and continues with an older mapping to
//!   pages that were overwritten since. So the log is checked first, see [`flushed`].
//! - It does the same after a failed read, also in its background work, and then deletes the log. The seal above this
//!   engine detects the loss, see [`super::sealed`].
//! - If its leaves do not fit together, a read loops forever. So a load reads on other threads, see [`reader`].
//! - After a crash during an opening, the next one can delete the only snapshot of the metadata. So the interrupted
//!   work is completed first, see [`repair`].
//! - Without its own flusher, sled flushes whenever an iterator is dropped. So its flusher is enabled, with an
//!   interval that never elapses.

mod reader;

use std::cell::{Cell, RefCell};
use std::io;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::Duration;

use ::sled::Db;

use super::{Batch, Change, Engine, flushed, repair};
use crate::memory::policy::{Capacity, Decision, Sample, decide};
use crate::metrics::{anonymous_memory_bytes, memory_limit_bytes, return_unused_memory};
use crate::vfs::{OsVfs, REPLACE_MEMBER, remedy};

/// The engine of this release. A leaf is written and cached as a whole, so it must not hold many pairs when
/// these are blocks of records (`blocks.rs`). Changing the fanout changes the file format, see
/// [`super::Engines`].
pub type Sled = SledWithFanout<32>;

/// A scan reads ahead in chunks, each of which ends at one of these limits.
const CHUNK_PAIRS: usize = 32;
const CHUNK_BYTES: usize = 1 << 20;

/// A year: sled's own flusher must do nothing before shutdown.
const FLUSHER_INTERVAL_MS: usize = 365 * 24 * 60 * 60 * 1000;

/// How many times, and at what interval, opening is tried while the directory is locked.
const LOCK_ATTEMPTS: u32 = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

const ZSTD_LEVEL: i32 = 1;

/// The database is reopened when this multiple of the cache size was written or scanned.
const REOPEN_CACHE_MULTIPLE: u64 = 4;

/// A scan reopens the database at most this often, because opening takes longer the larger the database is.
const MAX_REOPENS_PER_SCAN: u64 = 16;

/// What the policy allows the engine now. That depends only on the memory of the process, so it needs no running member.
fn memory_decision() -> Decision {
    let process_bytes = anonymous_memory_bytes().unwrap_or(0);
    let sample = Sample { process_bytes, ..Sample::default() };
    decide(&sample, Capacity::new(memory_limit_bytes(), None, None))
}

/// An [`Engine`] in a directory, which it locks. A leaf holds `LEAF_FANOUT` pairs, a number that is fixed when
/// the database is created.
pub struct SledWithFanout<const LEAF_FANOUT: usize> {
    /// `None` only if reopening has failed.
    db: RefCell<Option<Db<LEAF_FANOUT>>>,
    path: PathBuf,
    cache_bytes: usize,
    /// Bytes written and scanned since the database was opened: approximately the size of the cache.
    cached_since_open: Cell<u64>,
    /// Whether all batches are flushed.
    is_flushed: Cell<bool>,
    /// A load has read all leaves by then.
    was_written: bool,
    /// Set before each call into sled and cleared on success, so it stays set after an error or a panic. The
    /// handle is then neither used nor dropped.
    poisoned: Cell<bool>,
    size_bytes: Cell<u64>,
}

impl<const LEAF_FANOUT: usize> SledWithFanout<LEAF_FANOUT> {
    /// The default of `cache_bytes` in [`Sled::open`].
    pub const DEFAULT_CACHE_BYTES: usize = 8 << 20;

    /// Opens or creates the database in the directory `path`. After a crash it contains all batches up to some
    /// point at or after the last successful flush, and no later ones.
    ///
    /// Opening syncs the file system of `path`.
    ///
    /// # Errors
    ///
    /// Errors of the file system; `InvalidData` if the files are damaged; `WouldBlock` if another handle keeps
    /// the directory locked for a second.
    pub fn open(path: &Path, cache_bytes: usize) -> io::Result<SledWithFanout<LEAF_FANOUT>> {
        let db = open_db(path, cache_bytes, Files::MaybeUnsynced)?;
        let sled = SledWithFanout {
            db: RefCell::new(Some(db)),
            path: path.to_owned(),
            cache_bytes,
            cached_since_open: Cell::new(0),
            is_flushed: Cell::new(true),
            was_written: false,
            poisoned: Cell::new(false),
            size_bytes: Cell::new(0),
        };
        sled.size_bytes();
        Ok(sled)
    }

    /// Runs `work` unless an earlier call has failed.
    fn guarded<T>(&self, work: impl FnOnce(&Db<LEAF_FANOUT>) -> io::Result<T>) -> io::Result<T> {
        let usable = !self.poisoned.replace(true);
        let db = self.db.borrow();
        let Some(db) = db.as_ref().filter(|_| usable) else {
            return Err(io::Error::other("the database failed earlier and has to be reopened"));
        };
        let result = catch_unwind(AssertUnwindSafe(|| work(db)));
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::InvalidData.into()));
        let result = result.map_err(|error| add_context(&self.path, error))?;
        self.poisoned.set(false);
        Ok(result)
    }

    /// Makes everything durable, and records the durable position.
    fn flush_and_record(&self) -> io::Result<()> {
        self.guarded(|db| {
            db.flush()?;
            flushed::record(&OsVfs, &self.path)
        })?;
        self.is_flushed.set(true);
        Ok(())
    }

    fn record_cached(&self, bytes: usize) {
        self.cached_since_open.set(self.cached_since_open.get() + bytes as u64);
    }

    /// Frees the memory of the cache. Everything must be flushed.
    fn reopen(&self) -> io::Result<()> {
        drop(self.db.take());
        self.db.replace(Some(open_db(&self.path, self.cache_bytes, Files::Flushed)?));
        self.cached_since_open.set(0);
        Ok(())
    }
}

/// Adds to an error which database failed, and what to do about it.
fn add_context(path: &Path, error: io::Error) -> io::Error {
    let path = path.display();
    let text = match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            format!("the database in {path} is damaged: {error}; {REPLACE_MEMBER}")
        }
        kind => format!("the database in {path}: {error}; {}", remedy(kind)),
    };
    io::Error::new(error.kind(), text)
}

/// How the previous handle has left a database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    MaybeUnsynced,
    /// By this process. A sync of the file system would only make the log wait for the data of other programs.
    Flushed,
}

fn open_db<const LEAF_FANOUT: usize>(
    path: &Path,
    cache_bytes: usize,
    files: Files,
) -> io::Result<Db<LEAF_FANOUT>> {
    let config = ::sled::Config::new()
        .path(path)
        .cache_capacity_bytes(cache_bytes)
        .zstd_compression_level(ZSTD_LEVEL)
        .flush_every_ms(Some(FLUSHER_INTERVAL_MS));
    let open = || {
        // Data that a killed process wrote without a sync is read from the page cache, and recovery builds on
        // it. So it must be on the disk first. sled runs the program `sync` for that, which writes all file
        // systems of the machine. Members hide the program from sled (`main.rs`) and sync only this file
        // system.
        if files == Files::MaybeUnsynced && path.is_dir() {
            #[cfg(target_os = "linux")]
            rustix::fs::syncfs(std::fs::File::open(path)?)?;
            // Other systems cannot sync a single file system.
            #[cfg(not(target_os = "linux"))]
            rustix::fs::sync();
        }
        repair::check_and_repair(path).map_err(|error| match error.kind() {
            // The check names the damaged file itself.
            io::ErrorKind::InvalidData => error,
            _ => add_context(path, error),
        })?;
        let opened = catch_unwind(AssertUnwindSafe(|| config.open()));
        let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::InvalidData.into()));
        opened.map_err(|error| add_context(path, error))
    };
    for _ in 1..LOCK_ATTEMPTS {
        match open() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
    open()
}

impl<const LEAF_FANOUT: usize> Engine for SledWithFanout<LEAF_FANOUT> {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        self.record_cached(batch.len_bytes());
        self.is_flushed.set(false);
        self.was_written = true;
        self.guarded(|db| {
            // `apply_batch` is the only function that does not check for an earlier error itself.
            db.check_error()?;
            let mut atomic = ::sled::Batch::default();
            for change in batch.changes.drain(..) {
                match change {
                    Change::Put { key, value } => atomic.insert(key, value),
                    Change::Remove { key } => atomic.remove(key),
                }
            }
            db.apply_batch(atomic)?;
            for key in batch.garbage.drain(..) {
                db.remove(key)?;
            }
            Ok(())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_and_record()?;
        if self.cached_since_open.get() > REOPEN_CACHE_MULTIPLE * self.cache_bytes as u64 {
            self.reopen()?;
        }
        Ok(())
    }

    fn lacks_memory_for(&self, bytes: usize) -> bool {
        bytes as u64 > memory_decision().batch_bytes
    }

    fn relieve_memory(&mut self) -> io::Result<()> {
        if memory_decision().empties_cache {
            self.flush_and_record()?;
            self.reopen()?;
            return_unused_memory();
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.guarded(|db| match self.was_written {
            true => Ok(db.get(key)?.map(|value| value.to_vec())),
            false => supervised_get(db, key),
        })
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        // A start scans all 256 kinds of keys, and most do not exist. Those need no list of files.
        let first = self.guarded(|db| first_key(db, prefix))?;
        if first.is_none_or(|key| !key.starts_with(prefix)) {
            return Ok(());
        }
        let mut from = prefix.to_vec();
        loop {
            // A scan of everything would leave half of it in the cache.
            let max_scan_bytes = (REOPEN_CACHE_MULTIPLE * self.cache_bytes as u64)
                .max(self.size_bytes() / MAX_REOPENS_PER_SCAN);
            let (mut scanned, mut stopped_at) = (0, None);
            let mut visit_counted = |key: &[u8], value: &[u8]| {
                let bytes = key.len() + value.len();
                self.record_cached(bytes);
                scanned += bytes as u64;
                let continues = visit(key, value);
                if continues && scanned > max_scan_bytes && self.is_flushed.get() {
                    stopped_at = Some(key.to_vec());
                }
                continues && stopped_at.is_none()
            };
            self.guarded(|db| supervised_scan(db, prefix, &from, &mut visit_counted))?;
            let Some(last) = stopped_at else { return Ok(()) };
            self.reopen()?;
            return_unused_memory();
            // The smallest key after `last`.
            from = last;
            from.push(0);
        }
    }

    /// The size of all files in the directory. If they cannot be listed because sled is replacing one, returns
    /// the previous result.
    fn size_bytes(&self) -> u64 {
        if let Some(Ok(bytes)) = self.db.borrow().as_ref().map(Db::size_on_disk) {
            self.size_bytes.set(bytes);
        }
        self.size_bytes.get()
    }
}

fn supervised_get<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    key: &[u8],
) -> io::Result<Option<Vec<u8>>> {
    let (db, key) = (db.clone(), key.to_vec());
    let read = move |_: SyncSender<()>| Ok(db.get(key)?.map(|value| value.to_vec()));
    reader::supervise(read, |()| true)
}

/// The smallest key from `from` on.
fn first_key<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    from: &[u8],
) -> io::Result<Option<Vec<u8>>> {
    let (db, from) = (db.clone(), from.to_vec());
    let read = move |_: SyncSender<()>| {
        Ok(db.range(from..).next().transpose()?.map(|(key, _)| key.to_vec()))
    };
    reader::supervise(read, |()| true)
}

/// Implements [`Engine::scan`] for the keys from `from` on.
fn supervised_scan<const LEAF_FANOUT: usize>(
    db: &Db<LEAF_FANOUT>,
    prefix: &[u8],
    from: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> io::Result<()> {
    let (db, prefix, from) = (db.clone(), prefix.to_vec(), from.to_vec());
    let read = move |chunks: SyncSender<Vec<_>>| {
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        for pair in db.range(from..) {
            let (key, value) = pair?;
            if !key.starts_with(&prefix) {
                break;
            }
            chunk_bytes += key.len() + value.len();
            chunk.push((key, value));
            if chunk.len() == CHUNK_PAIRS || chunk_bytes >= CHUNK_BYTES {
                chunk_bytes = 0;
                // This fails if the visitor has stopped early.
                if chunks.send(mem::take(&mut chunk)).is_err() {
                    return Ok(());
                }
            }
        }
        _ = chunks.send(chunk);
        Ok(())
    };
    reader::supervise(read, |chunk| chunk.iter().all(|(key, value)| visit(key, value)))
}

impl<const LEAF_FANOUT: usize> Drop for SledWithFanout<LEAF_FANOUT> {
    fn drop(&mut self) {
        // Flush here, because a failure of sled's own flusher at shutdown aborts the process.
        if self.flush_and_record().is_err() {
            mem::forget(self.db.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::super::Memory;
    use super::super::sled_files::{self, metadata};
    use super::reader::READ_AHEAD_CHUNKS;
    use super::*;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    const CACHE_BYTES: usize = 1 << 20;

    fn pairs(engine: &dyn Engine, prefix: &[u8]) -> Pairs {
        let mut found = Vec::new();
        let mut collect = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            true
        };
        engine.scan(prefix, &mut collect).unwrap();
        found
    }

    /// Reads all pairs from the files without sled.
    fn pairs_in_files(dir: &Path) -> io::Result<Pairs> {
        let mut found = Vec::new();
        sled_files::read(&OsVfs, dir, &mut |key, value| {
            found.push((key, value));
            Ok(())
        })?;
        Ok(found)
    }

    /// Changes a few thousand keys with three prefixes. Some keys are prefixes of others.
    fn random_batch(random: &mut StdRng) -> Batch {
        let key = |random: &mut StdRng| {
            let mut key = vec![b"abc"[random.random_range(0..3)]];
            let number = random.random_range(0..4000_u32).to_be_bytes();
            key.extend(&number[random.random_range(0..4)..]);
            key
        };
        let mut batch = Batch::default();
        for _ in 0..random.random_range(0..400) {
            match random.random_range(0..10) {
                0..6 => batch.put(key(random), vec![7; random.random_range(0..600)]),
                6..9 => batch.remove(key(random)),
                _ => batch.garbage.push(key(random)),
            }
        }
        batch
    }

    #[test]
    fn contents_match_the_memory_engine_also_after_reopening() {
        (1..=3).for_each(mirror);
    }

    #[test]
    fn a_scan_stops_when_its_visitor_returns_false() {
        let directory = tempfile::tempdir().unwrap();
        let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        // More pairs than are ever read ahead.
        let pairs = 2 * CHUNK_PAIRS * (READ_AHEAD_CHUNKS + 2);
        let mut batch = Batch::default();
        (0..pairs).for_each(|n| batch.put(n.to_be_bytes(), [7]));
        sled.apply(batch).unwrap();
        for enough in [1, 3, CHUNK_PAIRS, CHUNK_PAIRS + 1, pairs] {
            let mut seen = 0;
            let mut visit = |_: &[u8], _: &[u8]| {
                seen += 1;
                seen < enough
            };
            sled.scan(&[], &mut visit).unwrap();
            assert_eq!(seen, enough);
        }
    }

    #[test]
    fn a_long_scan_resumes_after_the_cache_is_emptied() {
        let directory = tempfile::tempdir().unwrap();
        let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        let mut memory = Memory::new();
        for first in (0..20_000_u32).step_by(1_000) {
            let mut batch = Batch::default();
            (first..first + 1_000).for_each(|n| batch.put(n.to_be_bytes(), vec![n as u8; 1_000]));
            memory.apply(batch.clone()).unwrap();
            sled.apply(batch).unwrap();
        }
        assert!(pairs(&sled, b"") == pairs(&memory, b""), "with changes that are not flushed");
        sled.flush().unwrap();
        for prefix in [&b""[..], b"\0\0"] {
            assert!(pairs(&sled, prefix) == pairs(&memory, prefix));
        }
        assert!(sled.cached_since_open.get() < 6 << 20, "it was reopened meanwhile");
    }

    fn mirror(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let directory = tempfile::tempdir().unwrap();
        let mut memory = Memory::new();
        let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        for round in 0..40 {
            let batch = random_batch(&mut random);
            memory.apply(batch.clone()).unwrap();
            sled.apply(batch).unwrap();
            match random.random_range(0..6) {
                0 => sled.flush().unwrap(),
                1 => {
                    drop(sled);
                    let found = pairs_in_files(directory.path()).unwrap();
                    assert!(found == pairs(&memory, b""), "seed {seed} round {round}");
                    sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
                }
                2 => sled.reopen().unwrap(),
                _ => {}
            }
            for prefix in [&b""[..], b"a", b"b\0\0", b"d"] {
                assert_eq!(
                    pairs(&memory, prefix),
                    pairs(&sled, prefix),
                    "seed {seed} round {round}"
                );
            }
        }
        for (key, value) in pairs(&memory, b"") {
            assert_eq!(sled.get(&key).unwrap(), Some(value));
        }
        assert_eq!(sled.get(b"absent").unwrap(), None);
        assert!(sled.size_bytes() > 0);
    }

    #[test]
    fn removing_garbage_frees_its_leaves() {
        let directory = tempfile::tempdir().unwrap();
        let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        let keys = || (0..40_000_u32).map(|number| number.to_be_bytes().to_vec());
        let mut batch = Batch::default();
        keys().for_each(|key| batch.put(key, *b"value"));
        sled.apply(batch).unwrap();
        sled.flush().unwrap();
        let garbage: Vec<_> = keys().skip(1).collect();
        sled.apply(Batch { garbage, ..Batch::default() }).unwrap();
        assert!(sled.db.borrow().as_ref().unwrap().stats().cache.tree_leaves_merged > 30);
        assert_eq!(pairs(&sled, b"").len(), 1);
    }

    #[test]
    fn a_directory_is_opened_once_at_a_time() {
        let directory = tempfile::tempdir().unwrap();
        let first = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        let second = Sled::open(directory.path(), CACHE_BYTES).err().unwrap();
        assert_eq!(second.kind(), io::ErrorKind::WouldBlock);
        drop(first);
        Sled::open(directory.path(), CACHE_BYTES).unwrap();
    }

    #[test]
    fn after_an_error_everything_is_refused_and_dropping_does_not_hang() {
        let directory = tempfile::tempdir().unwrap();
        let mut sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
        sled.guarded(|_| Err::<(), _>(io::Error::other("disk on fire"))).unwrap_err();
        sled.apply(Batch::default()).unwrap_err();
        sled.flush().unwrap_err();
        sled.get(b"key").unwrap_err();
        sled.scan(b"", &mut |_, _| true).unwrap_err();
    }

    #[test]
    fn a_cookie_emptied_by_a_power_cut_does_not_prevent_opening() {
        let directory = tempfile::tempdir().unwrap();
        let mut batch = Batch::default();
        batch.put("k", "kept");
        Sled::open(directory.path(), CACHE_BYTES).unwrap().apply(batch).unwrap();
        let cookie = directory.path().join("durability_cookie");
        let written = std::fs::read(&cookie).unwrap();
        for left in [vec![], vec![0_u8; written.len()]] {
            std::fs::write(&cookie, left).unwrap();
            let found = open_and_read(directory.path()).unwrap();
            assert_eq!(found, [(b"k".to_vec(), b"kept".to_vec())]);
            assert_eq!(std::fs::read(&cookie).unwrap(), written);
        }
    }

    /// Makes a database whose newest snapshot has the pair `k`, and whose only log is not recorded as flushed yet.
    fn just_opened(dir: &Path) -> metadata::Files {
        let mut batch = Batch::default();
        batch.put("k", "kept");
        Sled::open(dir, CACHE_BYTES).unwrap().apply(batch).unwrap();
        drop(open_db::<32>(dir, CACHE_BYTES, Files::Flushed).unwrap());
        metadata::Files::list(&OsVfs, dir).unwrap()
    }

    #[test]
    fn a_snapshot_without_a_later_log_opens_whole_and_earlier_snapshots_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let files = just_opened(directory.path());
        std::fs::remove_file(files.log(2)).unwrap();
        std::fs::copy(files.snapshot(1), files.snapshot(0)).unwrap();
        for _ in 0..2 {
            assert_eq!(
                open_and_read(directory.path()).unwrap(),
                [(b"k".to_vec(), b"kept".to_vec())]
            );
        }
        assert!(!files.snapshot(0).exists());
    }

    #[test]
    fn a_lost_snapshot_or_flushed_log_is_refused_and_not_replaced() {
        for loses_log in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let files = just_opened(directory.path());
            if loses_log {
                flushed::record(&OsVfs, directory.path()).unwrap();
            }
            std::fs::remove_file(if loses_log { files.log(2) } else { files.snapshot(1) }).unwrap();
            for _ in 0..2 {
                let refusal = open_and_read(directory.path()).unwrap_err().to_string();
                assert!(refusal.contains("it is missing"), "{refusal}");
            }
        }
    }

    /// Returns the files below `dir` that are not empty.
    fn files_below(dir: &Path) -> Vec<std::path::PathBuf> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                files.extend(files_below(&entry.path()));
            } else if entry.metadata().unwrap().len() > 0 {
                files.push(entry.path());
            }
        }
        files.sort();
        files
    }

    /// Opens and reads everything, like a member that starts.
    fn open_and_read(dir: &Path) -> io::Result<Pairs> {
        let sled = Sled::open(dir, CACHE_BYTES)?;
        let mut found = Vec::new();
        sled.scan(b"", &mut |key, value| {
            found.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Ok(found)
    }

    #[test]
    fn damage_to_any_file_never_yields_a_wrong_state() {
        let original = tempfile::tempdir().unwrap();
        let mut sled = Sled::open(original.path(), CACHE_BYTES).unwrap();
        for round in 0..30_u64 {
            let mut batch = Batch::default();
            // Overwrites keys repeatedly, so that sled reuses places on the disk.
            for slot in 0..400_u64 {
                batch.put((slot * 7919 % 6000).to_be_bytes(), (round * 1000 + slot).to_be_bytes());
            }
            for slot in 0..200_u64 {
                batch.put((10_000 + round * 200 + slot).to_be_bytes(), vec![round as u8; 100]);
            }
            sled.apply(batch).unwrap();
            sled.flush().unwrap();
            if round == 14 {
                drop(sled);
                sled = Sled::open(original.path(), CACHE_BYTES).unwrap();
            }
        }
        let expected = pairs(&sled, b"");
        drop(sled);
        let files = files_below(original.path());
        let mut random = StdRng::seed_from_u64(1);
        let mut refused = [0, 0];
        for file in &files {
            let name = file.strip_prefix(original.path()).unwrap();
            let bytes = std::fs::read(file).unwrap();
            for turn in 0..6 {
                let mut damaged = bytes.clone();
                let at = random.random_range(0..bytes.len());
                match turn {
                    0 => damaged.truncate(at),
                    1 => damaged.clear(),
                    _ => damaged[at] ^= 1 << random.random_range(0..8),
                }
                let copy = tempfile::tempdir().unwrap();
                for from in &files {
                    let to = copy.path().join(from.strip_prefix(original.path()).unwrap());
                    std::fs::create_dir_all(to.parent().unwrap()).unwrap();
                    std::fs::copy(from, to).unwrap();
                }
                std::fs::write(copy.path().join(name), &damaged).unwrap();
                // The reader without sled comes first, because it changes nothing.
                let readers = [pairs_in_files, open_and_read];
                for (reader, refused) in readers.into_iter().zip(&mut refused) {
                    match reader(copy.path()) {
                        Ok(found) => {
                            assert!(found == expected, "{name:?}, turn {turn}: wrong pairs");
                        }
                        Err(error) => {
                            *refused += 1;
                            println!("{name:?} at {at}, turn {turn}: {error}");
                            let path = copy.path().to_str().unwrap();
                            assert!(error.to_string().contains(path), "{name:?}: {error}");
                            assert!(
                                error.to_string().contains("member replace"),
                                "{name:?}: {error}"
                            );
                        }
                    }
                }
            }
        }
        assert!(refused.iter().all(|refused| *refused > 20), "{refused:?}");
    }

    const VICTIM_DIRECTORY: &str = "HOLDFAST_TEST_SLED_VICTIM";

    /// Not a test itself, but the process that the next test kills.
    #[test]
    fn victim_of_the_kill_test() {
        let Some(directory) = std::env::var_os(VICTIM_DIRECTORY) else { return };
        let mut sled = Sled::open(Path::new(&directory), CACHE_BYTES).unwrap();
        for round in 0_u64.. {
            let mut batch = Batch::default();
            (0..300_u64).for_each(|slot| {
                batch.put((slot * 7919 % 3000).to_be_bytes(), round.to_be_bytes());
            });
            sled.apply(batch).unwrap();
            if round % 3 == 0 {
                sled.flush().unwrap();
                println!("flushed {round}");
            }
        }
    }

    #[test]
    fn a_killed_process_leaves_whole_batches_and_all_that_it_flushed() {
        use std::io::{BufRead, BufReader};
        use std::process::{Command, Stdio};

        for lines in [1, 5, 30, 90] {
            let directory = tempfile::tempdir().unwrap();
            let mut victim = Command::new(std::env::current_exe().unwrap())
                .args(["victim_of_the_kill_test", "--nocapture", "--test-threads=1"])
                .env(VICTIM_DIRECTORY, directory.path())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let output = BufReader::new(victim.stdout.take().unwrap());
            let flushed: Vec<u64> = output
                .lines()
                .filter_map(|line| Some(line.unwrap().split_once("flushed ")?.1.parse().unwrap()))
                .take(lines)
                .collect();
            victim.kill().unwrap();
            victim.wait().unwrap();

            let found_in_files = pairs_in_files(directory.path()).unwrap();
            let sled = Sled::open(directory.path(), CACHE_BYTES).unwrap();
            let found = pairs(&sled, b"");
            assert_eq!(found, found_in_files);
            assert_eq!(found.len(), 300);
            assert!(found.iter().all(|pair| pair.1 == found[0].1), "half a batch");
            let round = u64::from_be_bytes(found[0].1.as_slice().try_into().unwrap());
            assert!(round >= *flushed.last().unwrap());
        }
    }
}
