//! The directory of the log, which `--wal-dir` can put on another volume.
//!
//! The log does not name its member, so a wrong mount would go unnoticed. A separate directory therefore has an id,
//! which the data directory has too, and its own lock. A directory without an id is accepted: it lies inside the data
//! directory, or was last used by a release before 0.3.0.

use std::io;
use std::path::Path;

use super::data_dir::{DataDirError, LOG};
use holdfast_base::vfs::{Lock, Vfs};

pub const ID_IN_DATA_DIR: &str = "log.id";
pub const ID_IN_LOG_DIR: &str = "owner.id";
pub const LOG_LOCK_FILE: &str = "log.lock";

/// Checks that the log of `data_dir` belongs to it. Returns the lock of a separate directory.
///
/// # Errors
///
/// If the log belongs to another data directory, or another process uses it.
pub(super) fn claim(vfs: &dyn Vfs, data_dir: &Path) -> Result<Option<Box<dyn Lock>>, DataDirError> {
    let log = data_dir.join(LOG);
    let failed = |source| DataDirError::Io { path: log.clone(), source };
    let Some(owner) = read_id(vfs, &log.join(ID_IN_LOG_DIR)).map_err(failed)? else {
        return Ok(None);
    };
    if read_id(vfs, &data_dir.join(ID_IN_DATA_DIR)).map_err(failed)? != Some(owner) {
        return Err(DataDirError::OtherLog(log));
    }
    let lock = vfs.lock(&log.join(LOG_LOCK_FILE)).map_err(failed)?;
    lock.map(Some).ok_or(DataDirError::InUse(log))
}

pub fn read_id(vfs: &dyn Vfs, file: &Path) -> io::Result<Option<Vec<u8>>> {
    vfs.exists(file)?.then(|| vfs.read(file)).transpose()
}

pub fn has_segments(vfs: &dyn Vfs, log: &Path) -> io::Result<bool> {
    Ok(!segments(vfs, log)?.is_empty())
}

/// The names of the log's own files. The directory need not exist.
pub(super) fn segments(vfs: &dyn Vfs, log: &Path) -> io::Result<Vec<String>> {
    let names = if vfs.exists(log)? { vfs.list(log)? } else { Vec::new() };
    Ok(names.into_iter().filter(|name| name.ends_with(".log")).collect())
}
