//! The state that callers share with the writer: the log's contents, and a queue of operations that will
//! bring the files up to date.
//!
//! One lock protects both, so the queue has the same order as the changes to the contents. The lock is never
//! held during I/O or a callback.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use openraft::storage::IOFlushed;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot, watch};

use super::contents::{Contents, Location, Ticket};
use super::segment::SegmentId;
use crate::types::{LogEntry, LogId, Raft, Vote};
use holdfast_base::vfs::VfsFile;

/// The first error after which the files cannot be trusted. It stops the log permanently.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the raft log has stopped: {message}")]
pub struct LogFault {
    kind: io::ErrorKind,
    message: Arc<str>,
}

impl LogFault {
    fn new(error: &io::Error) -> LogFault {
        LogFault { kind: error.kind(), message: error.to_string().into() }
    }

    pub fn kind(&self) -> io::ErrorKind {
        self.kind
    }

    fn to_error(&self) -> io::Error {
        io::Error::new(self.kind, self.to_string())
    }
}

/// An operation for the writer.
pub enum Operation {
    Append {
        entries: Vec<LogEntry>,
        first_ticket: Ticket,
        permits: u32,
        flushed: IOFlushed<Raft>,
    },
    Vote(Vote, oneshot::Sender<io::Result<()>>),
    /// The candidate of the last vote has won.
    Elected(Vote),
    Committed(Option<LogId>),
    Truncate(Option<LogId>),
    Purge(LogId),
    /// Begins a new segment, and retires all others.
    Retire(oneshot::Sender<io::Result<()>>),
}

impl Operation {
    /// Reports the result to the caller that waits for it.
    pub fn complete(self, result: io::Result<()>) {
        match self {
            Operation::Append { flushed, .. } => flushed.io_completed(result),
            Operation::Vote(_, waiter) | Operation::Retire(waiter) => {
                // Fails if the caller no longer waits.
                let _ = waiter.send(result);
            }
            Operation::Elected(_)
            | Operation::Committed(_)
            | Operation::Truncate(_)
            | Operation::Purge(_) => {}
        }
    }

    pub fn permits(&self) -> usize {
        match self {
            Operation::Append { permits, .. } => *permits as usize,
            _ => 0,
        }
    }

    /// These records only speed up a restart, so they are written with the next operation.
    fn can_wait(&self) -> bool {
        matches!(self, Operation::Elected(_) | Operation::Committed(_))
    }
}

/// The file of a segment.
pub struct SegmentFile {
    pub id: SegmentId,
    pub file: Arc<dyn VfsFile>,
    /// Its length, including preallocated space.
    pub bytes: u64,
    /// Its records up to this offset are durable. Later ones may be too.
    pub durable_bytes: u64,
}

pub struct State {
    pub contents: Contents,
    /// The files that locations refer to. A file that was removed can still be read through its handle.
    pub files: BTreeMap<u64, SegmentFile>,
    /// The files of the segments before this one are removed, or about to be.
    pub needed_from: u64,
    operations: Vec<Operation>,
    closed: bool,
    fault: Option<LogFault>,
}

impl State {
    /// Removes a batch from the front of the queue: at most `limit_bytes` of entries, but at least one
    /// operation.
    fn take_batch(&mut self, limit_bytes: usize) -> Vec<Operation> {
        let rest = self.operations.split_off(self.batch_length(limit_bytes));
        std::mem::replace(&mut self.operations, rest)
    }

    fn batch_length(&self, limit_bytes: usize) -> usize {
        let mut bytes = 0;
        let fits = |operation: &&Operation| {
            bytes += operation.permits();
            bytes <= limit_bytes
        };
        let count = self.operations.iter().take_while(fits).count();
        count.max(1).min(self.operations.len())
    }

    fn check(&self) -> io::Result<()> {
        match &self.fault {
            Some(fault) => Err(fault.to_error()),
            None if self.closed => Err(closed()),
            None => Ok(()),
        }
    }
}

pub struct Shared {
    state: Mutex<State>,
    wake: Condvar,
    capacity: Semaphore,
    capacity_bytes: u32,
    fault: watch::Sender<Option<LogFault>>,
}

impl Shared {
    pub fn new(
        contents: Contents,
        files: BTreeMap<u64, SegmentFile>,
        capacity_bytes: u32,
    ) -> Shared {
        let state = State {
            contents,
            files,
            needed_from: 0,
            operations: Vec::new(),
            closed: false,
            fault: None,
        };
        Shared {
            state: Mutex::new(state),
            wake: Condvar::new(),
            capacity: Semaphore::new(capacity_bytes as usize),
            capacity_bytes,
            fault: watch::Sender::new(None),
        }
    }

