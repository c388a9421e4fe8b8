//! An abstraction of the file system, so that tests can simulate power cuts and disk faults.
//!
//! All data that must survive a power cut goes through a [`Vfs`]: the raft log, the file that identifies the
//! owner of the data directory, and the directories into which snapshots are installed. The only exception is
//! the data that sled writes in its own directory. [`OsVfs`] is the real file system. [`MemVfs`] is a simulated
//! one that distinguishes written from synced data. A test can cut its power between any two operations and
//! examine what is left.
//!
//! The guarantees are those of POSIX and no more:
//!
//! - Bytes are durable after [`VfsFile::sync`] of their file. Before it they may or may not be.
//! - A created, renamed or removed name is durable after [`Vfs::sync_dir`] of its directory. Syncing the file
//!   does not make its name durable.
//! - After a failed sync, nothing is known about the bytes written since the last successful one, and a later
//!   successful sync proves nothing. The caller must stop.
//!
//! All calls block, so they must not run on a thread of an async runtime, except in a simulation.

mod limits;
mod mem;
pub mod private;
mod read_only;
mod uncached;
mod work;

use std::fmt::Debug;
use std::fs::TryLockError;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fs4::FileExt as _;

use crate::mutant;

pub use RealVfs::{OsVfs, UnsyncedVfs};
pub use limits::raise_file_limit;
pub use mem::{MemVfs, Operation, Survival};
pub use read_only::ReadingVfs::{self, ReadOnlyVfs, UncachedVfs};
pub use uncached::is_unreadable;
pub use work::DiskActivity;

/// Advice for damaged or missing files, the same for all of them.
pub const REPLACE_MEMBER: &str = "keep the directory for examination, and replace the member: run `holdfast member \
    replace NAME`, and follow its instructions; do not delete or edit individual files, or put back an earlier copy \
    or a backup: acknowledged writes would be lost";

/// The text of an error up to [`REPLACE_MEMBER`], for damage that needs no replacement.
pub fn without_advice(error: &str) -> &str {
    error.split(REPLACE_MEMBER).next().unwrap_or_default().trim_end_matches("; ")
}

/// Advice for a member whose data is missing. Only its most recent data is safe: with older data it could
/// contradict its earlier votes and acknowledgements.
pub const RESTORE_DIRECTORY: &str = "bring back the same directory that this member last wrote to, never an earlier copy or a backup";

/// Advice for a disk error of this kind, if no acknowledged data was lost.
pub fn remedy(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free up disk space, inodes (`df -i`) or quota, and start this member again"
        }
        _ => "repair the disk and start this member again, or replace the member",
    }
}

/// A file system, or the part of one that a member uses.
pub trait Vfs: Debug + Send + Sync {
    /// Creates `dir` and its missing parents. They are durable after syncing the parent of each.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Creates an empty file for reading and writing. `AlreadyExists` if `path` exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>>;

    /// Renames the file or directory `from` to `to`, and replaces a file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes the name of a file. Open handles can still read it.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes `dir` and everything below it.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Lists the names of the files and directories directly in `dir`, in order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Makes the current names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Creates `path` if it does not exist, and locks it until the result is dropped or this process ends.
    /// `None` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;

    /// The free space in the file system of `dir` for this process. Zero if it lacks inodes.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// How long the next log batch takes on a simulated disk, which needs no I/O threads. `None` for a real
    /// disk, whose calls block and therefore run on separate threads.
    fn simulated_time(&self) -> Option<Duration> {
        None
    }

    /// How many bytes of the log a simulated disk writes per second. `None` for no limit.
    fn simulated_rate(&self) -> Option<u64> {
        None
    }

    /// The same files for reading only, from the disk itself. `None` if no cache lies in between.
    fn uncached(&self) -> Option<&dyn Vfs> {
        None
    }

    /// Reads the whole file `path`.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(0, &mut bytes)?;
        Ok(bytes)
    }
}

/// A lock that is released on drop.
pub trait Lock: Debug + Send + Sync {}

