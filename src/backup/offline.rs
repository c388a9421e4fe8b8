//! Saves the data of a stopped member as a snapshot file. See [`crate::node::stopped_member`] for
//! what it includes.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::etcd;
use super::format::{Encoder, Header, SavedMember};
use super::save::ETCD_FORMAT_SINCE;
use super::summary::StateSummary;
use crate::machine::{Fault, Image};
use crate::node::stopped_member::{StoppedMember, StoppedMemberError};
use crate::vfs::{OsVfs, Vfs};

#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error(transparent)]
    StoppedMember(#[from] StoppedMemberError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

/// What was saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Saved {
    pub summary: StateSummary,
    /// The index and term of the last entry, and how many entries were replayed from the log.
    pub index: u64,
    pub term: u64,
    pub replayed: u64,
}

/// Saves the state in `data_dir` to `file`, replacing an existing one; durable on return. The data
/// directory is unchanged. The directory of `file` also needs space for a copy of the state.
///
/// # Errors
///
/// As [`StoppedMember::read`], or if a disk operation fails. No new `file` exists then.
pub async fn save(data_dir: &Path, file: &Path) -> Result<Saved, SaveError> {
    let scratch = ScratchDir::beside(file)?;
    let member = StoppedMember::read(data_dir, &scratch.path.join(STATE_COPY)).await?;
    let draft = scratch.path.join(DRAFT);
    write(&member, &draft).map_err(|source| SaveError::File { path: draft.clone(), source })?;
    let renamed = fs::rename(&draft, file)
        .and_then(|()| OsVfs.sync_dir(file.parent().unwrap_or(Path::new(""))));
    renamed.map_err(|source| SaveError::File { path: file.to_owned(), source })?;
    let StoppedMember { machine, index, term, replayed, .. } = &member;
    let summary = StateSummary::from_machine(machine);
    Ok(Saved { summary, index: *index, term: *term, replayed: *replayed })
}

fn write(member: &StoppedMember, path: &Path) -> io::Result<()> {
    let image = member.machine.image();
    let header = Header {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: member.cluster_id.to_string(),
        revision: image.revision(),
        applied_index: member.index,
        term: member.term,
        members: member.members.iter().cloned().map(SavedMember::from).collect(),
    };
    let mut file =
        BufWriter::new(File::options().write(true).create_new(true).mode(0o600).open(path)?);
    if member.machine.version().number >= ETCD_FORMAT_SINCE {
        write_in_etcd_format(image, header, &mut file)?;
        return file.into_inner()?.sync_all();
    }
    let (mut encoder, bytes) = Encoder::begin(&header);
    file.write_all(&bytes)?;
    for chunk in image {
        file.write_all(&encoder.block(&chunk))?;
    }
    file.write_all(&encoder.end())?;
    file.into_inner()?.sync_all()
}

fn write_in_etcd_format(image: Image, header: Header, file: &mut impl Write) -> io::Result<()> {
    let unreadable = |fault: Fault| io::Error::new(io::ErrorKind::InvalidData, fault.to_string());
    let mut planner = etcd::Encoder::plan(image.clone(), header.clone()).map_err(unreadable)?;
    let plan = loop {
        if let Some(plan) = planner.advance().map_err(unreadable)? {
            break plan;
        }
    };
    let mut encoder = etcd::Encoder::write(plan, image, header).map_err(unreadable)?;
    let mut is_done = false;
    while !is_done {
        is_done = encoder.advance().map_err(unreadable)?.is_some();
        file.write_all(&encoder.take())?;
    }
    Ok(())
}

/// The names of the entries in a [`ScratchDir`].
const STATE_COPY: &str = "state";
const DRAFT: &str = "file";

/// A directory for unfinished output, removed on drop. Only its owner can read it, because it has password hashes.
struct ScratchDir {
    path: PathBuf,
    _lock: File,
}

impl ScratchDir {
    fn beside(file: &Path) -> Result<ScratchDir, SaveError> {
        let mut path = OsString::from(file);
        path.push(".unfinished");
        let path = PathBuf::from(path);
        match ScratchDir::create(&path) {
            Ok(_lock) => Ok(ScratchDir { path, _lock }),
            Err(source) => Err(SaveError::File { path, source }),
        }
    }

    /// Creates and locks the directory. Replaces one that a killed save has left.
    fn create(path: &Path) -> io::Result<File> {
        remove_abandoned(path)?;
        DirBuilder::new().mode(0o700).create(path)?;
        let dir = File::open(path)?;
        match dir.try_lock() {
            Err(TryLockError::WouldBlock) => {
                Err(io::Error::other("another save is writing this file"))
            }
            // Some network file systems cannot lock a directory. That is safe, because `remove_abandoned` only
            // removes a directory that it can lock.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(dir),
        }
    }
}

/// Removes `path` if it is the directory of a [`save`] that was killed.
///
/// # Errors
///
/// If a disk operation fails.
pub fn remove_abandoned(path: &Path) -> io::Result<()> {
    let is_ours = |name: &String| name == STATE_COPY || name == DRAFT;
    if !path.is_dir() || !OsVfs.list(path)?.iter().all(is_ours) {
        return Ok(());
    }
    let dir = File::open(path)?;
    if dir.try_lock().is_ok() { fs::remove_dir_all(path) } else { Ok(()) }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If this fails, the next save removes the directory.
        let _ = fs::remove_dir_all(&self.path);
    }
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
        assert!(!left.join(STATE_COPY).exists());
        assert!(ScratchDir::beside(&file).is_err() && left.exists());
        drop(running);
        fs::create_dir_all(left.join("foreign")).unwrap();
        assert!(ScratchDir::beside(&file).is_err() && left.join("foreign").exists());
    }
}
