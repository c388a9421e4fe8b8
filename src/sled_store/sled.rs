//! The engine on disk: one sled tree.
//!
//! Holdfast uses an alpha of sled because the last stable release, 0.34.7, could not read its own files after
//! 4 of 8 simulated power cuts. The alpha recovered from all 8.
//!
//! Restrictions of the current sled alpha, found in its source:
//!
//! - It corrupts a leaf of one particular size. So all leaves are kept smaller than that, see [`pieces`].
//! - A leaf that `apply_batch` empties is never removed, whereas `remove` merges it into its neighbour. So a batch is written
//!   pair by pair. It is atomic nevertheless, because sled writes only at a flush, all or nothing, and **only this engine may
//!   flush**: between two batches, and never after one has failed.
//! - Without its own flusher, sled flushes whenever a handle of a tree is dropped. So its flusher is enabled, with an
//!   interval that never elapses.
//! - The cache never evicts a leaf that was written, whatever its capacity. So the database is reopened after a certain
//!   amount of writes.
//! - After a failed flush the next flush and every drop of a handle block forever. So after an error or a panic
//!   no function is called, and the handle is leaked.
//! - A dropped handle may keep the directory locked for a moment: sled's compactor thread holds the lock, and
//!   so does a child process between fork and exec, such as the `sync` of another opening. So opening retries.
//! - sled treats damage in its metadata log as the end of that log, and continues with an older mapping to
//!   pages that were overwritten since. So the log is checked first, see [`flushed`].
//! - It does the same after a failed read, also in its background work, and then deletes the log. The seal above this
//!   engine detects the loss, see [`super::sealed`].
//! - If its leaves do not fit together, a read loops forever. So a load reads the files without sled, see [`Reader`],
//!   and later reads are watched, see [`super::watchdog`].
//! - Closing it flushes once more, and aborts the process if that fails. So nothing is left for that flush, see [`settle`].
//! - After a crash during an opening, the next one can delete the only snapshot of the metadata. So the interrupted
//!   work is completed first, see [`repair`].

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io;
use std::mem;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use super::defect::{catch_panic, is_damage, is_defect, is_malfunction, with_text};
use super::sled_files::Reader;
use super::watchdog::brief;
use super::{Batch, Change, Engine, flushed, pieces, repair};
use holdfast_base::memory::policy::{Capacity, Decision, Sample, decide};
use holdfast_base::metrics::{anonymous_memory_bytes, memory_limit_bytes, return_unused_memory};
use holdfast_base::vfs::{OsVfs, REPLACE_MEMBER, UncachedVfs, raise_file_limit, remedy};

type Db = ::sled::Db<{ pieces::LEAF_FANOUT }>;

/// A century: a flush by sled's own flusher could store half of a batch.
const FLUSHER_INTERVAL_MS: usize = 100 * 365 * 24 * 60 * 60 * 1000;

/// How many times, and at what interval, opening is tried while the directory is locked.
const LOCK_ATTEMPTS: u32 = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Each flush that moves leaves frees fewer slots than the one before, so [`settle`] needs only a few.
const MAX_SETTLING_FLUSHES: u32 = 64;

const ZSTD_LEVEL: i32 = 1;

/// The database is reopened when this multiple of the cache size was written.
const REOPEN_CACHE_MULTIPLE: u64 = 4;

/// What the policy allows the engine now. That depends only on the memory of the process, so it needs no running member.
fn memory_decision() -> Decision {
    let process_bytes = anonymous_memory_bytes().unwrap_or(0);
    let sample = Sample { process_bytes, ..Sample::default() };
    decide(&sample, Capacity::new(memory_limit_bytes(), None, None))
}

/// An [`Engine`] in a directory, which it locks.
pub struct Sled {
    /// `None` only if reopening has failed.
    db: RefCell<Option<Db>>,
    path: PathBuf,
    cache_bytes: usize,
    /// Answers reads during a load. It exists only while sled has not been called since it was opened, because a thread of
    /// sled may replace files after any flush.
    reader: Cell<Option<Reader<'static>>>,
    /// Bytes written since the database was opened: approximately the size of the cache.
    written_since_open: Cell<u64>,
    /// Set before each call into sled and cleared on success, so it stays set after an error or a panic. The
    /// handle is then neither used nor dropped.
    poisoned: Cell<bool>,
    size_bytes: Cell<u64>,
}

