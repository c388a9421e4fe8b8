//! Replaces the data of a stopped member by new ones, and keeps the old ones.
//!
//! The new data are built in a folder of the data directory, so a failure leaves the old ones in place. Then:
//!
//! ```text
//! DATA/member.json, state, log, ...       -> DATA/OLD/    first
//! DATA/NEW/log, state, member.json        -> DATA/        then
//! ```
//!
//! The next start or restore completes an interrupted move.

use std::path::{Path, PathBuf};
use std::{fs, io};

use holdfast_base::vfs::{Lock, OsVfs, Vfs, create_dir_durably};

const MEMBER_FILE: &str = "member.json";
const LOCK_FILE: &str = "LOCK";
/// What a restore builds. `member.json` comes last, because no member starts without it.
const NEW_PARTS: [&str; 3] = ["log", "state", MEMBER_FILE];

/// The names that one kind of replacement uses in the data directory.
pub(super) struct Swap {
    /// The folder with the new data, which are complete once it has `member.json`.
    pub new: &'static str,
    /// Its name after the old data were moved away.
    moving: &'static str,
    pub old: &'static str,
    /// Whether `old` gets a number at the end, which frees its name for the next time.
    is_numbered: bool,
    /// What is moved there, in this order.
    old_parts: &'static [&'static str],
}

pub(super) const FORCE: Swap = Swap {
    new: "new-cluster",
    moving: "new-cluster.moving",
    old: "before-new-cluster",
    is_numbered: false,
    old_parts: &[MEMBER_FILE, "state", "log"],
};

/// Certificates and any files of the operator stay where they are.
pub(super) const RESTORE: Swap = Swap {
    new: "restore.unfinished",
    moving: "restore.moving",
    old: "before-restore",
    is_numbered: true,
    old_parts: &[
        MEMBER_FILE,
        "state",
        "log",
        "log.copied",
        "log.id",
        "cluster.json",
        "false-founder",
        "last-backup",
        "ran-alone",
    ],
};

#[derive(Debug, thiserror::Error)]
pub enum SwapError {
    #[error("data dir {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("data dir {} is in use by another process: stop that one first", .0.display())]
    InUse(PathBuf),
}

/// A data directory that no other process uses.
pub(super) struct Locked<'a> {
    dir: &'a Path,
    _lock: Box<dyn Lock>,
}

/// Whether a member has ever used `dir`, however damaged its data are.
pub(super) fn is_data_dir(dir: &Path) -> bool {
    [MEMBER_FILE, LOCK_FILE].iter().any(|name| dir.join(name).exists())
}

/// Whether `dir` is a data directory with a part of a member's data. A link counts even if its target is gone.
pub(super) fn has_data(dir: &Path) -> bool {
    is_data_dir(dir) && NEW_PARTS.iter().any(|part| dir.join(part).symlink_metadata().is_ok())
}

/// Completes an interrupted move, if there is one.
pub(super) fn complete(dir: &Path) -> Result<(), SwapError> {
    for swap in [FORCE, RESTORE] {
        if dir.join(swap.new).join(MEMBER_FILE).exists() || dir.join(swap.moving).exists() {
            Locked::new(dir)?.swap(&swap)?;
        }
    }
    Ok(())
}

