//! The Raft log on disk.
//!
//! ```text
//! append ──> contents (readable at once) ──> queue ──> writer thread ──> segment files
//!                 ^                                        │ one sync per batch
//! read ───────────┘  older entries: from their file        └──> flushed
//! ```
//!
//! The log is a sequence of records in append-only segments: entries, votes, the committed index, truncations
//! and purges, in the order of openraft's calls. Replaying it from the oldest segment restores the state, and
//! a crash can only cut off the end of the sequence. So the order is all that must be preserved, and a single
//! writer preserves it.
//!
//! The first write or sync error stops the log permanently: every pending and every later call fails with it,
//! and [`LogStore::watch_fault`] reports it to the member, which must stop. After a failed sync it is unknown
//! what is on disk until a new process reads it.
//!
//! Only one `LogStore` may use the directory at a time. The caller holds a lock on it.

mod check;
mod contents;
mod queue;
mod read;
mod reconcile;
mod record;
mod recover;
mod search;
mod segment;
mod stubs;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt::Debug;
use std::io;
use std::mem::DropGuard;
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures::{Stream, TryStreamExt, stream};
use openraft::OptionalSend;
use openraft::alias::{CommittedLeaderIdOf, LogIdOf};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use self::contents::cost_bytes;
use self::queue::{Operation, Shared};
use self::recover::Recovered;
use self::writer::Writer;
use super::types::{LogEntry, LogId, Raft, Vote};
use holdfast_base::blocking::blocking;
use holdfast_base::metrics::Counter;
use holdfast_base::sync::locked;
use holdfast_base::vfs::{DiskActivity, Vfs};

pub use self::check::LogCheck;
pub use self::queue::LogFault;
pub use self::writer::SyncObserver;

/// The limit for one read for replication, and for one step of an entry stream.
const READ_LIMIT_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub struct LogOptions {
    /// Preallocated length of a segment, at most 1 GiB. A segment is longer if a single record is.
    pub segment_bytes: u64,
    /// Recent entries kept in memory. Older ones are read from their file.
    pub cache_bytes: usize,
    /// Entries that wait for the writer. `append` waits while the queue is full.
    pub queue_bytes: u32,
    /// How long the disk may take for one batch. Limits the time between two acknowledgements on a slow disk.
    pub batch_time: Duration,
    /// The largest batch. The limit for a slow disk is never below an eighth of it, because smaller batches only make
    /// a disk slower.
    pub batch_bytes: usize,
    pub writer_mode: WriterMode,
    /// Called on the writer's thread after each sync. Must return at once.
    pub sync_observer: Option<SyncObserver>,
    /// Counts the bytes of written records.
    pub written_bytes: Arc<Counter>,
}

/// Where the writer runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterMode {
    /// On its own thread. Reads run on tokio's blocking threads.
    Thread,
    /// In the caller, before the call returns. For simulations, which must be deterministic and whose files
    /// do not block.
    Inline,
    /// In a task, after the time that the simulated disk takes. For simulations of whole members.
    Task,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 16 << 20,
            cache_bytes: 16 << 20,
            queue_bytes: 16 << 20,
            batch_time: Duration::from_millis(200),
            batch_bytes: 4 << 20,
            writer_mode: WriterMode::Thread,
            sync_observer: None,
            written_bytes: Arc::default(),
        }
    }
}

/// The durable Raft log. Clones refer to the same log.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
    /// See [`stubs`].
    streams_stubs: bool,
}

struct Inner {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    shared: Arc<Shared>,
    handle: WriterHandle,
    work: Arc<DiskActivity>,
    /// When the last call of `save_vote` returned.
    voted_at: Mutex<Option<Instant>>,
}

enum WriterHandle {
    Thread(Mutex<Option<JoinHandle<io::Result<()>>>>),
    Inline(InlineWriter),
    Task { writer: InlineWriter, wake: Arc<Notify> },
}

