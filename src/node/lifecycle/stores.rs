//! Opens a member's log and state.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use openraft::EntryPayload;
use openraft::storage::RaftLogReader;
use tokio_util::task::AbortOnDropHandle;

use super::data_dir::DataDir;
use super::settings::{Platform, Settings};
use super::start_error::StartError;
use crate::memory::huge_pages::prepare_for_load;
use holdfast_base::blocking::blocking;
use holdfast_raft::applier::Applier;
use holdfast_raft::log_store::{LogOptions, LogStore, WriterMode};
use holdfast_raft::replica::meters::Meters;
use holdfast_raft::snapshot::RaftState;
use holdfast_sled_store::{StateDir, StateWriter, WriterOptions, state_bytes_read};
use holdfast_state_machine::Machine;

/// The longest disk operation of the log, as a fraction of the election timeout.
const BATCHES_PER_ELECTION_TIMEOUT: u32 = 5;

/// The queue of the state writer takes at most this fraction of the member's memory.
const WRITER_MEMORY_DIVISOR: u64 = 32;

/// The cache of the log takes at most this fraction of it. A start fills that cache, and a small member needs the memory to
/// replay a large delete.
const LOG_CACHE_MEMORY_DIVISOR: u64 = 64;

/// How often a start that still reads its files reports that.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A start has no time limit, because no timeout distinguishes a slow disk from one that hangs.
async fn report_progress() {
    let (began, read_before) = (tokio::time::Instant::now(), state_bytes_read());
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        tracing::info!(
            seconds = began.elapsed().as_secs(),
            state_bytes_read = state_bytes_read() - read_before,
            "still loading the data directory"
        );
    }
}

fn log_cache_bytes(total_bytes: Option<u64>) -> usize {
    let share_bytes = total_bytes.unwrap_or(u64::MAX) / LOG_CACHE_MEMORY_DIVISOR;
    LogOptions::default().cache_bytes.min(share_bytes.try_into().unwrap_or(usize::MAX))
}

/// The member's data on disk, opened and loaded.
pub(super) struct Stores {
    pub home: Arc<StateDir>,
    pub machine: Machine,
    pub state: RaftState,
    pub writer: Arc<StateWriter>,
    pub log: LogStore,
    /// See [`DataDir::fixed_files`]. They are read once the identity is final.
    pub fixed_files: Vec<(PathBuf, Vec<u8>)>,
}

impl Stores {
    pub async fn open(
        settings: &Settings,
        data_dir: &DataDir,
        platform: &Platform,
        meters: &Meters,
    ) -> Result<Stores, StartError> {
        let vfs = platform.vfs.clone();
        let home = StateDir::new(data_dir.state(), vfs.clone(), platform.engines.clone());
        let home = Arc::new(home);
        let simulated = home.is_simulated();
        let _progress =
            (!simulated).then(|| AbortOnDropHandle::new(tokio::spawn(report_progress())));
        let syncs = meters.log_sync.clone();
        let options = LogOptions {
            sync_observer: Some(Arc::new(move |took| syncs.observe(took))),
            written_bytes: meters.log_bytes.clone(),
            segment_bytes: settings.sizes.log_segment_bytes,
            cache_bytes: log_cache_bytes(settings.limits.total_bytes),
            batch_time: settings.limits.election_timeout / BATCHES_PER_ELECTION_TIMEOUT,
            batch_bytes: settings.sizes.log_batch_bytes,
            writer_mode: if simulated { WriterMode::Task } else { WriterMode::Thread },
            ..LogOptions::default()
        };
        let open_log = async {
            let log = LogStore::open(vfs, data_dir.log(), options).map_err(StartError::Log)?;
            let has_raft_state = log.has_raft_state().map_err(StartError::Log)?;
            Ok::<_, StartError>((log, has_raft_state))
        };
        let (opening, limit_bytes) = (home.clone(), settings.limits.total_bytes);
        let load = move || {
            opening.load(|engine| {
                prepare_for_load(engine.size_bytes(), limit_bytes);
                Applier::load(engine)
            })
        };
        // Both take long. If a state exists, they can run in parallel. A simulation has only one thread, and
        // its results depend on the order of disk operations.
        let (log, opened) = if !simulated && home.check_present().is_ok() {
            // The state loads on another thread while the log is opened here. Wait for it even if the log
            // fails, because the directory must be free for the next start.
            let (opened, log) = futures::join!(blocking(simulated, load), open_log);
            (log?.0, opened)
        } else {
            let (log, has_raft_state) = open_log.await?;
            let checked = home.clone();
            let opened = blocking(simulated, move || {
                if has_raft_state {
                    checked.check_present()?;
                }
                load()
            });
            (log, opened.await)
        };
        let (engine, (machine, state)) = opened.map_err(StartError::Engine)??;
        if !simulated {
            data_dir.sync_files().map_err(StartError::Disk)?;
        }
        log.reconcile(state.applied).await.map_err(StartError::Log)?;
        let applied_index = state.applied.map_or(0, |applied| applied.index);
        let flushes = meters.state_flush.clone();
        let defaults = WriterOptions::default();
        let share_bytes = settings.limits.total_bytes.map(|bytes| bytes / WRITER_MEMORY_DIVISOR);
        let share_bytes = share_bytes.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX);
        let options = WriterOptions {
            flush_observer: Some(Arc::new(move |took| flushes.observe(took))),
            queue_bytes: defaults.queue_bytes.min(share_bytes),
            ..defaults
        };
        let writer = if simulated {
            let flush_bytes = settings.sizes.simulated_flush_bytes;
            let options = WriterOptions { flush_bytes, flush_observer: None, ..options };
            StateWriter::start_inline(engine, applied_index, options)
        } else {
            let writer = StateWriter::start(engine, applied_index, options);
            writer.map_err(StartError::Engine)?
        };
        Ok(Stores { home, machine, state, writer: Arc::new(writer), log, fixed_files: Vec::new() })
    }

    /// The number of voters and learners according to the newest membership, committed or not.
    pub async fn member_count(&self) -> std::io::Result<usize> {
        let mut count = self.state.membership.nodes().count();
        let next_index = self.state.applied.map_or(0, |applied| applied.index + 1);
        let mut log = self.log.clone();
        let mut entries = pin!(log.entries_stream(next_index..).await);
        while let Some(entry) = entries.try_next().await? {
            if let EntryPayload::Membership(membership) = &entry.payload {
                count = membership.nodes().count();
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_member_has_a_smaller_log_cache() {
        let sizes = [Some(384 << 20), Some(1 << 30), None].map(log_cache_bytes);
        assert_eq!(sizes, [6 << 20, 16 << 20, 16 << 20]);
    }
}
