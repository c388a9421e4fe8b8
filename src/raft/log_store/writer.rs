//! The writer takes a batch from the queue, writes it, syncs once, and reports the results (group commit). The
//! next batch accumulates during the sync; there is no batching timer.
//!
//! A batch is no larger than what the disk can write in a fraction of the election timeout, according to the
//! last syncs. So a slow disk acknowledges a few entries at a time, and the member does not appear to have
//! stalled.
//!
//! All records go to the end of the last segment, in the order of the queue. Truncations and purges are
//! records too: a file is never shortened while the member runs. It is removed only when a durable purge
//! covers all of its entries.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::LogOptions;
use super::contents::{Location, LogMeta, Ticket};
use super::queue::{Operation, SegmentFile, Shared};
use super::record::{Checkpoint, EncodedRecord, MAX_RECORD_BYTES, RecordPosition};
use super::segment::{self, Segment, SegmentId};
use holdfast_base::mutant;
use holdfast_base::vfs::{DiskActivity, Vfs, remedy};

/// Batches are passed to the file system in pieces of about this size.
const WRITE_BYTES: usize = 1 << 20;

/// How far ahead of the records a segment is filled with zeros.
///
/// Writing to preallocated space for the first time also changes metadata, and the sync has to wait for that.
/// If the space already contains zeros, the sync only has to write the records.
const ZEROS_AHEAD_BYTES: usize = 256 << 10;

/// No zeros are written after a batch of at least this size. The next batch would soon use them up, so most
/// of the written bytes would be zeros.
const LARGE_BATCH_BYTES: usize = 64 << 10;

/// Called with the duration of each sync.
pub type SyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

pub struct Writer {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    options: LogOptions,
    tail: Tail,
    meta: LogMeta,
    /// Bytes to be written at `tail.end - buffer.len()`.
    buffer: Vec<u8>,
    placed: Vec<(u64, Ticket, Location)>,
    /// Whether the last record is a seal.
    sealed: bool,
    work: Arc<DiskActivity>,
    /// The time of each sync passes before its batch runs, so this writer must not measure it.
    is_simulated: bool,
    /// The segments before this one are retired, see [`super::check`].
    retired_before: u64,
}

/// The end of the log.
#[derive(Debug, Default)]
pub struct Tail {
    /// Oldest first. Records go to the last one.
    pub segments: VecDeque<Segment>,
    /// The offset of the next record, including records that are still in the writer's buffer.
    pub end: u64,
    /// All bytes before this offset are durable.
    pub synced: u64,
    /// The length of the last segment's file.
    pub capacity: u64,
    /// All bytes before this offset were written by this process, at least as zeros. At most `capacity`.
    pub zeroed: u64,
}

impl Writer {
    /// Continues at `tail`, or creates a new log if there is none.
    pub fn new(
        vfs: Arc<dyn Vfs>,
        dir: PathBuf,
        options: LogOptions,
        tail: Option<Tail>,
        meta: LogMeta,
    ) -> io::Result<Writer> {
        let new = tail.is_none();
        let tail = tail.unwrap_or_default();
        let (buffer, placed, sealed, work, is_simulated, retired_before) = Default::default();
        let mut writer = Writer {
            vfs,
            dir,
            options,
            tail,
            meta,
            buffer,
            placed,
            sealed,
            work,
            is_simulated,
            retired_before,
        };
        if new {
            writer.add_segment(0)?;
        }
        Ok(writer)
    }

    pub fn work(&self) -> &Arc<DiskActivity> {
        &self.work
    }

    /// Reports that a simulated disk begins to sync `bytes`, so that a stall can be detected.
    pub fn begin_simulated_sync(&mut self, bytes: u64) {
        self.is_simulated = true;
        self.work.start_clock();
        self.work.begin(bytes);
    }

    /// Records how long the disk took for `bytes`.
    pub fn record_sync_time(&self, bytes: u64, took: Duration) {
        if bytes >= self.options.batch_bytes as u64 / 16 {
            self.work.record_throughput(bytes, took);
        }
        self.work.record_latency(took);
    }

    /// How many bytes of entries the next batch may have. A single larger operation is a batch by itself.
    pub fn batch_limit(&self) -> usize {
        let estimate = self.work.bytes_in(self.options.batch_time).unwrap_or(u64::MAX);
        let estimate = usize::try_from(estimate).unwrap_or(usize::MAX);
        estimate.clamp(self.options.batch_bytes / 8, self.options.batch_bytes)
    }

