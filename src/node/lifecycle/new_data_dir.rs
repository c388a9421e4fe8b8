//! Creates the data directory of a member from a saved state.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::data_dir::{
    DRAFT_FILE, DataDirError, LOCK_FILE, LOG, MEMBER_FILE, MemberFile, STATE, lock,
};
use holdfast_base::types::ClusterId;
use holdfast_base::vfs::{Lock, OsVfs, Vfs};
use holdfast_raft::replica::Identity;

/// A data directory under construction. If it is dropped before it is finished, its content is removed. After
/// a crash, the next [`NewDataDir::begin`] removes it.
#[derive(Debug)]
pub struct NewDataDir {
    path: PathBuf,
    existed: bool,
    finished: bool,
    _lock: Box<dyn Lock>,
}

/// Exists from the beginning of the construction until the directory is finished.
pub(super) const UNFINISHED_FILE: &str = "unfinished-restore";

impl NewDataDir {
    /// Starts in `path`, which must be absent, empty, or left unfinished by a crash.
    pub fn begin(path: &Path) -> Result<NewDataDir, DataDirError> {
        let failed = |source| DataDirError::Io { path: path.to_owned(), source };
        let existed = NewDataDir::check_vacant(path)?;
        let lock = lock(&OsVfs, path)?;
        let new = NewDataDir { path: path.to_owned(), existed, finished: false, _lock: lock };
        new.remove_content();
        let marked = fs::write(path.join(UNFINISHED_FILE), "run `holdfast restore` again\n");
        marked.and_then(|()| OsVfs.sync_dir(path)).map_err(failed)?;
        Ok(new)
    }

    /// Returns whether `path` exists.
    pub(super) fn check_vacant(path: &Path) -> Result<bool, DataDirError> {
        match fs::read_dir(path) {
            Ok(mut entries) => {
                // Ignore `lost+found`, which exists if the directory is a mount point.
                let counts = |entry: &io::Result<fs::DirEntry>| {
                    entry.as_ref().is_ok_and(|entry| entry.file_name() != "lost+found")
                };
                if entries.any(|entry| counts(&entry)) && !NewDataDir::is_unfinished(path) {
                    return Err(DataDirError::NotEmpty(path.to_owned()));
                }
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(DataDirError::Io { path: path.to_owned(), source }),
        }
    }

    /// Whether a restore into `path` was interrupted.
    fn is_unfinished(path: &Path) -> bool {
        path.join(UNFINISHED_FILE).exists() && !path.join(MEMBER_FILE).exists()
    }

    /// Removes all files of a member. `member.json` goes first, so that no member starts with the rest if
    /// this fails.
    fn remove_content(&self) {
        let _ = fs::remove_file(self.path.join(MEMBER_FILE));
        let _ = fs::remove_file(self.path.join(DRAFT_FILE));
        let _ = fs::remove_dir_all(self.log());
        let _ = fs::remove_dir_all(self.state());
    }

    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    pub fn state(&self) -> PathBuf {
        self.path.join(STATE)
    }

    /// Turns the directory into that of member `identity`. All other files must be durable already. The
    /// directory is durable on return. `configured`: the cluster id that follows from the member's flags.
    pub fn finish(
        mut self,
        identity: &Identity,
        configured: ClusterId,
        has_short_tokens: bool,
    ) -> Result<(), DataDirError> {
        let failed = |source| DataDirError::Io { path: self.path.clone(), source };
        OsVfs.sync_dir(&self.path).map_err(failed)?;
        let mut file = MemberFile::new(identity, Some(configured), true);
        file.has_short_tokens = has_short_tokens;
        file.write(&OsVfs, &self.path).map_err(failed)?;
        if let Some(parent) = self.path.canonicalize().map_err(failed)?.parent() {
            OsVfs.sync_dir(parent).map_err(failed)?;
        }
        self.finished = true;
        fs::remove_file(self.path.join(UNFINISHED_FILE)).map_err(failed)?;
        Ok(())
    }
}

impl Drop for NewDataDir {
    fn drop(&mut self) {
        if !self.finished {
            self.remove_content();
            let _ = fs::remove_file(self.path.join(UNFINISHED_FILE));
            let _ = fs::remove_file(self.path.join(LOCK_FILE));
            if !self.existed {
                let _ = fs::remove_dir(&self.path);
            }
        }
    }
}
