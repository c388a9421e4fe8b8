//! `--wal-dir`: the log in a directory of its own, for example on another disk.
//!
//! `log` in the data directory becomes a symbolic link to it. So the commands that read a data directory find the log,
//! and so does a member that is started without the flag.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::vfs::{OsVfs, Vfs, create_dir_durably};

/// The log of a data directory.
const LOG: &str = "log";

#[derive(Debug, thiserror::Error)]
pub enum WalDirError {
    #[error("--wal-dir={}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "the log of this member is in {}, not in --wal-dir={}: correct the flag, or move the files there \
         and remove the empty folder. If --wal-dir contains an older log, move that away first", found.display(), wanted.display()
    )]
    Elsewhere { found: PathBuf, wanted: PathBuf },
    #[error("--wal-dir={} is not empty: give a new member a folder of its own", .0.display())]
    NotEmpty(PathBuf),
}

/// Links the log of `data_dir` to `wal_dir`. `is_new`: no member has started in `data_dir` yet.
///
/// # Errors
///
/// If the log is in another place, or the folder of a new member is not empty.
pub fn link(data_dir: &Path, wal_dir: &Path, is_new: bool) -> Result<(), WalDirError> {
    let failed = |source| WalDirError::Io { path: wal_dir.to_owned(), source };
    let wanted = std::path::absolute(wal_dir).map_err(failed)?;
    let log = data_dir.join(LOG);
    match fs::read_link(&log) {
        Ok(found) if found == wanted => return Ok(()),
        Ok(found) => return Err(WalDirError::Elsewhere { found, wanted }),
        Err(_) if log.exists() => return Err(WalDirError::Elsewhere { found: log, wanted }),
        Err(_) => {}
    }
    create_dir_durably(&OsVfs, &wanted).map_err(failed)?;
    // The root of a file system contains this folder.
    let has_content = || Ok(OsVfs.list(&wanted)?.iter().any(|name| name != "lost+found"));
    if is_new && has_content().map_err(failed)? {
        return Err(WalDirError::NotEmpty(wanted));
    }
    create_dir_durably(&OsVfs, data_dir)
        .and_then(|()| symlink(&wanted, &log))
        .and_then(|()| OsVfs.sync_dir(data_dir))
        .map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wal_dir_cannot_change_and_must_start_empty() {
        let folder = tempfile::tempdir().unwrap();
        let [data, wal, other] = ["data", "wal", "other"].map(|name| folder.path().join(name));
        fs::create_dir(&other).unwrap();
        fs::write(other.join("0000.wal"), "of etcd").unwrap();
        assert!(matches!(link(&data, &other, true), Err(WalDirError::NotEmpty(_))));
        for _ in 0..2 {
            link(&data, &wal, true).unwrap();
            assert_eq!(fs::read_link(data.join(LOG)).unwrap(), wal);
        }
        assert!(matches!(link(&data, &other, false), Err(WalDirError::Elsewhere { .. })));
        fs::remove_file(data.join(LOG)).unwrap();
        fs::create_dir(data.join(LOG)).unwrap();
        let refused = link(&data, &wal, false).unwrap_err().to_string();
        assert!(refused.contains("data/log, not in --wal-dir="), "{refused}");
        // Its files were moved, as the message says.
        fs::remove_dir(data.join(LOG)).unwrap();
        fs::write(wal.join("1.log"), "a segment").unwrap();
        link(&data, &wal, false).unwrap();
    }
}
