//! `--wal-dir`: the log in a directory of its own, for example on another disk.
//!
//! `log` in the data directory becomes a symbolic link to it. So the commands that read a data directory find the log,
//! and so does a member that is started without the flag. Both directories get the same random id, which
//! [`DataDir`](holdfast_node::DataDir) compares, so that no member takes the log of another for its own.
//!
//! A log that is still in the data directory, as after a restore, is moved. It stays the member's log until the copy is
//! durable, and the next start repeats an interrupted move. No file of another log is deleted or overwritten.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use holdfast_base::clock::{Entropy, SystemEntropy};
use holdfast_base::vfs::{Lock, OsVfs, Vfs, create_dir_durably, private, replace_file};
use holdfast_node::log_dir::{ID_IN_DATA_DIR, ID_IN_LOG_DIR, LOG_LOCK_FILE, has_segments, read_id};

/// The log of a data directory, and its name once it has been copied.
const LOG: &str = "log";
const COPIED_LOG: &str = "log.copied";
const DATA_LOCK_FILE: &str = "LOCK";
/// The prefix of the folders with earlier logs.
const EARLIER: &str = "earlier-";

#[derive(Debug, thiserror::Error)]
pub enum WalDirError {
    #[error("--wal-dir={}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "the log of this member is in {}, not in --wal-dir={}: correct the flag, or move the files there \
         and remove the link `log` from the data directory", found.display(), wanted.display()
    )]
    Elsewhere { found: PathBuf, wanted: PathBuf },
    #[error("--wal-dir={} is not empty: choose a separate folder for this member", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} is in use by another process: stop that one, or choose separate folders for this member", .0.display())]
    InUse(PathBuf),
}

/// Where the data of a member come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataOrigin {
    /// No member has started in the data directory yet.
    None,
    /// A restore or `--force-new-cluster`. `--wal-dir` may have the log of the previous cluster.
    Restored,
    Other,
}

/// Links the log of `data_dir` to `wal_dir`, and moves it there if necessary.
///
/// # Errors
///
/// If the log is in a third place, `wal_dir` has files that may be in use, or another process uses either directory.
pub fn link(data_dir: &Path, wal_dir: &Path, origin: DataOrigin) -> Result<(), WalDirError> {
    let failed = |source| WalDirError::Io { path: wal_dir.to_owned(), source };
    let wanted = std::path::absolute(wal_dir).map_err(failed)?;
    let log = data_dir.join(LOG);
    let is_linked = match fs::read_link(&log) {
        Ok(found) if found != wanted => return Err(WalDirError::Elsewhere { found, wanted }),
        found => found.is_ok(),
    };
    let dirs = Dirs { data: data_dir, wal: &wanted };
    dirs.create().map_err(failed)?;
    if !is_linked && log.canonicalize().ok() == Some(wanted.canonicalize().map_err(failed)?) {
        // The flag names the default place.
        return Ok(());
    }
    let _locks = (lock(data_dir, DATA_LOCK_FILE)?, lock(&wanted, LOG_LOCK_FILE)?);
    if !is_linked {
        let must_move = origin != DataOrigin::None && has_segments(&OsVfs, &log).map_err(failed)?;
        if must_move || origin == DataOrigin::None {
            let content = dirs.content().map_err(failed)?;
            // With equal ids, the content is left from an interrupted move.
            let may_set_aside =
                origin == DataOrigin::Restored || must_move && dirs.is_paired().map_err(failed)?;
            if !content.is_empty() && !may_set_aside {
                return Err(WalDirError::NotEmpty(wanted));
            }
            dirs.set_aside(&content).and_then(|()| dirs.pair()).map_err(failed)?;
        }
        dirs.replace_by_link(must_move).map_err(failed)?;
    }
    dirs.finish().map_err(failed)
}

/// Moves the log of `data_dir` out of the way of a new one, if it is in a directory of its own.
pub(super) fn set_aside(data_dir: &Path) -> io::Result<()> {
    let Ok(wal) = fs::read_link(data_dir.join(LOG)) else { return Ok(()) };
    let dirs = Dirs { data: data_dir, wal: &wal };
    if dirs.is_paired()? { dirs.set_aside(&dirs.content()?) } else { Ok(()) }
}

fn lock(dir: &Path, name: &str) -> Result<Box<dyn Lock>, WalDirError> {
    let path = dir.join(name);
    let lock = OsVfs.lock(&path).map_err(|source| WalDirError::Io { path, source })?;
    lock.ok_or_else(|| WalDirError::InUse(dir.to_owned()))
}