impl Sled {
    /// The default of `cache_bytes` in [`Sled::open`].
    pub const DEFAULT_CACHE_BYTES: usize = 8 << 20;

    /// Opens or creates the database in the directory `path`. After a crash it contains all batches up to some
    /// point at or after the last successful flush, and no later ones.
    ///
    /// # Errors
    ///
    /// Errors of the file system; `InvalidData` if the files are damaged; `WouldBlock` if another handle keeps
    /// the directory locked for a second.
    pub fn open(path: &Path, cache_bytes: usize) -> io::Result<Sled> {
        let db = open_db(path, cache_bytes, Files::MaybeUnsynced)?;
        let sled = Sled {
            db: RefCell::new(Some(db)),
            path: path.to_owned(),
            cache_bytes,
            reader: Cell::new(None),
            written_since_open: Cell::new(0),
            poisoned: Cell::new(false),
            size_bytes: Cell::new(0),
        };
        sled.size_bytes();
        // sled has now rewritten its metadata, so the reader finds the same leaves as sled.
        sled.read(Reader::open(&OsVfs, path), |_| Ok(()))?;
        Ok(sled)
    }

    /// Runs `work` unless an earlier call has failed.
    fn guarded<T>(&self, work: impl FnOnce(&Db) -> io::Result<T>) -> io::Result<T> {
        self.reader.take();
        let usable = !self.poisoned.replace(true);
        let db = self.db.borrow();
        let Some(db) = db.as_ref().filter(|_| usable) else {
            return Err(io::Error::other("the database failed earlier and has to be reopened"));
        };
        // A defect gets no advice for the operator, because a running member cures it.
        let result = catch_panic(|| work(db)).map_err(|error| match is_defect(&error) {
            true => error,
            false => add_context(&self.path, error),
        })?;
        self.poisoned.set(false);
        Ok(result)
    }

    /// Makes everything durable, and records the durable position.
    fn flush_and_record(&self) -> io::Result<()> {
        self.guarded(|db| {
            db.flush()?;
            flushed::record(&OsVfs, &self.path)
        })
    }

    /// Runs `work` with `reader`, and keeps that for the next read.
    fn read<T>(
        &self,
        reader: io::Result<Reader<'static>>,
        work: impl FnOnce(&mut Reader<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        // Even a flush without changes may move leaves, and so must not touch a damaged database.
        let fail = |error| {
            self.poisoned.set(true);
            add_context_unless_damaged(&self.path, error)
        };
        let mut reader = reader.map_err(fail)?;
        let result = work(&mut reader).map_err(fail)?;
        self.reader.set(Some(reader));
        Ok(result)
    }

    /// Everything must be flushed. After an error the handle stays open.
    fn close(&self) -> io::Result<()> {
        self.guarded(settle)?;
        drop(self.db.take());
        Ok(())
    }

    /// Frees the memory of the cache. Everything must be flushed.
    fn reopen(&self) -> io::Result<()> {
        self.close()?;
        self.db.replace(Some(open_db(&self.path, self.cache_bytes, Files::Flushed)?));
        self.written_since_open.set(0);
        Ok(())
    }
}

/// Flushes until the next flush would neither read nor write.
///
/// Even without changes, a flush moves leaves from the end of a sparse file. It chooses them by the free slots, and a slot becomes
/// free only some flushes after its leaf has left. So only a flush that has neither moved nor freed anything proves that the
/// next one moves nothing.
fn settle(db: &Db) -> io::Result<()> {
    let freed_slots = || db.stats().cache.heap.allocator.heap_slots_freed;
    for _ in 0..MAX_SETTLING_FLUSHES {
        let freed_before = freed_slots();
        let moved = db.flush()?.objects_flushed;
        // A flush skips the leaves that it cannot read.
        db.check_error()?;
        if moved == 0 && freed_slots() == freed_before {
            break;
        }
    }
    Ok(())
}

/// Adds to an error which database failed, and what to do about it.
fn add_context(path: &Path, error: io::Error) -> io::Error {
    let (path, kind) = (path.display(), error.kind());
    let text = if is_damage(&error) {
        format!("the database in {path} is damaged: {error}; {REPLACE_MEMBER}")
    } else if is_malfunction(&error) {
        format!(
            "the database in {path}: {error}; start this member again, and if this repeats, {REPLACE_MEMBER}"
        )
    } else {
        format!("the database in {path}: {error}; {}", remedy(kind))
    };
    with_text(&error, text)
}

/// For our own checks of sled's files, which name the damaged file themselves.
pub(super) fn add_context_unless_damaged(path: &Path, error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::InvalidData { error } else { add_context(path, error) }
}

/// Makes the files and folders below `dir` durable.
fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            sync_tree(&entry.path())?;
        } else if metadata.len() > 0 {
            File::open(entry.path())?.sync_data()?;
        }
    }
    File::open(dir)?.sync_all()
}