    /// Waits for `bytes` of queue capacity. A request larger than the whole queue waits until the queue is
    /// empty.
    pub async fn reserve(&self, bytes: usize) -> io::Result<SemaphorePermit<'_>> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.capacity_bytes);
        match self.capacity.acquire_many(permits).await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.read(|_| Ok(())).err().unwrap_or_else(closed)),
        }
    }

    /// Changes the contents, and queues the operation that makes the same change to the files, if one is
    /// necessary. Returns whether the writer must run.
    pub fn submit(
        &self,
        change: impl FnOnce(&mut Contents) -> io::Result<Option<Operation>>,
    ) -> io::Result<bool> {
        let mut state = self.lock();
        state.check()?;
        let Some(operation) = change(&mut state.contents)? else { return Ok(false) };
        let can_wait = operation.can_wait();
        match state.operations.last_mut() {
            // Only the newest commit index matters. Replacing the previous one also keeps the queue bounded.
            Some(last @ Operation::Committed(_))
                if matches!(operation, Operation::Committed(_)) =>
            {
                *last = operation
            }
            _ => state.operations.push(operation),
        }
        drop(state);
        if !can_wait {
            self.wake.notify_one();
        }
        Ok(!can_wait)
    }

    /// Reads the state, unless the log has stopped.
    pub fn read<T>(&self, inspect_fn: impl FnOnce(&State) -> io::Result<T>) -> io::Result<T> {
        let state = self.lock();
        state.check()?;
        inspect_fn(&state)
    }

    /// For the writer: waits for the next batch. `None` when the log is closed and the queue is empty.
    /// `limit_bytes`: see [`State::take_batch`].
    pub fn wait(&self, limit_bytes: usize) -> Option<Vec<Operation>> {
        let mut state = self.lock();
        loop {
            if state.operations.iter().any(|operation| !operation.can_wait()) {
                break;
            }
            if state.closed {
                if state.operations.is_empty() {
                    return None;
                }
                break;
            }
            state = self.wake.wait(state).expect(UNPOISONED);
        }
        Some(state.take_batch(limit_bytes))
    }

    /// For the writer: whether all queued operations can wait.
    pub fn is_idle(&self) -> bool {
        self.lock().operations.iter().all(Operation::can_wait)
    }

    /// For the writer: the next batch of the operations that are queued now.
    pub fn take(&self, limit_bytes: usize) -> Vec<Operation> {
        self.lock().take_batch(limit_bytes)
    }

    /// Whether a vote is queued.
    pub fn has_vote(&self) -> bool {
        self.lock().operations.iter().any(|operation| matches!(operation, Operation::Vote(..)))
    }

    /// The bytes of entries in the next batch.
    pub fn next_batch_bytes(&self, limit_bytes: usize) -> usize {
        let state = self.lock();
        let count = state.batch_length(limit_bytes);
        state.operations[..count].iter().map(Operation::permits).sum()
    }

    /// For the writer: records the locations of written entries, and releases their queue capacity. The newest segment is
    /// durable up to `durable_bytes`.
    pub fn written(
        &self,
        placed: impl IntoIterator<Item = (u64, Ticket, Location)>,
        permits: usize,
        durable_bytes: u64,
    ) {
        let mut state = self.lock();
        if let Some(mut newest) = state.files.last_entry() {
            newest.get_mut().durable_bytes = durable_bytes;
        }
        for (index, ticket, location) in placed {
            state.contents.set_location(index, ticket, location);
        }
        state.contents.evict();
        drop(state);
        self.capacity.add_permits(permits);
    }

    pub fn add_file(&self, file: SegmentFile) {
        self.lock().files.insert(file.id.sequence, file);
    }

    pub fn retire_before(&self, sequence: u64) {
        self.lock().contents.retired_before = sequence;
    }

    pub fn begin_removal(&self, sequence: u64) {
        self.lock().needed_from = sequence + 1;
    }

    pub fn remove_file(&self, sequence: u64) {
        self.lock().files.remove(&sequence);
    }

    /// Stops the log permanently. Pending and later calls fail with `error`.
    pub fn fail(&self, error: &io::Error) {
        let mut state = self.lock();
        let fault = state.fault.get_or_insert_with(|| LogFault::new(error)).clone();
        let abandoned = std::mem::take(&mut state.operations);
        // Set the fault before any caller receives the error. Raft stops because of it, and the member then
        // reads the fault.
        self.fault.send_if_modified(|known| {
            let first = known.is_none();
            known.get_or_insert_with(|| fault.clone());
            first
        });
        drop(state);
        self.capacity.close();
        self.wake.notify_one();
        for operation in abandoned {
            operation.complete(Err(fault.to_error()));
        }
    }

    pub fn fault(&self) -> Option<LogFault> {
        self.lock().fault.clone()
    }

    pub fn watch_fault(&self) -> watch::Receiver<Option<LogFault>> {
        self.fault.subscribe()
    }

    /// Refuses new operations. The writer ends when it has run the queued ones.
    pub fn close(&self) {
        self.lock().closed = true;
        self.capacity.close();
        self.wake.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A poisoned lock means that a change is half done. `check` cannot detect that, so propagate the
        // panic, which stops the member.
        self.state.lock().expect(UNPOISONED)
    }
}

const UNPOISONED: &str = "no other thread panicked while it changed the log's contents";

fn closed() -> io::Error {
    io::Error::other("the raft log is closed")
}
