//! `--force-new-cluster`: turns the data of one member into a new cluster, in the same data directory.
//!
//! The new cluster has its own id and continues at much higher revisions. So it refuses returning
//! members of the old cluster, and no revision is used twice. The old data are [kept](super::swap) in `before-new-cluster/`.
//!
//! While that folder exists, the flag has no effect: another run would drop the members that have joined since.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::new_cluster::{NewMember, Pause, Plan, RestoredMember};
use super::offline::{self, SaveError};
use super::restore::{RestoreError, restore};
use super::swap::{self, FORCE, Locked, SwapError};
use holdfast_base::vfs::{OsVfs, create_dir_durably};

const SNAPSHOT: &str = "new-cluster.snapshot";

#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error("--force-new-cluster: {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Swap(#[from] SwapError),
}

/// Makes a new cluster with the only member `member` from its data directory. Returns `None` if that was done before.
///
/// # Errors
///
/// When the data are damaged or the disk is full. The data are unchanged then.
pub async fn force(member: &NewMember, pause: Pause) -> Result<Option<RestoredMember>, ForceError> {
    let data_dir = &member.data_dir;
    if data_dir.join(FORCE.old).exists() {
        return Ok(None);
    }
    let snapshot = data_dir.join(SNAPSHOT);
    offline::save(data_dir, &snapshot).await?;
    let locked = Locked::new(data_dir)?;
    let new = NewMember { data_dir: locked.prepare(&FORCE)?, ..member.clone() };
    let restored = restore(&snapshot, Plan { pause, ..Plan::default() }, &new, &mut |_| {});
    fs::remove_file(&snapshot).map_err(|source| ForceError::Io { path: snapshot, source })?;
    let restored = restored?;
    locked.swap(&FORCE)?;
    Ok(Some(restored.restored_member))
}

/// Keeps the flag from acting on the data that a replaced or restored member is about to have. It was left in the
/// settings from an earlier emergency, and would split that member from its cluster at a later start.
///
/// # Errors
///
/// If a disk operation fails.
pub fn disarm(data_dir: &Path) -> Result<(), ForceError> {
    let created = create_dir_durably(&OsVfs, &data_dir.join(FORCE.old));
    created.map_err(|source| ForceError::Io { path: data_dir.to_owned(), source })
}

/// Completes the move of an earlier start or of a restore, if one was interrupted.
///
/// # Errors
///
/// If a disk operation fails.
pub fn complete(data_dir: &Path) -> Result<(), ForceError> {
    Ok(swap::complete(data_dir)?)
}
