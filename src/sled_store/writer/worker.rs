//! The side of the state writer that owns the engine.

use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::thread;
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{Message, Shared, StorageFault, WriterOptions, weight};
use crate::defect::{catch_panic, is_defect};
use crate::{Engine, FlatBatch};
use holdfast_base::metrics::return_unused_memory;

/// Smaller flushes measure the latency of the disk, not its throughput.
const MIN_MEASURED_BYTES: u64 = 1 << 20;

/// Unused memory is returned before a batch of this weight. Only deletes of very many keys and the largest requests reach
/// it, and the engine needs the memory that the applier has just freed.
const LARGE_BATCH_BYTES: usize = 16 << 20;

/// The engine has failed or was returned, so the worker stops. A fault is published before this value is
/// returned, so a caller that gets no response can read it.
pub(super) struct Stopped;

pub(super) struct Worker {
    engine: Condition,
    options: WriterOptions,
    pub shared: Arc<Shared>,
    /// The highest index applied, durable or not.
    applied: u64,
    unflushed_bytes: usize,
    /// The callers that wait for the next flush.
    flushes: Vec<oneshot::Sender<u64>>,
}

enum Condition {
    Sound(Box<dyn Engine>),
    /// It is closed, and another will replace it.
    Defective(StorageFault),
    /// It was returned, or has failed.
    Gone,
}

impl Worker {
    pub fn new(
        engine: Box<dyn Engine>,
        applied: u64,
        options: WriterOptions,
        shared: Arc<Shared>,
    ) -> Worker {
        let engine = Condition::Sound(engine);
        Worker { engine, options, shared, applied, unflushed_bytes: 0, flushes: Vec::new() }
    }

    /// The main loop of the thread. Ends when the handle is dropped, the engine is returned, or a fault occurs.
    // Only the timing of flushes depends on this clock, and no result depends on that timing.
    #[allow(clippy::disallowed_methods)]
    pub fn run(&mut self, messages: &mpsc::Receiver<Message>) {
        let mut unflushed_since = None;
        let mut next = None;
        let mut has_backlog = false;
        loop {
            let message = match (next.take(), unflushed_since) {
                (Some(message), _) => Ok(message),
                (None, None) => messages.recv().map_err(|_| RecvTimeoutError::Disconnected),
                (None, Some(since)) => {
                    let deadline: Instant = since + self.options.flush_interval;
                    messages.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                }
            };
            let step = match message {
                Ok(Message::Batch { index, batch, permit }) => {
                    let mut merged = MergedBatch::new(index, batch, permit);
                    if !has_backlog {
                        // Sending a batch does not unpark this thread; other messages do.
                        thread::park_timeout(self.options.linger);
                    }
                    next = merged.merge_queued(messages, self.options.merge_bytes);
                    has_backlog = merged.weight >= self.options.merge_bytes;
                    unflushed_since.get_or_insert_with(Instant::now);
                    self.apply(merged)
                }
                Ok(message) => self.handle(message),
                Err(RecvTimeoutError::Timeout) => self.flush(),
                // The handle was dropped, but all batches sent before must be written.
                Err(RecvTimeoutError::Disconnected) => self.flush().and(Err(Stopped)),
            };
            if step.is_err() || matches!(self.engine, Condition::Gone) {
                return;
            }
            if unflushed_since.is_some_and(|since| since.elapsed() >= self.options.flush_interval) {
                if self.flush().is_err() {
                    return;
                }
                // After a defect the changes stay unflushed.
                unflushed_since = Some(Instant::now());
            }
            if self.unflushed_bytes == 0 {
                unflushed_since = None;
            }
        }
    }

    /// A response cannot be sent if its caller was cancelled, which does not matter.
    pub fn handle(&mut self, message: Message) -> Result<(), Stopped> {
        match message {
            Message::Batch { index, batch, permit } => {
                self.apply(MergedBatch::new(index, batch, permit))?;
            }
            Message::Flush { done } => {
                self.flushes.push(done);
                self.flush()?;
            }
            Message::Replace { engine, index, old } => {
                self.shared.defect.send_replace(None);
                _ = old.send(self.replace(engine, index)?);
            }
            Message::Rewrite { index, write } => match catch_panic(|| write(&self.shared.work)) {
                Ok(engine) => _ = self.replace(engine, index)?,
                Err(error) => {
                    let message =
                        format!("rewriting it after an engine failure has failed: {error}");
                    return Err(self.fail(StorageFault { kind: error.kind(), message }));
                }
            },
            Message::Written { .. } if matches!(self.engine, Condition::Gone) => {
                return Err(Stopped);
            }
            Message::Written { done } => _ = done.send(()),
            Message::Close { engine } => {
                self.flush()?;
                self.shared.capacity.close();
                match mem::replace(&mut self.engine, Condition::Gone) {
                    Condition::Sound(sound) => _ = engine.send(sound),
                    Condition::Defective(defect) => return Err(self.fail(defect)),
                    Condition::Gone => return Err(Stopped),
                }
            }
        }
        Ok(())
    }

    /// Returns the former engine, unless it had a defect.
    fn replace(
        &mut self,
        engine: Box<dyn Engine>,
        index: u64,
    ) -> Result<Option<Box<dyn Engine>>, Stopped> {
        let former = match mem::replace(&mut self.engine, Condition::Gone) {
            Condition::Sound(former) => Some(former),
            Condition::Defective(_) => None,
            Condition::Gone => return Err(Stopped),
        };
        self.shared.is_rewriting.store(false, Ordering::Relaxed);
        // Flush in any case, because the code that built the engine may not have done it.
        (self.engine, self.applied, self.unflushed_bytes) = (Condition::Sound(engine), index, 1);
        self.flush()?;
        Ok(former)
    }

