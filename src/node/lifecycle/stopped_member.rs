//! Reads the data directory of a stopped member.
//!
//! Used to recover a cluster that has permanently lost its majority. The member whose data remains would
//! never have a leader again, and without one it cannot determine which entries of its log are committed. So
//! the whole log is replayed:
//!
//! - The stored state lags behind the log. So does the stored commit index, which is only written with the next
//!   record. Later entries may therefore contain acknowledged writes.
//! - The end of the log may also contain entries that were never committed. They cannot be distinguished from
//!   the others, and no member is left that would contradict them. Their clients received no outcome, so
//!   applying them is allowed.
//!
//! Opening a state or a log modifies its files. To leave them unchanged, the state is copied first, and the
//! log is opened in memory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use futures::TryStreamExt;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use super::data_dir::{DataDir, DataDirError};
use super::log_dir;
use holdfast_base::types::ClusterId;
use holdfast_base::vfs::{MemVfs, ReadOnlyVfs, Vfs};
use holdfast_raft::applier::{Applier, replay};
use holdfast_raft::log_store::{LogOptions, LogStore, WriterMode};
use holdfast_raft::replica::{Member, members};
use holdfast_sled_store::{Sled, StateDir, engines};
use holdfast_state_machine::{Fault, Machine};

#[derive(Debug, thiserror::Error)]
pub enum StoppedMemberError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("state: {0}")]
    State(io::Error),
    #[error("state: {}, read from a copy: {source}", path.display())]
    Copy { path: PathBuf, source: io::Error },
    #[error("state: {0}")]
    Fault(#[from] Fault),
    #[error("log: {0}")]
    Log(io::Error),
    #[error("data dir {0} contains no cluster data yet")]
    Empty(PathBuf),
}

/// The data of a stopped member.
pub struct StoppedMember {
    pub machine: Machine,
    pub cluster_id: ClusterId,
    pub members: Vec<Member>,
    /// The last entry in the state, and its term. Among several members, the one with the latest term, and
    /// then the highest index, has the most data.
    pub index: u64,
    pub term: u64,
    /// The number of entries that were only in the log.
    pub replayed: u64,
    /// Locked, so that no member starts with it.
    _data_dir: DataDir,
}

impl StoppedMember {
    /// Reads the data directory `path`. `scratch` must not exist. A copy of the state is left there. Blocks.
    ///
    /// # Errors
    ///
    /// If a member is running on the directory, or acknowledged data in it is damaged or missing.
    pub async fn read(path: &Path, scratch: &Path) -> Result<StoppedMember, StoppedMemberError> {
        let data_dir = DataDir::open_stopped(Arc::new(ReadOnlyVfs), path)?;
        let log = open_log(&data_dir.log()).map_err(StoppedMemberError::Log)?;
        let engines = engines(Sled::DEFAULT_CACHE_BYTES);
        let home = StateDir::new(data_dir.state(), Arc::new(ReadOnlyVfs), engines);
        home.check_present().map_err(StoppedMemberError::State)?;
        let copied = |source| StoppedMemberError::Copy { path: data_dir.state(), source };
        let engine = home.open_copy(scratch).map_err(copied)?;
        let (mut machine, mut state) = Applier::load(engine.as_ref())?;

        log.reconcile(state.applied).await.map_err(StoppedMemberError::Log)?;
        let next = state.applied.map_or(0, |applied| applied.index + 1);
        let mut replayed = 0;
        let mut reader = log.clone();
        let mut entries = pin!(reader.entries_stream(next..).await);
        while let Some(entry) = entries.try_next().await.map_err(StoppedMemberError::Log)? {
            replay(&mut machine, &mut state, &entry)?;
            replayed += 1;
        }
        let Some(last) = state.applied else {
            return Err(StoppedMemberError::Empty(path.to_owned()));
        };
        Ok(StoppedMember {
            members: members::list(&state.membership, &machine),
            machine,
            cluster_id: data_dir.cluster_id(),
            index: last.index,
            term: last.committed_leader_id().term,
            replayed,
            _data_dir: data_dir,
        })
    }
}

/// Whether the member in `path` has ever led or followed a leader. It reads only the log, and changes nothing. `None` if the
/// log is empty, as damage can leave it too.
///
/// # Errors
///
/// If a member is running on the directory, or `member.json` or the log is damaged or missing.
pub async fn has_served(path: &Path) -> Result<Option<bool>, StoppedMemberError> {
    let data_dir = DataDir::open_stopped(Arc::new(ReadOnlyVfs), path)?;
    has_had_leader(&data_dir.log()).await.map_err(StoppedMemberError::Log)
}

async fn has_had_leader(log_dir: &Path) -> io::Result<Option<bool>> {
    // Only entries fill a segment. This spares the memory for a copy of a long log.
    if log_dir::segments(&ReadOnlyVfs, log_dir)?.len() > 1 {
        return Ok(Some(true));
    }
    let mut log = open_log(log_dir)?;
    // A member that has received the whole state may have no entry yet.
    if log.read_vote().await?.is_some_and(|vote| vote.committed) {
        return Ok(Some(true));
    }
    // The first entry of a new cluster and the start of a restored log have term 0, which no leader has.
    let last = log.get_log_state().await?.last_log_id;
    Ok(last.map(|id| id.committed_leader_id().term > 0))
}

/// Opens a copy of the log in `dir`.
fn open_log(dir: &Path) -> io::Result<LogStore> {
    let (dir, copy) = (&std::path::absolute(dir)?, MemVfs::default());
    copy.create_dir_all(dir)?;
    for name in log_dir::segments(&ReadOnlyVfs, dir)? {
        let path = dir.join(name);
        copy.create(&path)?.write_at(0, &fs::read(&path)?)?;
    }
    let options = LogOptions { writer_mode: WriterMode::Inline, ..LogOptions::default() };
    LogStore::open(Arc::new(copy), dir.to_owned(), options)
}