/// `None` once it is closed.
type InlineWriter = Arc<Mutex<Option<Box<Writer>>>>;

impl LogStore {
    /// Opens the log in `dir`, or creates one. Everything that was found is durable on return.
    ///
    /// Blocks: reads all segments.
    ///
    /// # Errors
    ///
    /// `InvalidData` with file and offset if an acknowledged record is damaged or missing, or if another
    /// release wrote the log. A torn write at the end is not an error. It is cut off.
    pub fn open(vfs: Arc<dyn Vfs>, dir: PathBuf, options: LogOptions) -> io::Result<LogStore> {
        let LogOptions { segment_bytes, cache_bytes, queue_bytes, writer_mode, .. } = options;
        if segment_bytes > 1 << 30 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("log segments of {segment_bytes} bytes exceed the limit of 1 GiB"),
            ));
        }
        let Recovered { contents, tail } = recover::recover(vfs.as_ref(), &dir, cache_bytes)?;
        let meta = contents.meta().clone();
        let mut writer = Writer::new(vfs.clone(), dir.clone(), options, tail, meta)?;
        // After a kill -9 the records just read may only be in the page cache.
        writer.seal()?;
        let shared = Arc::new(Shared::new(contents, writer.files()?, queue_bytes));
        writer.remove_purged(&shared)?;
        let work = writer.work().clone();
        let handle = match writer_mode {
            WriterMode::Inline => WriterHandle::Inline(inline(writer)),
            WriterMode::Task => {
                let (writer, wake) = (inline(writer), Arc::new(Notify::new()));
                tokio::spawn(run_simulated_writer(
                    vfs.clone(),
                    writer.clone(),
                    shared.clone(),
                    wake.clone(),
                ));
                WriterHandle::Task { writer, wake }
            }
            WriterMode::Thread => {
                work.start_clock();
                WriterHandle::Thread(Mutex::new(Some(spawn_writer(writer, shared.clone())?)))
            }
        };
        let inner = Inner { vfs, dir, shared, handle, work, voted_at: Mutex::default() };
        Ok(LogStore { inner: Arc::new(inner), streams_stubs: false })
    }

    /// Becomes `Some` when the log has stopped. The member must stop then.
    pub fn watch_fault(&self) -> watch::Receiver<Option<LogFault>> {
        self.inner.shared.watch_fault()
    }

    /// The writer's disk operation in progress. Always idle if the writer has no thread.
    pub fn work(&self) -> Arc<DiskActivity> {
        self.inner.work.clone()
    }

    /// The total length of the log's files.
    ///
    /// # Errors
    ///
    /// The fault, once the log has stopped.
    pub fn size_bytes(&self) -> io::Result<u64> {
        self.inner.shared.read(|state| Ok(state.files.values().map(|segment| segment.bytes).sum()))
    }

    /// Makes all queued operations durable and ends the writer. Every later call fails. Blocks for about one
    /// sync. Dropping the last handle does the same.
    ///
    /// # Errors
    ///
    /// The error that stopped the log, or that prevented the last records from becoming durable.
    pub fn close(&self) -> io::Result<()> {
        self.inner.close()
    }

    /// The last entry that is older than the newest segment and the `kept` segments before it, or is in a retired one.
    ///
    /// # Errors
    ///
    /// The fault, once the log has stopped.
    pub fn surplus(&self, kept: u64) -> io::Result<Option<u64>> {
        self.inner.shared.read(|state| Ok(state.contents.surplus(kept)))
    }

    /// The latest vote, which may not be durable yet.
    pub(super) fn latest_vote(&self) -> io::Result<Option<Vote>> {
        self.inner.shared.read(|state| Ok(state.contents.meta().vote))
    }

    /// The time since this process last finished saving a vote.
    pub(super) fn vote_age(&self) -> Option<Duration> {
        locked(&self.inner.voted_at).map(|at| at.elapsed())
    }

    /// Whether `id` is in the log, or was the last purged entry.
    pub(super) fn has(&self, id: LogId) -> bool {
        let term = self.inner.shared.read(|state| Ok(state.contents.term(id.index)));
        term.is_ok_and(|term| term == Some(id.leader_id.term))
    }

    /// Finds the first of `ids` (ascending) that conflicts with a committed entry at the same index, and
    /// returns `(local id, leader's id)`. Returns `None` for a stale leader: one whose `term` is older than
    /// this member's vote.
    pub(super) fn find_committed_conflict(
        &self,
        term: u64,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Option<(LogId, LogId)> {
        let found = self.inner.shared.read(|state| {
            let meta = state.contents.meta();
            let term_has_ended = meta.vote.is_some_and(|vote| vote.leader_id.term > term);
            let Some(committed) = meta.committed.filter(|_| !term_has_ended) else {
                return Ok(None);
            };
            let mut ids = ids.into_iter().take_while(|id| id.index <= committed.index);
            Ok(ids.find_map(|other| {
                let own = state.contents.term(other.index)?;
                let own = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(own), ..other };
                (own != other).then_some((own, other))
            }))
        });
        // A stopped log reports its own fault.
        found.ok().flatten()
    }

    /// Removes the entries up to `log_id`. An empty log continues after it.
    pub(super) fn remove_up_to(&self, log_id: LogId) -> io::Result<()> {
        self.submit(|contents| Ok(contents.purge(log_id).then_some(Operation::Purge(log_id))))
    }

    fn submit(
        &self,
        change: impl FnOnce(&mut contents::Contents) -> io::Result<Option<Operation>>,
    ) -> io::Result<()> {
        if self.inner.shared.submit(change)? {
            match &self.inner.handle {
                WriterHandle::Thread(_) => {}
                WriterHandle::Inline(writer) => run_inline(writer, &self.inner.shared),
                WriterHandle::Task { wake, .. } => wake.notify_one(),
            }
        }
        Ok(())
    }

    /// The entries of `begin..end`: as many as fit into `limit_bytes`, but at least one.
    async fn read(&self, begin: u64, end: u64, limit_bytes: usize) -> io::Result<Vec<LogEntry>> {
        let shared = &self.inner.shared;
        let (found, files) = shared.read(|state| {
            let found = state.contents.find(begin, end, limit_bytes);
            // Takes the handles under the same lock, so that no purge can happen in between.
            let files: read::Files = match (found.located.first(), found.located.last()) {
                (Some((_, first)), Some((_, last))) => state
                    .files
                    .range(first.segment..=last.segment)
                    .map(|(sequence, segment)| (*sequence, segment.file.clone()))
                    .collect(),
                _ => read::Files::new(),
            };
            Ok((found, files))
        })?;
        if found.located.is_empty() {
            return Ok(found.cached);
        }
        let located = found.located;
        // Few reads need a thread: only those for members that are behind miss the cache, and they are large.
        let is_simulated = !matches!(self.inner.handle, WriterHandle::Thread(_));
        match blocking(is_simulated, move || Ok(read::fetch(&located, &files))).await? {
            Ok(mut entries) => {
                entries.extend(found.cached);
                Ok(entries)
            }
            Err(error) => {
                // An intact, durable record cannot be read any more, so this disk cannot be trusted.
                shared.fail(&error);
                Err(error)
            }
        }
    }
}