/// Creates `dir` and its missing parents, and syncs each, from the top. So every existing directory has a
/// durable parent, except possibly the deepest one, because an earlier process may have been killed between
/// creating and syncing it.
pub fn create_dir_durably(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    let mut missing = Vec::new();
    let mut existing = None;
    for ancestor in dir.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        if vfs.exists(ancestor)? {
            existing = Some(ancestor);
            break;
        }
        missing.push(ancestor);
    }
    if let Some(parent) = existing.and_then(Path::parent) {
        match vfs.sync_dir(parent) {
            // This process cannot have created anything in a directory that it may not open.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    for new_dir in missing.into_iter().rev() {
        vfs.create_dir_all(new_dir)?;
        if let Some(parent) = new_dir.parent() {
            vfs.sync_dir(parent)?;
        }
    }
    Ok(())
}

/// Replaces the content of the file `path` atomically and durably: after a crash it has the old or the new
/// content. May leave behind `path` with the extension `new`, which the next call overwrites.
pub fn replace_file(vfs: &dyn Vfs, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    if vfs.exists(&temp_path)? {
        vfs.remove_file(&temp_path)?;
    }
    let file = vfs.create(&temp_path)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    vfs.rename(&temp_path, path)?;
    if mutant::is("renamed-file-unsynced") {
        return Ok(());
    }
    vfs.sync_dir(path.parent().unwrap_or(Path::new("")))
}

/// An open file, shared between threads. It has no position.
pub trait VfsFile: Debug + Send + Sync {
    /// Writes all of `bytes` at `offset`, and extends the file if necessary.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Fills `bytes` from `offset`. `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()>;

    /// The length in bytes.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file to `length` bytes, or extends it with zeros that may not have disk space.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Extends the file with zeros to at least `length` bytes and reserves the disk space, if the file system
    /// supports it. Later writes below `length` then cannot fail for lack of space.
    fn allocate(&self, length: u64) -> io::Result<()>;

    /// Makes the content and the length durable (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
}

/// The real file system. Only the owner has access to what it creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RealVfs {
    OsVfs,
    /// Never waits for the disk, for tests that need speed. A crash of the machine can lose written data.
    UnsyncedVfs,
}

impl Vfs for RealVfs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(private::DIR_MODE).create(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(private::FILE_MODE)
            .open(path)?;
        Ok(Arc::new(OsFile(file, *self)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(OsFile(file, *self)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().into_string().map_err(|name| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("{}: file name {name:?} is not UTF-8", dir.display()),
                )
            })?;
            names.push(name);
        }
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // The parent of a relative path of one component is the empty path.
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        if *self == UnsyncedVfs { Ok(()) } else { File::open(dir)?.sync_all() }
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(private::FILE_MODE)
            .open(path)?;
        held_lock(file.try_lock(), file)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        limits::free_bytes(dir)
    }

    fn uncached(&self) -> Option<&dyn Vfs> {
        Some(&UncachedVfs)
    }

    /// Needs no right to write.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        ReadOnlyVfs.read(path)
    }
}

/// A file lock that is released by closing the file.
impl Lock for File {}

/// Returns `None` if another process has the lock.
fn held_lock(tried: Result<(), TryLockError>, file: File) -> io::Result<Option<Box<dyn Lock>>> {
    match tried {
        Ok(()) => Ok(Some(Box::new(file))),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[derive(Debug)]
struct OsFile(File, RealVfs);

impl VfsFile for OsFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn read_exact_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        match self.0.allocate(length) {
            // Some file systems cannot reserve space. A full disk then causes an error at a later write.
            Err(e) if e.kind() == io::ErrorKind::Unsupported => {
                if self.len()? < length {
                    self.0.set_len(length)
                } else {
                    Ok(())
                }
            }
            result => result,
        }
    }

    fn sync(&self) -> io::Result<()> {
        if self.1 == UnsyncedVfs { Ok(()) } else { self.0.sync_data() }
    }
}

/// The size limit of a file with keys, certificates or revocation lists: a list of about 400,000 certificates.
const MAX_KEY_FILE_BYTES: u64 = 16 << 20;