    fn apply(&mut self, merged: MergedBatch) -> Result<(), Stopped> {
        let MergedBatch { first_index, index, parts, weight, permit } = merged;
        let applied = self.applied;
        if weight >= LARGE_BATCH_BYTES {
            return_unused_memory();
        }
        self.shared.work.begin(weight as u64);
        self.call(|engine| {
            if first_index < applied {
                let text =
                    format!("a batch of index {first_index} was queued after index {applied}");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
            engine.write_flat(&parts)
        })?;
        self.shared.work.end();
        drop((parts, permit));
        self.applied = index;
        self.unflushed_bytes += weight;
        if self.unflushed_bytes >= self.options.flush_bytes { self.flush() } else { Ok(()) }
    }

    /// Makes all batches durable and answers the callers that wait for that, unless the engine has a defect.
    fn flush(&mut self) -> Result<(), Stopped> {
        if self.unflushed_bytes > 0 {
            self.flush_engine()?;
        }
        if self.call(|_| Ok(()))?.is_some() {
            self.flushes.drain(..).for_each(|done| _ = done.send(self.applied));
        }
        Ok(())
    }

    fn flush_engine(&mut self) -> Result<(), Stopped> {
        let observer = self.options.flush_observer.clone();
        let bytes = self.unflushed_bytes as u64;
        self.shared.work.begin(bytes);
        let size_bytes = self.call(|engine| {
            match observer {
                Some(observer) => {
                    let started = now();
                    engine.flush()?;
                    observer(started.elapsed());
                }
                None => engine.flush()?,
            }
            Ok(engine.size_bytes())
        })?;
        let took = self.shared.work.elapsed();
        self.shared.work.end();
        let Some(size_bytes) = size_bytes else { return Ok(()) };
        if let Some(took) = took.filter(|_| bytes >= MIN_MEASURED_BYTES) {
            self.shared.work.record_throughput(bytes, took);
        }
        self.shared.size_bytes.store(size_bytes, Ordering::Relaxed);
        self.unflushed_bytes = 0;
        self.shared.durable.send_replace(self.applied);
        Ok(())
    }

    /// All access to the engine goes through here. Returns `None` if it has a defect that will be cured.
    fn call<T>(
        &mut self,
        work: impl FnOnce(&mut dyn Engine) -> io::Result<T>,
    ) -> Result<Option<T>, Stopped> {
        let has_cure = !self.shared.defect.is_closed();
        let error = match &mut self.engine {
            Condition::Sound(engine) => match catch_panic(|| work(engine.as_mut())) {
                Ok(value) => return Ok(Some(value)),
                Err(error) => error,
            },
            Condition::Defective(_) if has_cure => return Ok(None),
            Condition::Defective(defect) => {
                let defect = defect.clone();
                return Err(self.fail(defect));
            }
            Condition::Gone => return Err(Stopped),
        };
        let fault = StorageFault { kind: error.kind(), message: error.to_string() };
        if !has_cure || !is_defect(&error) {
            return Err(self.fail(fault));
        }
        tracing::error!(%error, "the storage engine has failed; writing a new state from memory");
        self.engine = Condition::Defective(fault.clone());
        self.shared.is_rewriting.store(true, Ordering::Relaxed);
        self.shared.defect.send_replace(Some(fault));
        Ok(None)
    }

    fn fail(&mut self, fault: StorageFault) -> Stopped {
        self.shared.fault.send_replace(Some(fault));
        self.shared.capacity.close();
        self.engine = Condition::Gone;
        self.flushes.clear();
        Stopped
    }
}

#[allow(clippy::disallowed_methods, reason = "only used by an observer; simulations have none")]
fn now() -> Instant {
    Instant::now()
}

/// Consecutive batches of the queue, merged into one.
struct MergedBatch {
    first_index: u64,
    index: u64,
    parts: Vec<FlatBatch>,
    weight: usize,
    /// The queue capacity that the batches occupy until they are applied.
    permit: OwnedSemaphorePermit,
}

impl MergedBatch {
    fn new(index: u64, batch: FlatBatch, permit: OwnedSemaphorePermit) -> MergedBatch {
        MergedBatch {
            first_index: index,
            index,
            weight: weight(&batch),
            parts: vec![batch],
            permit,
        }
    }

    /// Merges queued batches without waiting, up to `limit_bytes`. Returns the first message that cannot be
    /// merged.
    fn merge_queued(
        &mut self,
        messages: &mpsc::Receiver<Message>,
        limit_bytes: usize,
    ) -> Option<Message> {
        while self.weight < limit_bytes {
            match messages.try_recv() {
                // A wrong order is left to `apply`, which reports it as a fault.
                Ok(Message::Batch { index, batch, permit }) if index < self.index => {
                    return Some(Message::Batch { index, batch, permit });
                }
                Ok(Message::Batch { index, batch, permit }) => {
                    self.weight += weight(&batch);
                    self.index = index;
                    self.parts.push(batch);
                    self.permit.merge(permit);
                }
                Ok(message) => return Some(message),
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => return None,
            }
        }
        None
    }
}