impl Inner {
    fn close(&self) -> io::Result<()> {
        self.shared.close();
        match &self.handle {
            WriterHandle::Thread(thread) => {
                let thread = locked(thread).take();
                match thread.map(JoinHandle::join) {
                    None => Ok(()),
                    Some(Ok(result)) => result,
                    Some(Err(_)) => Err(io::Error::other("the raft log's writer panicked")),
                }
            }
            WriterHandle::Inline(writer) | WriterHandle::Task { writer, .. } => {
                run_inline(writer, &self.shared);
                if let WriterHandle::Task { wake, .. } = &self.handle {
                    wake.notify_one();
                }
                let writer = locked(writer).take();
                writer.map_or(Ok(()), |writer| finish(*writer, &self.shared))
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let is_reported = self.shared.fault().is_some();
        if let Err(error) = self.close()
            && !is_reported
        {
            tracing::error!(%error, "closing the raft log");
        }
    }
}

fn inline(writer: Writer) -> InlineWriter {
    Arc::new(Mutex::new(Some(Box::new(writer))))
}

/// Runs all queued operations.
fn run_inline(writer: &InlineWriter, shared: &Shared) {
    let mut writer = locked(writer);
    let Some(writer) = writer.as_mut() else { return };
    let operations = shared.take(usize::MAX);
    if !operations.is_empty() {
        writer.run(operations, shared);
    }
}

/// Runs one batch after another, each after the time that the simulated disk takes for it.
async fn run_simulated_writer(
    vfs: Arc<dyn Vfs>,
    writer: InlineWriter,
    shared: Arc<Shared>,
    wake: Arc<Notify>,
) {
    while locked(&writer).is_some() {
        if shared.is_idle() {
            wake.notified().await;
            continue;
        }
        let Some(limit_bytes) = with_writer(&writer, |writer| writer.batch_limit()) else { return };
        let bytes = shared.next_batch_bytes(limit_bytes) as u64;
        let mut time = vfs.simulated_time().unwrap_or_default();
        // The seal of a vote takes a second sync.
        let seal_time = if shared.has_vote() { time } else { Duration::ZERO };
        if let Some(bytes_per_second) = vfs.simulated_rate() {
            time += Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        }
        with_writer(&writer, |writer| writer.begin_simulated_sync(bytes));
        tokio::time::sleep(time).await;
        if !seal_time.is_zero() {
            with_writer(&writer, |writer| writer.begin_simulated_sync(0));
            tokio::time::sleep(seal_time).await;
        }
        with_writer(&writer, |writer| {
            writer.record_sync_time(bytes, time);
            writer.run(shared.take(limit_bytes), &shared);
        });
    }
}

/// `None` once the writer is closed.
fn with_writer<T>(writer: &InlineWriter, work: impl FnOnce(&mut Writer) -> T) -> Option<T> {
    locked(writer).as_deref_mut().map(work)
}

#[allow(clippy::disallowed_methods, reason = "the log writer's thread; a simulation drives inline")]
fn spawn_writer(writer: Writer, shared: Arc<Shared>) -> io::Result<JoinHandle<io::Result<()>>> {
    thread::Builder::new()
        .name("raft-log".to_owned())
        .spawn(move || write_until_closed(writer, &shared))
}

fn write_until_closed(mut writer: Writer, shared: &Shared) -> io::Result<()> {
    // A bug in the writer must stop the member, not leave it waiting.
    let _guard = DropGuard::new(shared, |shared| {
        if thread::panicking() {
            shared.fail(&io::Error::other("the raft log's writer panicked"));
        }
    });
    while let Some(operations) = shared.wait(writer.batch_limit()) {
        writer.run(operations, shared);
    }
    finish(writer, shared)
}

/// Seals the log on a clean shutdown, so that recovery cannot mistake earlier damage for a torn write.
fn finish(mut writer: Writer, shared: &Shared) -> io::Result<()> {
    match shared.fault() {
        Some(fault) => Err(io::Error::new(fault.kind(), fault)),
        None => {
            let sealed = writer.seal();
            writer.work().end();
            sealed
        }
    }
}

impl RaftLogReader<Raft> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let (begin, end) = read::bounds(range);
        self.read(begin, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.latest_vote()
    }

    async fn limited_get_log_entries(&mut self, begin: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.read(begin, end, READ_LIMIT_BYTES).await
    }

    /// Unlike the default implementation, this holds at most about 1 MiB of the range in memory. A member
    /// that was down may have a million entries to apply.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<LogEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (begin, end) = read::bounds(range);
        let within = self.inner.shared.read(|state| {
            let first = state.contents.first_index();
            let next = state.contents.meta().next_index().unwrap_or(first);
            Ok((begin.max(first), end.min(next)))
        });
        let store = self.clone();
        let pieces = stream::try_unfold((store, within), |(store, within)| async move {
            let (begin, end) = within?;
            if begin >= end {
                return Ok(None);
            }
            let mut entries = store.read(begin, end, READ_LIMIT_BYTES).await?;
            if store.streams_stubs {
                entries.iter_mut().for_each(stubs::stub_if_large);
            }
            match (entries.first(), entries.last()) {
                (Some(first), Some(last)) if first.log_id.index == begin => {
                    let rest = Ok((last.log_id.index + 1, end));
                    Ok(Some((stream::iter(entries.into_iter().map(Ok)), (store, rest))))
                }
                _ => Err(io::Error::other(format!(
                    "entry {begin} was removed from the log while it was being read"
                ))),
            }
        });
        Box::pin(pieces.try_flatten())
    }
}

