//! The directory in which a save prepares its file: `FILE.unfinished`, or `FILE.N.unfinished` while other saves of
//! the same file run.
//!
//! A save keeps its directory locked. So an unlocked one is left from a save that was killed, and can be removed.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use holdfast_base::vfs::{OsVfs, Vfs};

/// The names of the entries in a [`ScratchDir`].
const STATE_COPY: &str = "state";
const DRAFT: &str = "file";

pub const SUFFIX: &str = ".unfinished";
/// The maximum number of saves of one file at a time.
const MAX_SAVES: usize = 1_000;

/// A directory for unfinished output, removed on drop. Only its owner can read it, because it has password hashes.
pub struct ScratchDir {
    path: PathBuf,
    _lock: File,
}

impl ScratchDir {
    /// Creates and locks a directory beside `file`. Replaces one that a killed save has left.
    pub fn beside(file: &Path) -> io::Result<ScratchDir> {
        for number in 0..MAX_SAVES {
            let mut path = file.as_os_str().to_owned();
            path.push(if number == 0 { SUFFIX.to_owned() } else { format!(".{number}{SUFFIX}") });
            let path = PathBuf::from(path);
            // If it cannot be removed, for example because it belongs to another user, the next name is used.
            _ = remove_abandoned(&path);
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                created => created?,
            }
            // Until it is locked, another save may remove it.
            match lock(&path)? {
                Lock::Taken(_lock) | Lock::Unsupported(_lock) => {
                    return Ok(ScratchDir { path, _lock });
                }
                Lock::Foreign => {}
            }
        }
        Err(io::Error::other(format!("{MAX_SAVES} other saves are writing this file")))
    }

    /// A directory in the system's directory for temporary files. The error names that.
    ///
    /// If that is a tmpfs, a snapshot in it would take its size in memory. Unless `TMPDIR` is set, `/var/tmp` is then
    /// tried first. If `TMPDIR` is not writable, `/tmp` is used: Docker takes that right from a tmpfs when it restarts a
    /// container whose image lacks the mount point.
    pub fn temporary() -> io::Result<ScratchDir> {
        let on_disk = std::env::var_os("TMPDIR").is_none().then_some(Path::new("/var/tmp"));
        ScratchDir::temporary_in(&std::env::temp_dir(), on_disk).or_else(|error| {
            match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    ScratchDir::temporary_in(Path::new("/tmp"), None).or(Err(error))
                }
                _ => Err(error),
            }
        })
    }

    fn temporary_in(dir: &Path, on_disk: Option<&Path>) -> io::Result<ScratchDir> {
        let create_in = |dir: &Path| ScratchDir::beside(&dir.join("holdfast-snapshot"));
        if is_in_memory(dir)
            && let Some(Ok(scratch)) = on_disk.map(create_in)
        {
            return Ok(scratch);
        }
        create_in(dir).map_err(|error| {
            let reason = format!("no temporary file in {}: {error}; set TMPDIR", dir.display());
            io::Error::new(error.kind(), reason)
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path for the unfinished file.
    pub fn draft(&self) -> PathBuf {
        self.path.join(DRAFT)
    }

    /// The path for the copy of a member's state.
    pub fn state_copy(&self) -> PathBuf {
        self.path.join(STATE_COPY)
    }

    /// Renames the draft to `file`, durably.
    pub fn finish(&self, file: &Path) -> io::Result<()> {
        fs::rename(self.draft(), file)?;
        OsVfs.sync_dir(self.path.parent().unwrap_or(Path::new("")))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If this fails, the next save removes the directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn is_in_memory(dir: &Path) -> bool {
    /// Linux's number for this type of file system.
    const TMPFS_MAGIC: i128 = 0x0102_1994;
    rustix::fs::statfs(dir).is_ok_and(|it| i128::from(it.f_type) == TMPFS_MAGIC)
}

/// Removes `path` if it is left from a save that was killed.
///
/// # Errors
///
/// If a disk operation fails.
pub fn remove_abandoned(path: &Path) -> io::Result<()> {
    let remove = || {
        // Earlier releases prepare a file instead of a directory.
        if fs::symlink_metadata(path)?.is_file() {
            return fs::remove_file(path);
        }
        let is_ours = |name: &String| name == STATE_COPY || name == DRAFT;
        if !OsVfs.list(path)?.iter().all(is_ours) {
            return Ok(());
        }
        match lock(path)? {
            Lock::Taken(_lock) => fs::remove_dir_all(path),
            Lock::Unsupported(_) | Lock::Foreign => Ok(()),
        }
    };
    // Its own save may remove it at the same time.
    remove()
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

enum Lock {
    Taken(File),
    /// Some network file systems cannot lock a directory. Then none is ever removed as abandoned.
    Unsupported(File),
    /// Another save has locked, removed or replaced the directory.
    Foreign,
}

fn lock(path: &Path) -> io::Result<Lock> {
    let dir = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Lock::Foreign),
        opened => opened?,
    };
    let inode = dir.metadata()?.ino();
    Ok(match dir.try_lock() {
        Ok(()) if fs::symlink_metadata(path).is_ok_and(|now| now.ino() == inode) => {
            Lock::Taken(dir)
        }
        Ok(()) | Err(TryLockError::WouldBlock) => Lock::Foreign,
        Err(TryLockError::Error(_)) => Lock::Unsupported(dir),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directory_of_a_killed_save_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (file, left) = (folder.path().join("saved"), folder.path().join("saved.unfinished"));
        fs::create_dir_all(left.join(STATE_COPY)).unwrap();
        let running = ScratchDir::beside(&file).unwrap();
        assert!(running.path == left && !left.join(STATE_COPY).exists());
        fs::write(running.draft(), "first").unwrap();
        assert_ne!(ScratchDir::beside(&file).unwrap().path, left);
        assert_eq!(fs::read(running.draft()).unwrap(), b"first");
        drop(running);
        fs::create_dir_all(left.join("foreign")).unwrap();
        assert!(ScratchDir::beside(&file).unwrap().path != left && left.join("foreign").exists());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_temporary_file_is_in_a_tmpfs_only_if_no_other_directory_takes_it() {
        let (tmpfs, other) =
            (tempfile::tempdir_in("/dev/shm").unwrap(), tempfile::tempdir().unwrap());
        let (tmpfs, other) = (tmpfs.path(), other.path());
        let chosen = |on_disk: Option<&Path>| ScratchDir::temporary_in(tmpfs, on_disk).unwrap();
        assert!(chosen(Some(other)).path.starts_with(other));
        assert!(chosen(Some(&other.join("missing"))).path.starts_with(tmpfs));
        assert!(chosen(None).path.starts_with(tmpfs));
    }
}
