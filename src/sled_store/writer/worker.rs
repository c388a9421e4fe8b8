//! The side of the state writer that owns the engine.

use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::thread;
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::check::{CheckStep, Pace};
use super::{Message, Shared, StorageFault, WriteState, WriterOptions, weight};
use crate::defect::{catch_panic, is_damage, is_defect};
use crate::watchdog::Watchdog;
use crate::{Engine, FlatBatch};
use holdfast_base::metrics::return_unused_memory;
use holdfast_base::vfs::{is_unreadable, without_advice};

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
    /// `None` if the engine runs on the caller's thread.
    watchdog: Option<Watchdog>,
    /// What the last check of this engine has found, if that may be damage.
    suspicion: Option<StorageFault>,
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
        let (unflushed_bytes, flushes, watchdog, suspicion) = Default::default();
        Worker { engine, options, shared, applied, unflushed_bytes, flushes, watchdog, suspicion }
    }

    /// Runs the engine on another thread from now on, which is abandoned if it spins.
    pub fn watch_engine(&mut self) {
        self.watchdog = Some(Watchdog::new(self.options.spin_limit));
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
            } else {
                unflushed_since.get_or_insert_with(Instant::now);
            }
        }
    }

    /// A response cannot be sent if its caller was cancelled, which does not matter.
    pub fn handle(&mut self, message: Message) -> Result<(), Stopped> {
        if message.is_urgent() {
            self.shared.urgent_messages.fetch_sub(1, Ordering::Relaxed);
        }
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
            Message::Rewrite { index, write } => self.rewrite(index, write)?,
            Message::Written { .. } if matches!(self.engine, Condition::Gone) => {
                return Err(Stopped);
            }
            Message::Written { done } => _ = done.send(()),
            Message::Check { done } => _ = done.send(self.check()?),
            Message::Condemn { done } => {
                if let Some(damage) = self.suspicion.take() {
                    self.declare_defect(damage)?;
                }
                _ = done.send(());
            }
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
        self.suspicion = None;
        // Flush in any case, because the code that built the engine may not have done it.
        (self.engine, self.applied, self.unflushed_bytes) = (Condition::Sound(engine), index, 1);
        self.flush()?;
        Ok(former)
    }

    fn apply(&mut self, merged: MergedBatch) -> Result<(), Stopped> {
        let MergedBatch { first_index, index, parts, weight, permit } = merged;
        let applied = self.applied;
        self.shared.work.begin(weight as u64);
        self.call(move |engine| {
            if weight >= LARGE_BATCH_BYTES {
                return_unused_memory();
            }
            if first_index < applied {
                let text =
                    format!("a batch of index {first_index} was queued after index {applied}");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
            engine.write_flat(&parts)
        })?;
        self.shared.work.end();
        drop(permit);
        self.applied = index;
        self.unflushed_bytes += weight;
        if self.unflushed_bytes >= self.options.flush_bytes { self.flush() } else { Ok(()) }
    }

    /// Makes all batches durable and answers the callers that wait for that, unless the engine has a defect.
    fn flush(&mut self) -> Result<(), Stopped> {
        if self.unflushed_bytes > 0 {
            self.flush_engine()?;
        }
        if self.is_sound()? {
            self.flushes.drain(..).for_each(|done| _ = done.send(self.applied));
        }
        Ok(())
    }

    fn flush_engine(&mut self) -> Result<(), Stopped> {
        let observer = self.options.flush_observer.clone();
        let bytes = self.unflushed_bytes as u64;
        self.shared.work.begin(bytes);
        let size_bytes = self.call(move |engine| {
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
        if self.suspicion.is_none() {
            self.shared.durable.send_replace(self.applied);
        }
        Ok(())
    }

    fn check(&mut self) -> Result<CheckStep, Stopped> {
        // A suspicion keeps the log from being purged, so it must be settled even under load.
        if self.shared.has_backlog() && self.suspicion.is_none() {
            return Ok(CheckStep::Unfinished);
        }
        self.flush()?;
        let mut pace = Pace::begin(self.shared.clone());
        self.shared.work.begin(0);
        let found = self.call(move |engine| Ok(engine.check(&mut || pace.proceeds())))?;
        self.shared.work.end();
        Ok(match found {
            None | Some(Ok(false)) => CheckStep::Unfinished,
            Some(Ok(true)) => {
                if self.suspicion.take().is_some() {
                    self.shared.durable.send_replace(self.applied);
                }
                CheckStep::Passed
            }
            Some(Err(error)) => {
                if is_damage(&error) || is_unreadable(&error) {
                    self.suspicion = Some(StorageFault::new(&error));
                }
                CheckStep::Failed(error)
            }
        })
    }

    fn rewrite(&mut self, index: u64, write: WriteState) -> Result<(), Stopped> {
        let shared = self.shared.clone();
        let written = self.run_watched(move || write(&shared.work));
        self.shared.work.end();
        match written {
            Ok(engine) => self.replace(engine, index).map(drop),
            // The only good copy of the state may be in memory, so the member must not stop.
            Err(error) => {
                let message = format!("rewriting it has failed: {error}");
                self.declare_defect(StorageFault { kind: error.kind(), message })
            }
        }
    }

    /// All access to the engine goes through here. Returns `None` if it has a defect that will be cured.
    fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut dyn Engine) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, Stopped> {
        if !self.is_sound()? {
            return Ok(None);
        }
        let Condition::Sound(mut engine) = mem::replace(&mut self.engine, Condition::Gone) else {
            unreachable!("it is sound")
        };
        let done = self.run_watched(move || {
            let value = catch_panic(|| work(engine.as_mut()))?;
            Ok((engine, value))
        });
        match done {
            Ok((engine, value)) => {
                self.engine = Condition::Sound(engine);
                Ok(Some(value))
            }
            Err(error) if is_defect(&error) => {
                self.declare_defect(StorageFault::new(&error)).map(|()| None)
            }
            Err(error) => Err(self.fail(StorageFault::new(&error))),
        }
    }

    fn run_watched<T: Send + 'static>(
        &mut self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match &mut self.watchdog {
            Some(watchdog) => watchdog.run(job),
            None => catch_panic(job),
        }
    }

    /// False if the engine has a defect that will be cured.
    fn is_sound(&mut self) -> Result<bool, Stopped> {
        match &self.engine {
            Condition::Sound(_) => Ok(true),
            Condition::Defective(_) if !self.shared.defect.is_closed() => Ok(false),
            Condition::Defective(defect) => Err(self.fail(defect.clone())),
            Condition::Gone => Err(Stopped),
        }
    }

    /// Closes the engine, and asks for a new state. If none can come, the defect is a fault.
    fn declare_defect(&mut self, defect: StorageFault) -> Result<(), Stopped> {
        if self.shared.defect.is_closed() {
            return Err(self.fail(defect));
        }
        let error = without_advice(&defect.message);
        tracing::error!(error, "the storage engine has failed; writing a new state from memory");
        self.engine = Condition::Defective(defect.clone());
        // The timed flushes notice if the cure is given up.
        (self.suspicion, self.unflushed_bytes) = (None, self.unflushed_bytes.max(1));
        self.shared.is_rewriting.store(true, Ordering::Relaxed);
        self.shared.defect.send_replace(Some(defect));
        Ok(())
    }

    fn fail(&mut self, fault: StorageFault) -> Stopped {
        self.shared.fault.send_replace(Some(fault));
        self.shared.capacity.close();
        self.engine = Condition::Gone;
        self.flushes.clear();
        Stopped
    }
}

#[allow(clippy::disallowed_methods, reason = "for observers and checks; simulations have neither")]
pub(super) fn now() -> Instant {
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