impl RaftLogStorage<Raft> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Raft>> {
        self.inner.shared.read(|state| {
            let meta = state.contents.meta();
            Ok(LogState { last_purged_log_id: meta.purged, last_log_id: meta.last })
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    /// Returns when the term and the candidate of `vote` are durable, and so are all earlier entries.
    ///
    /// openraft saves a vote again when its candidate has won, and meanwhile neither sends nor handles heartbeats. On a
    /// slow disk the voters would give up on the new leader, so that call returns at once. Raft needs only the term and
    /// the candidate, and the record precedes all entries of the term. If a crash loses it, the member is one that has
    /// voted and does not have the result yet. openraft restarts every former leader in that state.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let pending = Vote { committed: false, ..*vote };
        let is_result = vote.committed && self.latest_vote()? == Some(pending);
        let (durable, done) = oneshot::channel();
        self.submit(|contents| {
            contents.set_vote(*vote);
            Ok(Some(if is_result {
                Operation::Elected(*vote)
            } else {
                Operation::Vote(*vote, durable)
            }))
        })?;
        if !is_result {
            done.await.map_err(|_| io::Error::other("the raft log's writer ended"))??;
        }
        *locked(&self.inner.voted_at) = Some(Instant::now());
        Ok(())
    }

    /// Returns at once. The record is written with the next operation, in order. If a crash loses it, the
    /// next start takes longer, but no data is lost.
    async fn save_committed(&mut self, committed: Option<LogIdOf<Raft>>) -> io::Result<()> {
        self.submit(|contents| {
            contents.set_committed(committed);
            Ok(Some(Operation::Committed(committed)))
        })
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Raft>>> {
        self.inner.shared.read(|state| Ok(state.contents.meta().committed))
    }

    /// Returns when the entries are readable, and calls `flushed` when they are durable. Waits while
    /// `queue_bytes` of entries are waiting for the disk.
    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Raft>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let bytes = entries.iter().map(cost_bytes).sum();
        let reservation = self.inner.shared.reserve(bytes).await?;
        let permits = reservation.num_permits() as u32;
        self.submit(|contents| {
            let first_ticket = contents.append(&entries)?;
            // The writer returns the permits when the entries are written.
            reservation.forget();
            Ok(Some(Operation::Append { entries, first_ticket, permits, flushed }))
        })
    }

    /// Returns at once. Later entries become durable only together with the truncation.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.submit(|contents| {
            let changed = contents.truncate_after(last_log_id);
            Ok(changed.then_some(Operation::Truncate(last_log_id)))
        })
    }

    /// Returns at once. A file is removed when the purge is durable and covers all of the file's entries.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.remove_up_to(log_id)
    }
}