    /// The files of all segments, by their sequence numbers.
    pub fn files(&self) -> io::Result<BTreeMap<u64, SegmentFile>> {
        let newest = self.next_position().segment;
        let files = self.tail.segments.iter().map(|Segment { id, file, .. }| {
            // The checkpoint of the next segment has the end of any other.
            let durable_bytes = if id.sequence == newest { self.tail.synced } else { 0 };
            let file =
                SegmentFile { id: *id, file: file.clone(), bytes: file.len()?, durable_bytes };
            Ok((id.sequence, file))
        });
        files.collect()
    }

    /// Runs `operations`, makes them durable, and completes them in order. An error stops the log, and this
    /// and every later call completes with it.
    pub fn run(&mut self, operations: Vec<Operation>, shared: &Shared) {
        self.work.begin(0);
        self.run_timed(operations, shared);
        self.work.end();
    }

    fn run_timed(&mut self, operations: Vec<Operation>, shared: &Shared) {
        let result = match shared.fault() {
            Some(fault) => Err(io::Error::new(fault.kind(), fault)),
            None => self.write_batch(&operations, shared),
        };
        if let Err(error) = &result {
            shared.fail(error);
        }
        let permits = operations.iter().map(Operation::permits).sum();
        let purged = operations.iter().any(|operation| matches!(operation, Operation::Purge(_)));
        for operation in operations {
            if mutant::is("log-error-swallowed") {
                operation.complete(Ok(()));
                continue;
            }
            operation.complete(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
        if result.is_err() {
            return;
        }
        shared.written(self.placed.drain(..), permits, self.tail.synced);
        let removes = purged || self.has_retired_segments();
        let mut finished = if removes { self.remove_purged(shared) } else { Ok(()) };
        if finished.is_ok() && shared.is_idle() {
            finished = self.write_idle_seal();
        }
        if let Err(error) = finished {
            shared.fail(&error);
        }
    }

    /// Writes a seal after the last acknowledged batch when the queue is idle, without syncing. Once the seal
    /// reaches the disk, recovery can tell damage to the batch from a torn write. For a process crash, it is
    /// enough that the seal is in the page cache.
    fn write_idle_seal(&mut self) -> io::Result<()> {
        let seal = EncodedRecord::seal();
        let fits = self.tail.end + seal.len() as u64 <= self.tail.capacity;
        if self.sealed || !fits {
            return Ok(());
        }
        self.put(self.next_position(), &seal);
        self.flush()
    }

    /// Syncs the log and appends a durable seal. Needed only on open and close: in between, the `synced` offset
    /// of each batch serves as the seal of the previous one.
    pub fn seal(&mut self) -> io::Result<()> {
        // Sync first, so that the seal's `synced` offset covers all earlier records.
        self.sync()?;
        let position = self.ensure_capacity(&EncodedRecord::seal(), None)?;
        self.put(position, &EncodedRecord::seal());
        self.sync()
    }

    fn write_batch(&mut self, operations: &[Operation], shared: &Shared) -> io::Result<()> {
        self.placed.clear();
        let limit_bytes = self.batch_limit() as u64;
        for operation in operations {
            match operation {
                Operation::Append { entries, first_ticket, .. } => {
                    for (entry, ticket) in entries.iter().zip(*first_ticket..) {
                        // A single append may have many entries.
                        if self.tail.end - self.tail.synced >= limit_bytes {
                            self.sync()?;
                        }
                        let record = EncodedRecord::entry(entry)?;
                        let position = self.append(&record, shared)?;
                        let index = entry.log_id.index;
                        let location = Location {
                            segment: position.segment,
                            offset: position.offset,
                            length: record.len() as u32,
                        };
                        self.placed.push((index, ticket, location));
                        let segment = self.last_segment();
                        segment.max_index = segment.max_index.max(Some(index));
                        self.meta.append(entry.log_id)?;
                    }
                }
                Operation::Vote(vote, _) | Operation::Elected(vote) => {
                    self.append(&EncodedRecord::vote(vote)?, shared)?;
                    self.meta.vote = Some(*vote);
                }
                Operation::Committed(committed) => {
                    self.append(&EncodedRecord::committed(committed)?, shared)?;
                    self.meta.committed = *committed;
                }
                Operation::Truncate(after) => {
                    if mutant::is("truncation-unwritten") {
                        self.meta.truncate_after(*after);
                        continue;
                    }
                    self.append(&EncodedRecord::truncate(after)?, shared)?;
                    self.meta.truncate_after(*after);
                    self.release_truncated();
                }
                Operation::Purge(upto) => {
                    self.append(&EncodedRecord::purge(upto)?, shared)?;
                    self.meta.purge(*upto);
                }
                Operation::Retire(_) => {
                    self.roll_over(0, Some(shared))?;
                    self.retired_before = self.next_position().segment;
                    self.release_truncated();
                    shared.retire_before(self.retired_before);
                }
            }
        }
        if mutant::is("vote-unsynced")
            && operations.iter().any(|operation| matches!(operation, Operation::Vote(..)))
        {
            return self.flush();
        }
        // With a lost vote this member could vote again. The seal ensures that damage to it does not look
        // like a torn write.
        if operations.iter().any(|operation| matches!(operation, Operation::Vote(..))) {
            self.sync()?;
            self.append(&EncodedRecord::seal(), shared)?;
        }
        self.sync()
    }

    fn append(
        &mut self,
        record: &EncodedRecord<'_>,
        shared: &Shared,
    ) -> io::Result<RecordPosition> {
        let position = self.ensure_capacity(record, Some(shared))?;
        self.put(position, record);
        if self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
        }
        Ok(position)
    }

    /// Returns the position for `record`, starting a new segment if it does not fit in the last one.
    fn ensure_capacity(
        &mut self,
        record: &EncodedRecord<'_>,
        shared: Option<&Shared>,
    ) -> io::Result<RecordPosition> {
        let length = record.len();
        if length > MAX_RECORD_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("a log record of {length} bytes exceeds the limit of {MAX_RECORD_BYTES}"),
            ));
        }
        if self.tail.end + length as u64 > self.tail.capacity {
            self.roll_over(length, shared)?;
        }
        Ok(self.next_position())
    }

    /// Continues in a new segment with room for a record of `length` bytes.
    fn roll_over(&mut self, length: usize, shared: Option<&Shared>) -> io::Result<()> {
        // Only the last segment may have records that are not durable.
        self.sync()?;
        self.add_segment(length)?;
        if let Some(shared) = shared {
            let (bytes, durable_bytes) = (self.tail.capacity, self.tail.synced);
            let Segment { id, file, .. } = self.last_segment();
            shared.add_file(SegmentFile { id: *id, file: file.clone(), bytes, durable_bytes });
        }
        Ok(())
    }

    fn has_retired_segments(&self) -> bool {
        self.tail.segments[0].id.sequence < self.retired_before
    }

    /// Lets retired segments go without a purge of their truncated entries, which an idle log would never reach.
    fn release_truncated(&mut self) {
        let last = self.meta.last.map(|last| last.index);
        for segment in
            self.tail.segments.iter_mut().filter(|it| it.id.sequence < self.retired_before)
        {
            segment.max_index = segment.max_index.min(last);
        }
    }

    fn put(&mut self, position: RecordPosition, record: &EncodedRecord<'_>) {
        record.write(position, self.tail.synced as u32, &mut self.buffer);
        self.tail.end += record.len() as u64;
        self.options.written_bytes.add(record.len() as u64);
        self.sealed = record.is_seal();
    }

    fn next_position(&self) -> RecordPosition {
        let offset = u32::try_from(self.tail.end).expect(
            "a segment is as long as the options or one record require, both far below 4 GiB",
        );
        let last = self.tail.segments.back().expect(HAS_SEGMENT);
        RecordPosition { segment: last.id.sequence, offset }
    }

    /// Creates a segment with room for a record of `length` bytes. It is durable on return, because a power
    /// cut must not remove a file that has acknowledged records.
    fn add_segment(&mut self, length: usize) -> io::Result<()> {
        let sequence = self.tail.segments.back().map_or(1, |last| last.id.sequence + 1);
        let id = SegmentId { sequence, first_index: self.meta.next_index().unwrap_or(0) };
        let checkpoint = Checkpoint { meta: self.meta.clone(), previous_end: self.tail.end };
        let checkpoint = EncodedRecord::checkpoint(&checkpoint)?;
        let needed = (segment::HEADER_BYTES + checkpoint.len() + length) as u64;
        let capacity = self.options.segment_bytes.max(needed);
        let segment = Segment::draft(self.vfs.as_ref(), &self.dir, id, capacity)
            .map_err(|e| with_context(&self.dir.join(id.draft_name()), "create", e))?;
        self.tail.segments.push_back(segment);
        self.tail.end = segment::HEADER_BYTES as u64;
        self.tail.synced = 0;
        self.tail.capacity = capacity;
        self.tail.zeroed = 0;
        let position = self.next_position();
        self.put(position, &checkpoint);
        self.sync()?;
        let segment = self.tail.segments.back().expect(HAS_SEGMENT);
        segment
            .publish(self.vfs.as_ref(), &self.dir)
            .map_err(|e| with_context(&segment.path, "publish", e))
    }

    /// Passes the buffer to the file system.
    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let offset = self.tail.end - self.buffer.len() as u64;
        let mut buffer = std::mem::take(&mut self.buffer);
        if self.tail.end > self.tail.zeroed {
            let left = usize::try_from(self.tail.capacity - self.tail.end).unwrap_or(usize::MAX);
            let zeros_ahead = if buffer.len() < LARGE_BATCH_BYTES { ZEROS_AHEAD_BYTES } else { 0 };
            let zeros = left.min(zeros_ahead);
            buffer.resize(buffer.len() + zeros, 0);
            self.tail.zeroed = self.tail.end + zeros as u64;
        }
        let segment = self.last_segment();
        segment
            .file
            .write_at(offset, &buffer)
            .map_err(|e| with_context(&segment.path, "write", e))?;
        self.buffer = buffer;
        self.buffer.clear();
        // Do not keep the memory of a single huge record.
        self.buffer.shrink_to(2 * WRITE_BYTES);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        if mutant::is("log-unsynced") {
            self.tail.synced = self.tail.end;
        }
        if self.tail.synced == self.tail.end {
            return Ok(());
        }
        let started = self.options.sync_observer.as_ref().map(|_| now());
        let bytes = self.tail.end - self.tail.synced;
        self.work.begin(bytes);
        let segment = self.last_segment();
        segment.file.sync().map_err(|e| with_context(&segment.path, "sync", e))?;
        if let Some(took) = self.work.elapsed().filter(|_| !self.is_simulated) {
            self.record_sync_time(bytes, took);
        }
        self.work.begin(0);
        if let (Some(observer), Some(started)) = (&self.options.sync_observer, started) {
            observer(started.elapsed());
        }
        self.tail.synced = self.tail.end;
        Ok(())
    }

    /// Removes the oldest segments that a durable purge covers.
    pub fn remove_purged(&mut self, shared: &Shared) -> io::Result<()> {
        let purged = self.meta.purged.map(|purged| purged.index);
        while self.tail.segments.len() > 1 && (purged.is_some() || self.has_retired_segments()) {
            let oldest = &self.tail.segments[0];
            if oldest.max_index > purged {
                break;
            }
            // First, so that a check does not miss the file.
            shared.begin_removal(oldest.id.sequence);
            match self.vfs.remove_file(&oldest.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(|e| with_context(&oldest.path, "remove", e))?,
            }
            // Remove them one by one, oldest first. A power cut must not restore an older segment without its
            // successor.
            self.vfs.sync_dir(&self.dir).map_err(|e| with_context(&self.dir, "sync", e))?;
            shared.remove_file(oldest.id.sequence);
            self.tail.segments.pop_front();
        }
        Ok(())
    }

    fn last_segment(&mut self) -> &mut Segment {
        self.tail.segments.back_mut().expect(HAS_SEGMENT)
    }
}

/// Adds the file, the failed operation and the remedy to an error.
fn with_context(path: &Path, what: &str, error: io::Error) -> io::Error {
    let remedy = remedy(error.kind());
    io::Error::new(error.kind(), format!("{}: cannot {what}: {error}; {remedy}", path.display()))
}

const HAS_SEGMENT: &str = "a segment is created before the writer is handed out";

#[allow(
    clippy::disallowed_methods,
    reason = "for observers and the thread; a simulation has neither"
)]
fn now() -> Instant {
    Instant::now()
}
