//! Builds a member's data directory from a saved state.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::data_dir::DataDirError;
use super::new_data_dir::NewDataDir;
use holdfast_base::types::ClusterId;
use holdfast_base::vfs::OsVfs;
use holdfast_raft::log_store::{LogOptions, LogStore};
use holdfast_raft::replica::Identity;
use holdfast_raft::restored_log::LogStart;
use holdfast_raft::types::PeerNode;
use holdfast_sled_store::{Batch, Engine, StateDir};
use holdfast_state_machine::{Fault, Pair, TokenDigits};

/// The engine's cache while the state is written.
const CACHE_BYTES: usize = 8 << 20;
/// The state is made durable in pieces of about this size, to limit the memory for unwritten data.
const FLUSH_BYTES: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("writing the state: {0}")]
    State(io::Error),
    #[error("writing the log: {0}")]
    Log(io::Error),
    /// The written data is not a valid state.
    #[error("the state is inconsistent: {0}")]
    Fault(#[from] Fault),
}

/// Builds the data directory of a member whose cluster starts with a saved state. No member can start with
/// the directory before it is finished. If this is dropped before that, the directory is removed.
pub struct DataDirBuilder {
    /// Must be closed before the directory is removed.
    engine: Box<dyn Engine>,
    unflushed_bytes: usize,
    directory: NewDataDir,
}

impl DataDirBuilder {
    /// Whether [`DataDirBuilder::begin`] accepts `path`, as far as its content decides.
    pub fn is_vacant(path: &Path) -> bool {
        NewDataDir::check_vacant(path).is_ok()
    }

    /// Starts in `path`, which must be absent or empty.
    pub fn begin(path: &Path) -> Result<DataDirBuilder, BuildError> {
        let directory = NewDataDir::begin(path)?;
        let home = StateDir::on_disk(directory.state(), CACHE_BYTES);
        let engine = home.open().map_err(BuildError::State)?;
        Ok(DataDirBuilder { directory, engine, unflushed_bytes: 0 })
    }

    /// Adds pairs to the state. History records must be added in their original order, other pairs in any
    /// order.
    pub fn write(&mut self, pairs: impl IntoIterator<Item = Pair>) -> Result<(), BuildError> {
        let mut batch = Batch::default();
        for (key, value) in pairs {
            batch.put(key, value);
        }
        self.unflushed_bytes += batch.len_bytes();
        self.engine.apply(batch).map_err(BuildError::State)?;
        if self.unflushed_bytes >= FLUSH_BYTES {
            self.engine.flush().map_err(BuildError::State)?;
            self.unflushed_bytes = 0;
        }
        Ok(())
    }

    /// Finishes the directory for member `identity`, one of `members`, which are all voters. The log starts
    /// after `index`. Everything is durable on return, and the state has been read back. `configured`: the cluster id that follows from the
    /// members' flags.
    pub fn finish(
        mut self,
        identity: &Identity,
        configured: ClusterId,
        members: &BTreeMap<u64, PeerNode>,
        index: u64,
        digits: TokenDigits,
    ) -> Result<(), BuildError> {
        let log_start = LogStart { index };
        let pair = log_start.pair(members).map_err(BuildError::State)?;
        self.write([pair])?;
        self.engine.flush().and_then(|()| self.engine.verify()).map_err(BuildError::State)?;
        drop(self.engine);
        let log = LogStore::open(Arc::new(OsVfs), self.directory.log(), LogOptions::default());
        let log = log.map_err(BuildError::Log)?;
        log_start.mark(&log).map_err(BuildError::Log)?;
        log.close().map_err(BuildError::Log)?;
        Ok(self.directory.finish(identity, configured, digits == TokenDigits::Fourteen)?)
    }
}
