//! `--force-new-cluster`: turns the data of one member into a new cluster, in the same data directory.
//!
//! The new cluster has its own id and continues at much higher revisions. So it refuses returning
//! members of the old cluster, and no revision is used twice. The old data are kept:
//!
//! ```text
//! DATA/log, state, member.json               -> DATA/before-new-cluster/    first
//! DATA/new-cluster/log, state, member.json   -> DATA/                       then
//! ```
//!
//! The next start completes an interrupted move. While the old data exist, the flag has no effect: another run would
//! drop the members that have joined since.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::new_cluster::{DEFAULT_BUMP_REVISION, NewMember, RestoredMember};
use super::offline::{self, SaveError};
use super::restore::{RestoreError, Restored, restore};
use holdfast_base::vfs::{OsVfs, Vfs, create_dir_durably};
use holdfast_state_machine::RestoreRebase;

const OLD_DATA_DIR: &str = "before-new-cluster";
/// The new data, complete once `member.json` exists.
const NEW_DATA_DIR: &str = "new-cluster";
/// The new data, after the old ones were moved away.
const MOVING: &str = "new-cluster.moving";
const SNAPSHOT: &str = "new-cluster.snapshot";
const MEMBER_FILE: &str = "member.json";
/// `member.json` comes last, because no member starts without it.
const PARTS: [&str; 3] = ["log", "state", MEMBER_FILE];

#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("--force-new-cluster: {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("data dir {} is in use by another process: stop that one first", .0.display())]
    InUse(PathBuf),
}

/// Makes a new cluster with the only member `member` from its data directory. Returns `None` if that was done before.
///
/// # Errors
///
/// When the data are damaged or the disk is full. The data are unchanged then.
pub async fn force(member: &NewMember) -> Result<Option<RestoredMember>, ForceError> {
    let data_dir = &member.data_dir;
    let failed = |source| ForceError::Io { path: data_dir.clone(), source };
    if data_dir.join(OLD_DATA_DIR).exists() {
        return Ok(None);
    }
    let snapshot = data_dir.join(SNAPSHOT);
    let made = data_dir.join(NEW_DATA_DIR);
    offline::save(data_dir, &snapshot).await?;
    let _lock = lock(data_dir)?;
    // Left by an interrupted attempt.
    if made.exists() {
        fs::remove_dir_all(&made).map_err(failed)?;
    }
    let rebase = RestoreRebase {
        bump_revision: DEFAULT_BUMP_REVISION,
        mark_compacted: true,
        forget_leases: false,
    };
    let new = NewMember { data_dir: made, ..member.clone() };
    let Restored { restored_member, .. } = restore(&snapshot, true, rebase, &new, &mut |_| {})?;
    fs::remove_file(&snapshot).map_err(failed)?;
    swap(data_dir)?;
    Ok(Some(restored_member))
}

/// Keeps the flag from acting on the data that a replaced or restored member is about to have. It was left in the
/// settings from an earlier emergency, and would split that member from its cluster at a later start.
///
/// # Errors
///
/// If a disk operation fails.
pub fn disarm(data_dir: &Path) -> Result<(), ForceError> {
    let created = create_dir_durably(&OsVfs, &data_dir.join(OLD_DATA_DIR));
    created.map_err(|source| ForceError::Io { path: data_dir.to_owned(), source })
}

/// Completes the move of an earlier start, if there is one.
///
/// # Errors
///
/// If a disk operation fails.
pub fn complete(data_dir: &Path) -> Result<(), ForceError> {
    if !data_dir.join(NEW_DATA_DIR).exists() && !data_dir.join(MOVING).exists() {
        return Ok(());
    }
    let _lock = lock(data_dir)?;
    swap(data_dir)
}

fn lock(data_dir: &Path) -> Result<impl Sized, ForceError> {
    let lock = OsVfs.lock(&data_dir.join("LOCK"));
    let lock = lock.map_err(|source| ForceError::Io { path: data_dir.to_owned(), source })?;
    lock.ok_or_else(|| ForceError::InUse(data_dir.to_owned()))
}

fn swap(data_dir: &Path) -> Result<(), ForceError> {
    let done = move_old(data_dir).and_then(|()| move_new(data_dir));
    done.map_err(|source| ForceError::Io { path: data_dir.to_owned(), source })
}

fn move_old(data_dir: &Path) -> io::Result<()> {
    let (made, kept) = (data_dir.join(NEW_DATA_DIR), data_dir.join(OLD_DATA_DIR));
    if !made.join(MEMBER_FILE).exists() {
        return Ok(());
    }
    create_dir_durably(&OsVfs, &kept)?;
    for part in PARTS.iter().rev().filter(|part| data_dir.join(part).exists()) {
        fs::rename(data_dir.join(part), kept.join(part))?;
    }
    OsVfs.sync_dir(&kept)?;
    fs::rename(made, data_dir.join(MOVING))?;
    OsVfs.sync_dir(data_dir)
}

fn move_new(data_dir: &Path) -> io::Result<()> {
    let moving = data_dir.join(MOVING);
    if !moving.exists() {
        return Ok(());
    }
    for part in PARTS.iter().filter(|part| moving.join(part).exists()) {
        fs::rename(moving.join(part), data_dir.join(part))?;
    }
    OsVfs.sync_dir(data_dir)?;
    fs::remove_dir_all(moving)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(dir: &Path) -> Vec<String> {
        let read = |part: &&str| fs::read_to_string(dir.join(part)).unwrap_or_default();
        PARTS.iter().map(read).collect()
    }

    #[test]
    fn nothing_is_moved_while_another_process_uses_the_directory() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        fs::create_dir(data.join(MOVING)).unwrap();
        let _other_process = lock(data).unwrap();
        assert!(matches!(complete(data), Err(ForceError::InUse(_))));
        assert!(data.join(MOVING).exists());
    }

    /// Wherever the process was killed, the next start has the new data whole, and the old ones are kept.
    #[test]
    fn an_interrupted_move_is_completed() {
        for moved in 0..=6 {
            let folder = tempfile::tempdir().unwrap();
            let data = folder.path();
            let (made, kept) = (data.join(NEW_DATA_DIR), data.join(OLD_DATA_DIR));
            fs::create_dir(&made).unwrap();
            for part in PARTS {
                fs::write(data.join(part), "old").unwrap();
                fs::write(made.join(part), "new").unwrap();
            }
            fs::create_dir(&kept).unwrap();
            for part in PARTS.iter().rev().take(moved) {
                fs::rename(data.join(part), kept.join(part)).unwrap();
            }
            if moved > 3 {
                fs::rename(&made, data.join(MOVING)).unwrap();
                for part in PARTS.iter().take(moved - 3) {
                    fs::rename(data.join(MOVING).join(part), data.join(part)).unwrap();
                }
            }
            complete(data).unwrap();
            assert_eq!(
                (parts(data), parts(&kept)),
                (vec!["new".to_owned(); 3], vec!["old".to_owned(); 3])
            );
            assert!(!made.exists() && !data.join(MOVING).exists(), "{moved}");
            complete(data).unwrap();
        }
    }
}