struct Dirs<'a> {
    data: &'a Path,
    wal: &'a Path,
}

impl Dirs<'_> {
    fn create(&self) -> io::Result<()> {
        create_dir_durably(&OsVfs, self.data)?;
        create_dir_durably(&OsVfs, self.wal)
    }

    /// The names in `--wal-dir` that may belong to a log.
    fn content(&self) -> io::Result<Vec<String>> {
        // The root of a file system contains `lost+found`. `owner.new` is a draft of the id.
        let ignored = ["lost+found", "owner.new", ID_IN_LOG_DIR, LOG_LOCK_FILE, DATA_LOCK_FILE];
        let mut names = OsVfs.list(self.wal)?;
        names.retain(|name| !ignored.contains(&name.as_str()) && !name.starts_with(EARLIER));
        Ok(names)
    }

    fn is_paired(&self) -> io::Result<bool> {
        let id = read_id(&OsVfs, &self.wal.join(ID_IN_LOG_DIR))?;
        Ok(id.is_some() && id == read_id(&OsVfs, &self.data.join(ID_IN_DATA_DIR))?)
    }

    fn pair(&self) -> io::Result<()> {
        let id = format!("{:016x}\n", SystemEntropy.random_u64());
        replace_file(&OsVfs, &self.data.join(ID_IN_DATA_DIR), id.as_bytes())?;
        replace_file(&OsVfs, &self.wal.join(ID_IN_LOG_DIR), id.as_bytes())
    }

    /// Moves the segments among `names` into a new folder of `--wal-dir`.
    fn set_aside(&self, names: &[String]) -> io::Result<()> {
        let segments: Vec<&String> = names.iter().filter(|name| name.ends_with(".log")).collect();
        if segments.is_empty() {
            return Ok(());
        }
        let mut folders = (1..).map(|number| self.wal.join(format!("{EARLIER}{number}")));
        let folder = folders.find(|folder| !folder.exists()).expect("the numbers are unlimited");
        create_dir_durably(&OsVfs, &folder)?;
        segments.iter().try_for_each(|name| fs::rename(self.wal.join(name), folder.join(name)))?;
        tracing::warn!(
            folder = %folder.display(),
            "--wal-dir had an earlier log, which was moved to this folder; remove it when it is no longer needed"
        );
        OsVfs.sync_dir(&folder).and_then(|()| OsVfs.sync_dir(self.wal))
    }

    fn replace_by_link(&self, must_move: bool) -> io::Result<()> {
        let log = self.data.join(LOG);
        if must_move {
            for name in OsVfs.list(&log)?.iter().filter(|name| name.ends_with(".log")) {
                private::copy(&log.join(name), &self.wal.join(name))?;
                File::open(self.wal.join(name))?.sync_all()?;
            }
            OsVfs.sync_dir(self.wal)?;
            fs::rename(&log, self.data.join(COPIED_LOG))?;
        } else if log.exists() {
            // Fails unless it is empty.
            fs::remove_dir(&log)?;
        }
        symlink(self.wal, &log)?;
        OsVfs.sync_dir(self.data)
    }

    /// Gives an id to a log of a release before 0.3.0, and removes the original of a moved log.
    fn finish(&self) -> io::Result<()> {
        if !has_segments(&OsVfs, self.wal)? {
            // The volume may be missing. Opening the data directory reports that.
            return Ok(());
        }
        if read_id(&OsVfs, &self.wal.join(ID_IN_LOG_DIR))?.is_none() {
            self.pair()?;
        }
        let copied = self.data.join(COPIED_LOG);
        if copied.exists() && self.is_paired()? { fs::remove_dir_all(copied) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use holdfast_base::types::{ClusterId, MemberId};
    use holdfast_node::DataDir;
    use holdfast_raft::replica::Identity;

    fn open(data: &Path) -> Result<DataDir, String> {
        let identity =
            Identity { cluster_id: ClusterId(1), member_id: MemberId(2), name: "m".to_owned() };
        DataDir::open(Arc::new(OsVfs), data, &identity).map_err(|error| error.to_string())
    }

    /// Makes a data directory whose log has the segment `1.log` with `text`.
    fn member(data: &Path, wal: Option<&Path>, text: &str) {
        match wal {
            Some(wal) => link(data, wal, DataOrigin::None).unwrap(),
            None => fs::create_dir_all(data.join(LOG)).unwrap(),
        }
        let mut opened = open(data).unwrap();
        fs::write(opened.log().join("1.log"), text).unwrap();
        opened.mark_log_created().unwrap();
    }

    fn segment(dir: &Path) -> String {
        fs::read_to_string(dir.join("1.log")).unwrap()
    }

    #[test]
    fn the_wal_dir_cannot_change_and_must_start_empty() {
        let folder = tempfile::tempdir().unwrap();
        let [data, wal, other] = ["data", "wal", "other"].map(|name| folder.path().join(name));
        fs::create_dir(&other).unwrap();
        fs::write(other.join("0000.wal"), "of etcd").unwrap();
        assert!(matches!(link(&data, &other, DataOrigin::None), Err(WalDirError::NotEmpty(_))));
        link(&data, &wal, DataOrigin::None).unwrap();
        member(&data, Some(&wal), "own");
        assert_eq!(fs::read_link(data.join(LOG)).unwrap(), wal);
        let refused = link(&data, &other, DataOrigin::Other);
        assert!(matches!(refused, Err(WalDirError::Elsewhere { .. })));
        // Its files are moved, as the message says.
        fs::remove_dir_all(&other).unwrap();
        fs::rename(&wal, &other).unwrap();
        fs::remove_file(data.join(LOG)).unwrap();
        link(&data, &other, DataOrigin::Other).unwrap();
        assert_eq!(segment(&open(&data).unwrap().log()), "own");
    }

    #[test]
    fn the_log_of_another_member_is_refused_even_if_both_have_the_same_flags() {
        let folder = tempfile::tempdir().unwrap();
        let [data, wal, other_data, other_wal] =
            ["a", "a.wal", "b", "b.wal"].map(|name| folder.path().join(name));
        member(&data, Some(&wal), "own");
        member(&other_data, Some(&other_wal), "other");
        // The first member was last started by a release without ids.
        fs::remove_file(data.join(ID_IN_DATA_DIR)).unwrap();
        fs::remove_file(wal.join(ID_IN_LOG_DIR)).unwrap();
        link(&data, &wal, DataOrigin::Other).unwrap();
        open(&data).unwrap();

        fs::remove_dir_all(&other_wal).unwrap();
        fs::rename(&wal, &other_wal).unwrap();
        link(&other_data, &other_wal, DataOrigin::Other).unwrap();
        let refused = open(&other_data).unwrap_err();
        assert!(refused.contains("belongs to another data directory"), "{refused}");
    }

    #[test]
    fn a_log_that_is_in_use_is_neither_shared_nor_set_aside() {
        let folder = tempfile::tempdir().unwrap();
        let [data, wal, restored, copy] =
            ["data", "wal", "restored", "copy"].map(|name| folder.path().join(name));
        member(&data, Some(&wal), "own");
        member(&restored, None, "restored");
        let _running = open(&data).unwrap();
        assert!(matches!(link(&restored, &wal, DataOrigin::Restored), Err(WalDirError::InUse(_))));
        fs::create_dir(&copy).unwrap();
        symlink(&wal, copy.join(LOG)).unwrap();
        for name in ["member.json", ID_IN_DATA_DIR] {
            fs::copy(data.join(name), copy.join(name)).unwrap();
        }
        assert!(open(&copy).unwrap_err().contains("in use"));
    }

    #[test]
    fn a_restored_log_replaces_the_earlier_one_which_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let [old, data, wal] = ["old", "data", "wal"].map(|name| folder.path().join(name));
        member(&old, Some(&wal), "old");
        member(&data, None, "restored");
        assert!(matches!(link(&data, &wal, DataOrigin::Other), Err(WalDirError::NotEmpty(_))));
        for _ in 0..2 {
            link(&data, &wal, DataOrigin::Restored).unwrap();
            assert_eq!([&wal, &wal.join("earlier-1")].map(|dir| segment(dir)), ["restored", "old"]);
        }
        open(&data).unwrap();
        open(&old).unwrap_err();
    }

    #[test]
    fn an_interrupted_move_is_completed() {
        for is_copied in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let [data, wal] = ["data", "wal"].map(|name| folder.path().join(name));
            member(&data, None, "whole");
            let dirs = Dirs { data: &data, wal: &wal };
            dirs.create().and_then(|()| dirs.pair()).unwrap();
            fs::write(wal.join("1.log"), if is_copied { "whole" } else { "wh" }).unwrap();
            if is_copied {
                fs::rename(data.join(LOG), data.join(COPIED_LOG)).unwrap();
            }
            link(&data, &wal, DataOrigin::Other).unwrap();
            assert_eq!(segment(&open(&data).unwrap().log()), "whole");
            assert!(data.join(LOG).is_symlink() && !data.join(COPIED_LOG).exists());
        }
    }
}
