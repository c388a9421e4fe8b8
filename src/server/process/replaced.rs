//! Lets a member start after `holdfast member replace`, although its old data are still there.
//!
//! Those data may be too damaged to open, so the member first asks its peers. If a majority confirms that the cluster
//! expects a new member at its peer URLs, it moves the data to `before-replace-N/` in the data directory, and joins.
//! Nothing is deleted, and the next start completes an interrupted move.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::prepare::has_raft_state;
use super::{ServerError, settings, wal_dir};
use crate::config::Config;
use holdfast_base::vfs::{OsVfs, Vfs, create_dir_durably};
use holdfast_node::{DataDir, StartError, is_replaced};

/// What belongs to one member id. `member.json` comes last, because it names the id for the next attempt.
const PARTS: [&str; 7] = [
    "state",
    "log",
    "log.id",
    "cluster.json",
    "false-founder",
    super::RAN_ALONE_FILE,
    "member.json",
];

/// # Errors
///
/// If the member was replaced, and its data cannot be moved.
pub(super) async fn set_data_aside(config: &Config) -> Result<(), ServerError> {
    let data_dir = &config.data_dir;
    if config.force_new_cluster || present_parts(data_dir).next().is_none() {
        return Ok(());
    }
    // The start itself reports faults of the certificates.
    let Some(dial) = super::dialer(config) else { return Ok(()) };
    let stored = DataDir::identity(&OsVfs, data_dir).ok().flatten().map(|it| it.member_id);
    // A member that has never voted takes the new id with the directory as it is.
    if !is_replaced(&settings(config), stored, &dial).await
        || matches!(has_raft_state(data_dir), Ok(false))
    {
        return Ok(());
    }
    let folder = move_parts(data_dir).map_err(|error| {
        let dir = data_dir.display();
        let text = format!(
            "this member was replaced, but its old data cannot be moved: {error}; empty {dir}"
        );
        StartError::Disk(io::Error::new(error.kind(), text))
    })?;
    tracing::warn!(
        folder = %folder.display(),
        "this member was replaced, and joins as a new one; delete its old data in this folder when you no longer \
         need it"
    );
    Ok(())
}

/// A link counts even if its target is gone.
fn present_parts(data_dir: &Path) -> impl Iterator<Item = &'static str> {
    PARTS.into_iter().filter(|part| data_dir.join(part).symlink_metadata().is_ok())
}

fn move_parts(data_dir: &Path) -> io::Result<PathBuf> {
    let lock = OsVfs.lock(&data_dir.join("LOCK"))?;
    let _lock = lock.ok_or_else(|| io::Error::other("another process uses them"))?;
    let mut folders = (1..).map(|number| data_dir.join(format!("before-replace-{number}")));
    let folder = folders.find(|folder| !folder.exists()).expect("the numbers are unlimited");
    create_dir_durably(&OsVfs, &folder)?;
    wal_dir::set_aside(data_dir)?;
    for part in present_parts(data_dir) {
        fs::rename(data_dir.join(part), folder.join(part))?;
        OsVfs.sync_dir(&folder).and_then(|()| OsVfs.sync_dir(data_dir))?;
    }
    Ok(folder)
}