impl<'a> Locked<'a> {
    pub fn new(dir: &'a Path) -> Result<Locked<'a>, SwapError> {
        let lock = OsVfs.lock(&dir.join(LOCK_FILE));
        let lock = lock.map_err(|source| SwapError::Io { path: dir.to_owned(), source })?;
        Ok(Locked { dir, _lock: lock.ok_or_else(|| SwapError::InUse(dir.to_owned()))? })
    }

    /// The path at which to build the new data. Removes what an interrupted attempt has left there.
    pub fn prepare(&self, swap: &Swap) -> Result<PathBuf, SwapError> {
        let new = self.dir.join(swap.new);
        if is_data_dir(&new) {
            fs::remove_dir_all(&new).map_err(|source| self.failed(source))?;
        }
        Ok(new)
    }

    /// Returns the folder with the old data, if there were any.
    pub fn swap(&self, swap: &Swap) -> Result<Option<PathBuf>, SwapError> {
        self.move_old(swap).and_then(|()| self.move_new(swap)).map_err(|source| self.failed(source))
    }

    fn failed(&self, source: io::Error) -> SwapError {
        SwapError::Io { path: self.dir.to_owned(), source }
    }

    fn move_old(&self, swap: &Swap) -> io::Result<()> {
        let (new, old) = (self.dir.join(swap.new), self.dir.join(swap.old));
        if !new.join(MEMBER_FILE).exists() {
            return Ok(());
        }
        // A link counts even if its target is gone.
        for part in swap.old_parts.iter().filter(|it| self.dir.join(it).symlink_metadata().is_ok())
        {
            create_dir_durably(&OsVfs, &old)?;
            fs::rename(self.dir.join(part), old.join(part))?;
            OsVfs.sync_dir(&old)?;
        }
        OsVfs.sync_dir(self.dir)?;
        fs::rename(new, self.dir.join(swap.moving))?;
        OsVfs.sync_dir(self.dir)
    }

    fn move_new(&self, swap: &Swap) -> io::Result<Option<PathBuf>> {
        let moving = self.dir.join(swap.moving);
        for part in NEW_PARTS.iter().filter(|part| moving.join(part).exists()) {
            fs::rename(moving.join(part), self.dir.join(part))?;
        }
        let mut old = Some(self.dir.join(swap.old)).filter(|old| old.exists());
        if let Some(old) = old.as_mut().filter(|_| swap.is_numbered) {
            let mut folders = (1..).map(|number| self.dir.join(format!("{}-{number}", swap.old)));
            let folder = folders.find(|it| !it.exists()).expect("the numbers are unlimited");
            fs::rename(&*old, &folder)?;
            *old = folder;
        }
        OsVfs.sync_dir(self.dir)?;
        fs::remove_dir_all(moving)?;
        Ok(old)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(dir: &Path) -> [String; 3] {
        NEW_PARTS.map(|part| fs::read_to_string(dir.join(part)).unwrap_or_default())
    }

    #[test]
    fn nothing_is_moved_while_another_process_uses_the_directory() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        fs::create_dir(data.join(FORCE.moving)).unwrap();
        let _other_process = Locked::new(data).unwrap();
        assert!(matches!(complete(data), Err(SwapError::InUse(_))));
        assert!(data.join(FORCE.moving).exists());
    }

    /// Wherever the process was killed, the next start has the new data whole, and the old ones are kept.
    #[test]
    fn an_interrupted_move_is_completed() {
        for (swap, kept) in [(FORCE, "before-new-cluster"), (RESTORE, "before-restore-2")] {
            for moved in 0..=6 {
                let folder = tempfile::tempdir().unwrap();
                let data = folder.path();
                let [new, moving, old] = [swap.new, swap.moving, swap.old].map(|it| data.join(it));
                for dir in [&new, &old, &data.join("before-restore-1")] {
                    fs::create_dir(dir).unwrap();
                }
                for part in NEW_PARTS {
                    fs::write(data.join(part), "old").unwrap();
                    fs::write(new.join(part), "new").unwrap();
                }
                for part in NEW_PARTS.iter().rev().take(moved) {
                    fs::rename(data.join(part), old.join(part)).unwrap();
                }
                if moved > 3 {
                    fs::rename(&new, &moving).unwrap();
                    for part in NEW_PARTS.iter().take(moved - 3) {
                        fs::rename(moving.join(part), data.join(part)).unwrap();
                    }
                }
                for _ in 0..2 {
                    complete(data).unwrap();
                    assert_eq!([parts(data), parts(&data.join(kept))], [["new"; 3], ["old"; 3]]);
                    assert!(!new.exists() && !moving.exists(), "{moved}");
                }
            }
        }
    }
}