/// How the previous handle has left a database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    MaybeUnsynced,
    /// By this process.
    Flushed,
}

fn open_db(path: &Path, cache_bytes: usize, files: Files) -> io::Result<Db> {
    // Each open sled takes about 80 files. If this fails, so does the opening that lacks one, with the reason.
    _ = raise_file_limit();
    let config = ::sled::Config::new()
        .path(path)
        .cache_capacity_bytes(cache_bytes)
        .zstd_compression_level(ZSTD_LEVEL)
        .flush_every_ms(Some(FLUSHER_INTERVAL_MS));
    let open = || {
        let prepared = repair::ensure_closed(path).and_then(|()| {
            // Data that a killed process wrote without a sync is read from the page cache, and recovery builds on it. So it
            // must be on the disk first. sled runs the program `sync` for that, which waits for the files of all programs.
            // `holdfast` therefore hides that program from sled (`main.rs`).
            if files == Files::MaybeUnsynced && path.is_dir() {
                sync_tree(path)?;
            }
            repair::check_and_repair(path)
        });
        prepared.map_err(|error| add_context_unless_damaged(path, error))?;
        catch_panic(|| config.open()).map_err(|error| add_context(path, error))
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

impl Engine for Sled {
    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        *self.written_since_open.get_mut() += batch.len_bytes() as u64;
        self.guarded(|db| {
            for change in batch.drain() {
                let value = match &change {
                    Change::Put { value, .. } => Some(&value[..]),
                    Change::Remove { .. } => None,
                };
                pieces::write(change.key(), value, |key, piece| match piece {
                    Some(piece) => brief(|| db.insert(key, piece)),
                    None => brief(|| db.remove(key)),
                })?;
            }
            Ok(())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flush_and_record()?;
        if self.written_since_open.get() > REOPEN_CACHE_MULTIPLE * self.cache_bytes as u64 {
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

    /// The load has checked the chain of leaves, so sled may now follow it.
    fn verify(&self) -> io::Result<()> {
        self.reader.take();
        Ok(())
    }

    fn scan_disk(
        &self,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]),
        proceeds: &mut dyn FnMut() -> bool,
    ) -> io::Result<Option<Vec<u8>>> {
        repair::check_cookie(&UncachedVfs, &self.path)?;
        let mut reader = Reader::open_beside_sled(&UncachedVfs, &self.path)?;
        let (mut continues, mut next) = (true, None);
        let mut visit = |key: &[u8], value: &[u8]| {
            if continues {
                visit(key, value);
                continues = proceeds();
            } else {
                next = Some(pieces::position(key));
            }
            next.is_none()
        };
        pieces::scan(&[], &mut visit, |prefix, visit| reader.scan_from(from, prefix, visit))?;
        Ok(next)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.reader.take() {
            Some(reader) => {
                self.read(Ok(reader), |reader| pieces::read(key, |key| reader.get(key)))
            }
            None => self.guarded(|db| pieces::read(key, |key| brief(|| db.get(key)))),
        }
    }

    /// The first scan after a write flushes and reopens the database.
    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        let reader = self.reader.take().map(Ok).unwrap_or_else(|| {
            self.flush_and_record()?;
            self.reopen()?;
            Reader::open(&OsVfs, &self.path)
        });
        self.read(reader, |reader| {
            pieces::scan(prefix, visit, |prefix, visit| reader.scan(prefix, visit))
        })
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

impl Drop for Sled {
    fn drop(&mut self) {
        if self.flush_and_record().and_then(|()| self.close()).is_err() {
            mem::forget(self.db.take());
        }
    }
}

#[cfg(test)]
mod sweep_tests;
#[cfg(test)]
pub(super) mod tests;
