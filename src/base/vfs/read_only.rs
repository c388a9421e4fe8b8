//! The real file system for a reader, which must also work on a read-only disk and with the files of another user.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use self::ReadingVfs::{ReadOnlyVfs, UncachedVfs};
use super::uncached::UncachedFile;
use super::{Lock, OsFile, OsVfs, Vfs, VfsFile, held_lock};

/// Opens files only for reading, and refuses each change with `ReadOnlyFilesystem`. It may create the file of a lock.
#[derive(Debug, Clone, Copy)]
pub enum ReadingVfs {
    ReadOnlyVfs,
    /// Bypasses the page cache.
    UncachedVfs,
}

fn refused<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

fn forbids_writing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied)
}

impl Vfs for ReadingVfs {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn VfsFile>> {
        refused()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn VfsFile>> {
        Ok(match self {
            ReadOnlyVfs => Arc::new(OsFile(File::open(path)?, OsVfs)),
            UncachedVfs => Arc::new(UncachedFile::open(path)?),
        })
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        refused()
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn remove_dir_all(&self, _: &Path) -> io::Result<()> {
        refused()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsVfs.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsVfs.exists(path)
    }

    /// A reader has nothing to make durable, and a disk that became read-only after errors refuses a sync.
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    /// A member may run on the same files through a writable mount, so a reader needs the lock too.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        match OsVfs.lock(path) {
            Err(error) if forbids_writing(&error) => {}
            result => return result,
        }
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(Box::new(NoLock))),
            result => result?,
        };
        // NFS grants only a shared lock on a file that is not open for writing.
        held_lock(file.try_lock_shared(), file)
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(0)
    }
}

/// Stands for the lock of a missing file, which no process holds.
#[derive(Debug)]
struct NoLock;

impl Lock for NoLock {}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_reader_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "kept").unwrap();
        assert!(ReadOnlyVfs.open(&path).unwrap().write_at(0, b"lost").is_err());
        assert!(ReadOnlyVfs.remove_file(&path).is_err());
        assert_eq!(ReadOnlyVfs.read(&path).unwrap(), b"kept");
    }

    #[test]
    fn a_lock_that_the_reader_may_not_write_still_shows_its_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let held = OsVfs.lock(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o400)).unwrap();
        assert!(held.is_some() && ReadOnlyVfs.lock(&path).unwrap().is_none());
    }
}
