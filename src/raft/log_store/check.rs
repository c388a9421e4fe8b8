//! Checks the files of a running log as a start would, and replaces them if they are damaged.
//!
//! A check covers what was durable when it began. Those bytes never change, so it needs no lock. Only a purge can interfere, and
//! that is announced before it removes a file.
//!
//! Most entries are not in memory, so a damaged segment cannot be written again. It is *retired* instead: the log continues in a
//! new segment, whose checkpoint has the vote. The old files go with the first purge that covers their entries. So a repair
//! removes an entry only as any purge does, once a durable state contains it.

use std::collections::VecDeque;
use std::io;

use tokio::sync::oneshot;

use super::LogStore;
use super::contents::{Contents, LogMeta};
use super::queue::Operation;
use super::recover::{damage, replay_complete};
use super::segment::{Segment, SegmentId};

/// One step reads this much.
const STEP_BYTES: usize = 256 << 10;

/// A check under way. It keeps one segment in memory.
pub struct LogCheck {
    log: LogStore,
    /// The unchecked segments, each with the end of its durable records.
    pending: VecDeque<(SegmentId, u64)>,
    reading: Option<Reading>,
    /// The end of the previous segment, and the log's state there.
    previous: Option<(u64, LogMeta)>,
}

struct Reading {
    segment: Segment,
    /// As long as the file, with zeros after `read_bytes`.
    bytes: Vec<u8>,
    read_bytes: usize,
}

impl LogStore {
    /// # Errors
    ///
    /// The fault, once the log has stopped.
    pub fn begin_check(&self) -> io::Result<LogCheck> {
        let pending = self.inner.shared.read(|state| {
            Ok(state.files.values().map(|segment| (segment.id, segment.durable_bytes)).collect())
        })?;
        Ok(LogCheck { log: self.clone(), pending, reading: None, previous: None })
    }

    /// Continues the log in a new segment, and makes the entries in all others [surplus](LogStore::surplus).
    ///
    /// # Errors
    ///
    /// The fault, once the log has stopped.
    pub async fn retire_segments(&self) -> io::Result<()> {
        let (durable, done) = oneshot::channel();
        self.submit(|_| Ok(Some(Operation::Retire(durable))))?;
        done.await.map_err(|_| io::Error::other("the raft log's writer ended"))?
    }

    /// Whether a retired segment still exists.
    ///
    /// # Errors
    ///
    /// The fault, once the log has stopped.
    pub fn has_retired_segments(&self) -> io::Result<bool> {
        self.inner
            .shared
            .read(|state| Ok(state.files.range(..state.contents.retired_before).next().is_some()))
    }
}

impl LogCheck {
    /// Reads a little from the disk, or replays the segment that was read. Blocks. Returns true at the end of the check.
    ///
    /// # Errors
    ///
    /// `InvalidData` or `UnexpectedEof` for damage. Other errors say nothing about the files.
    pub fn step(&mut self) -> io::Result<bool> {
        let Some(&(id, durable_bytes)) = self.pending.front() else { return Ok(true) };
        if let Err(error) = self.advance(id, durable_bytes) {
            if self.log.inner.shared.read(|state| Ok(id.sequence >= state.needed_from))? {
                return Err(error);
            }
            // It was purged, so the next segment is the oldest.
            self.pending.pop_front();
            (self.reading, self.previous) = (None, None);
        }
        Ok(self.pending.is_empty())
    }

    fn advance(&mut self, id: SegmentId, durable_bytes: u64) -> io::Result<()> {
        let mut reading = self.reading.take().map_or_else(|| self.open(id), Ok)?;
        let Reading { segment, bytes, read_bytes } = &mut reading;
        // The writer may be changing the rest of the newest segment. In any other, a start demands zeros there.
        let is_newest = self.pending.len() == 1;
        let end = if is_newest { bytes.len().min(durable_bytes as usize) } else { bytes.len() };
        if *read_bytes < end {
            let step = &mut bytes[*read_bytes..end.min(*read_bytes + STEP_BYTES)];
            segment.file.read_exact_at(*read_bytes as u64, step)?;
            *read_bytes += step.len();
            self.reading = Some(reading);
            return Ok(());
        }
        let (previous_end, meta) = self.previous.take().unzip();
        let mut contents = Contents::new(meta.unwrap_or_default(), 0);
        let end = replay_complete(&mut contents, segment, bytes, previous_end)?;
        if end < durable_bytes {
            return Err(damage(&segment.path, end as usize, "a durable record is missing"));
        }
        self.previous = Some((end, contents.meta().clone()));
        self.pending.pop_front();
        Ok(())
    }

    fn open(&self, id: SegmentId) -> io::Result<Reading> {
        let (vfs, path) = (self.log.inner.vfs.as_ref(), self.log.inner.dir.join(id.file_name()));
        let file = match vfs.uncached().unwrap_or(vfs).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damage(&path, 0, "the file is missing"));
            }
            file => file?,
        };
        let bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        Ok(Reading { segment: Segment { id, path, file, max_index: None }, bytes, read_bytes: 0 })
    }
}