/// Reads a file with keys, certificates or revocation lists from the real file system.
///
/// # Errors
///
/// Those of the system, and `FileTooLarge` above [`MAX_KEY_FILE_BYTES`], also for a device without an end.
pub fn read_key_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_KEY_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_KEY_FILE_BYTES {
        let mib = MAX_KEY_FILE_BYTES >> 20;
        let text = format!("it is larger than {mib} MiB; check that this is the right file");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the guarantees that hold without a power cut, for the real and the simulated file system.
    fn behaves_like_a_file_system(vfs: &dyn Vfs, root: &Path) {
        let dir = root.join("a/b");
        vfs.create_dir_all(&dir).unwrap();
        vfs.create_dir_all(&dir).unwrap();
        let path = dir.join("one");
        let file = vfs.create(&path).unwrap();
        assert_eq!(vfs.create(&path).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(file.is_empty().unwrap());

        file.allocate(10).unwrap();
        file.allocate(5).unwrap();
        assert_eq!(file.len().unwrap(), 10);
        file.write_at(8, b"xyz").unwrap();
        file.sync().unwrap();
        assert_eq!(vfs.read(&path).unwrap(), b"\0\0\0\0\0\0\0\0xyz");
        let mut two = [0; 2];
        vfs.open(&path).unwrap().read_exact_at(9, &mut two).unwrap();
        assert_eq!(&two, b"yz");
        let beyond = file.read_exact_at(10, &mut two).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
        file.set_len(9).unwrap();
        assert_eq!(vfs.read(&path).unwrap(), b"\0\0\0\0\0\0\0\0x");

        vfs.create(&dir.join("two")).unwrap().write_at(0, b"2").unwrap();
        assert_eq!(vfs.list(&dir).unwrap(), ["one", "two"]);
        vfs.rename(&dir.join("two"), &path).unwrap();
        assert_eq!(vfs.list(&dir).unwrap(), ["one"]);
        assert_eq!(vfs.read(&path).unwrap(), b"2");
        vfs.remove_file(&path).unwrap();
        assert!(!vfs.exists(&path).unwrap());
        assert_eq!(vfs.open(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(vfs.remove_file(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(file.len().unwrap(), 9, "an open handle outlives the name");

        vfs.create(&dir.join("three")).unwrap();
        vfs.rename(&dir, &root.join("c")).unwrap();
        assert_eq!(vfs.list(&root.join("c")).unwrap(), ["three"]);
        assert_eq!(vfs.list(root).unwrap(), ["a", "c"]);
        vfs.sync_dir(root).unwrap();
        vfs.remove_dir_all(&root.join("c")).unwrap();
        assert!(!vfs.exists(&root.join("c/three")).unwrap());

        let path = root.join("whole");
        replace_file(vfs, &path, b"first").unwrap();
        vfs.create(&path.with_extension("new")).unwrap().write_at(0, b"left by a crash").unwrap();
        replace_file(vfs, &path, b"next").unwrap();
        assert_eq!(vfs.read(&path).unwrap(), b"next");
        assert_eq!(vfs.list(root).unwrap(), ["a", "whole"]);

        let lock = vfs.lock(&root.join("LOCK")).unwrap();
        assert!(lock.is_some() && vfs.lock(&root.join("LOCK")).unwrap().is_none());
        drop(lock);
        assert!(vfs.lock(&root.join("LOCK")).unwrap().is_some());
        assert!(vfs.free_bytes(root).unwrap() > 0);
    }

    #[test]
    fn the_operating_system_behaves_like_a_file_system() {
        let dir = tempfile::tempdir().unwrap();
        behaves_like_a_file_system(&OsVfs, dir.path());
    }

    #[test]
    fn the_unsynced_vfs_behaves_like_a_file_system() {
        let dir = tempfile::tempdir().unwrap();
        behaves_like_a_file_system(&UnsyncedVfs, dir.path());
    }

    #[test]
    fn the_simulation_behaves_like_a_file_system() {
        let vfs = MemVfs::default();
        vfs.create_dir_all(Path::new("/data")).unwrap();
        behaves_like_a_file_system(&vfs, Path::new("/data"));
    }
}
