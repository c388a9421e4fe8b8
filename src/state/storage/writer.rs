//! Write-behind: a separate thread writes batches to the engine.
//!
//! ```text
//! applier -> send(index, batch) -> queue, bounded in bytes -> merge -> Engine::apply
//!                                                  now and then -> Engine::flush -> durable index
//! ```
//!
//! The applier never waits for the disk, only for capacity in the queue, unless memory is short. Batches are merged in order and
//! never reordered, so a crash always leaves a former state of the machine. The log may be purged up to the
//! durable index and no further.
//!
//! The first error or panic of the engine ends all writing. It is published as a fault, every later call
//! returns it, and the member stops.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot, watch};

use super::{Batch, Engine, FlatBatch};
use crate::metrics::return_unused_memory;
use crate::vfs::DiskActivity;

/// The overhead of a change in the queue, in addition to its bytes.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// Smaller flushes measure the latency of the disk, not its throughput.
const MIN_MEASURED_BYTES: u64 = 1 << 20;

/// Unused memory is returned before a batch of this weight. Only deletes of very many keys and the largest requests reach
/// it, and the engine needs the memory that the applier has just freed.
const LARGE_BATCH_BYTES: usize = 16 << 20;

#[derive(Clone)]
pub struct WriterOptions {
    /// The size limit of the queue, at most 4 GiB. [`StateWriter::send`] waits while the queue is full. A
    /// single batch above the limit occupies the whole queue.
    pub queue_bytes: usize,
    /// How long a batch waits for others to merge with, unless a caller waits for the writer. Writing a batch
    /// of one entry costs the engine nearly as much as a batch of a thousand.
    pub linger: Duration,
    /// Queued batches are merged until they reach this size.
    pub merge_bytes: usize,
    /// The engine is flushed after this many bytes.
    pub flush_bytes: usize,
    /// The engine is also flushed when the oldest unflushed change reaches this age.
    pub flush_interval: Duration,
    /// Receives the duration of each flush, on the writer's thread. Must return at once.
    pub flush_observer: Option<FlushObserver>,
}

/// A callback for the duration of each flush.
pub type FlushObserver = Arc<dyn Fn(Duration) + Send + Sync>;

impl Default for WriterOptions {
    fn default() -> WriterOptions {
        WriterOptions {
            queue_bytes: 64 << 20,
            linger: Duration::from_millis(100),
            merge_bytes: 4 << 20,
            flush_bytes: 16 << 20,
            flush_interval: Duration::from_secs(2),
            flush_observer: None,
        }
    }
}

/// The error that ended all writing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("state storage: {message}")]
pub struct StorageFault {
    pub kind: io::ErrorKind,
    pub message: String,
}

impl From<StorageFault> for io::Error {
    fn from(fault: StorageFault) -> io::Error {
        io::Error::new(fault.kind, fault)
    }
}

/// The handle of the writer. After a drop the writer still writes the queued batches, but reports no errors;
/// see [`StateWriter::close`].
pub struct StateWriter {
    execution: Execution,
    capacity: Arc<Semaphore>,
    queue_bytes: u32,
    /// Incremented when a wait for queue capacity starts and again when it ends, so it is odd during a wait.
    waits: AtomicU64,
    shared: Arc<Shared>,
    work: Arc<DiskActivity>,
}

/// Where the writer runs.
enum Execution {
    Thread { queue: mpsc::Sender<Message>, thread: JoinHandle<()> },
    Inline(Mutex<Worker>),
}

/// A wait for capacity in the queue. Dropping it ends the wait.
struct WaitGuard<'a>(&'a AtomicU64);

impl WaitGuard<'_> {
    fn begin(waits: &AtomicU64) -> WaitGuard<'_> {
        waits.fetch_add(1, Ordering::Relaxed);
        WaitGuard(waits)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// State that the writer publishes.
struct Shared {
    durable: watch::Sender<u64>,
    fault: watch::Sender<Option<StorageFault>>,
    size_bytes: AtomicU64,
}

type Inspection = Box<dyn FnOnce(&dyn Engine) + Send>;

enum Message {
    Batch { index: u64, batch: FlatBatch, permit: OwnedSemaphorePermit },
    Flush { done: oneshot::Sender<u64> },
    Replace { engine: Box<dyn Engine>, index: u64, old: oneshot::Sender<Box<dyn Engine>> },
    Inspect(Inspection),
    Close { engine: oneshot::Sender<Box<dyn Engine>> },
}

impl StateWriter {
    /// Starts the writer's thread. `index` is the durable applied index of `engine`.
    ///
    /// # Errors
    ///
    /// If the thread cannot be started.
    // An engine blocks on the disk, so it needs its own thread.
    #[allow(clippy::disallowed_methods)]
    pub fn start(
        engine: Box<dyn Engine>,
        index: u64,
        options: WriterOptions,
    ) -> io::Result<StateWriter> {
        let (queue, messages) = mpsc::channel();
        let (mut worker, handle) = Worker::new(engine, index, options);
        worker.work.start_clock();
        let thread = thread::Builder::new()
            .name("state-writer".to_owned())
            .spawn(move || worker.run(&messages))?;
        Ok(handle(Execution::Thread { queue, thread }))
    }

    /// Starts a writer without a thread or a clock, for deterministic simulations. Every call does its work
    /// before it returns, and only the number of written bytes triggers a flush.
    pub fn start_inline(
        engine: Box<dyn Engine>,
        index: u64,
        options: WriterOptions,
    ) -> StateWriter {
        let (worker, handle) = Worker::new(engine, index, options);
        handle(Execution::Inline(Mutex::new(worker)))
    }

    /// Whether it has no thread, as in a simulation.
    pub fn is_inline(&self) -> bool {
        matches!(self.execution, Execution::Inline(_))
    }

    /// Queues the changes of entry `index`, after waiting for capacity. Returns before they are written.
    ///
    /// A single task must call this, in the order of the log. Several batches may have the same index. The
    /// index becomes durable with the first of them, so the others must only contain data that may be lost. If
    /// the future is dropped before it completes, nothing was queued.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn send(&self, index: u64, mut batch: Batch) -> io::Result<()> {
        let mut flat = FlatBatch::default();
        flat.append(&mut batch);
        self.send_flat(index, flat).await
    }

    pub async fn send_flat(&self, index: u64, batch: FlatBatch) -> io::Result<()> {
        let weight = u32::try_from(weight(&batch)).unwrap_or(u32::MAX).min(self.queue_bytes);
        let permit = match Arc::clone(&self.capacity).try_acquire_many_owned(weight) {
            Err(TryAcquireError::NoPermits) => {
                let _guard = WaitGuard::begin(&self.waits);
                Arc::clone(&self.capacity).acquire_many_owned(weight).await
            }
            Ok(permit) => Ok(permit),
            Err(TryAcquireError::Closed) => return Err(self.shared.error()),
        };
        let permit = permit.map_err(|_closed| self.shared.error())?;
        self.submit(Message::Batch { index, batch, permit })
    }

    /// Returns when the engine has all batches. Only the task that sends them may call this.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    #[doc(hidden)]
    pub async fn drain(&self) -> io::Result<()> {
        let _guard = WaitGuard::begin(&self.waits);
        self.inspect(|_| ()).await
    }

    /// If the task that sends batches waits for the engine, returns a sequence number that identifies this wait.
    pub fn waits(&self) -> Option<u64> {
        let waits = self.waits.load(Ordering::Relaxed);
        (waits % 2 == 1).then_some(waits / 2)
    }

    /// The current disk operation of the writer. Always empty without a thread.
    pub fn work(&self) -> &DiskActivity {
        &self.work
    }

    /// Makes all batches sent before durable, and returns the durable index.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn flush(&self) -> io::Result<u64> {
        let (done, flushed) = oneshot::channel();
        self.submit(Message::Flush { done })?;
        self.await_response(flushed).await
    }

    /// Replaces the engine by `engine`, which holds the state at `index`, after writing all batches sent
    /// before. Flushes the new engine, so `index` becomes the durable index. Returns the old engine without
    /// flushing it. Used to install a snapshot.
    ///
    /// # Errors
    ///
    /// The fault, if the old engine has failed or the new one cannot be flushed.
    pub async fn replace(
        &self,
        engine: Box<dyn Engine>,
        index: u64,
    ) -> io::Result<Box<dyn Engine>> {
        let (old, replaced) = oneshot::channel();
        self.submit(Message::Replace { engine, index, old })?;
        self.await_response(replaced).await
    }

    /// Runs `inspect_fn` on the writer's thread, after writing all batches sent before. It blocks all writing, so it
    /// should be short.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed. A panic in `inspect_fn` is a fault.
    pub async fn inspect<T: Send + 'static>(
        &self,
        inspect_fn: impl FnOnce(&dyn Engine) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        // The send fails if the caller was cancelled, which does not matter.
        let inspect_fn = move |engine: &dyn Engine| {
            let _ = sender.send(inspect_fn(engine));
        };
        self.submit(Message::Inspect(Box::new(inspect_fn)))?;
        self.await_response(receiver).await
    }

    /// Writes and flushes all batches sent before, and returns the engine.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed. The engine is then dropped.
    pub async fn close(self) -> io::Result<Box<dyn Engine>> {
        let (engine, closed) = oneshot::channel();
        self.submit(Message::Close { engine })?;
        let engine = self.await_response(closed).await?;
        if let Execution::Thread { thread, .. } = self.execution {
            // The thread ends after sending the engine.
            thread.join().map_err(|_panic| io::Error::other("the state writer panicked"))?;
        }
        Ok(engine)
    }

    /// The highest applied index that is durable.
    pub fn durable(&self) -> watch::Receiver<u64> {
        self.shared.durable.subscribe()
    }

    /// Becomes `Some` when the engine fails.
    pub fn fault(&self) -> watch::Receiver<Option<StorageFault>> {
        self.shared.fault.subscribe()
    }

    /// Bytes on disk at the last flush.
    pub fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Relaxed)
    }

    fn submit(&self, message: Message) -> io::Result<()> {
        match &self.execution {
            Execution::Thread { queue, thread } => {
                let urgent = !matches!(message, Message::Batch { .. });
                queue.send(message).map_err(|_| self.shared.error())?;
                if urgent {
                    thread.thread().unpark();
                }
                Ok(())
            }
            Execution::Inline(worker) => {
                let mut worker = worker.lock().map_err(|_| self.shared.error())?;
                worker.handle(message).map_err(|Stopped| self.shared.error())
            }
        }
    }

    async fn await_response<T>(&self, response: oneshot::Receiver<T>) -> io::Result<T> {
        response.await.map_err(|_gone| self.shared.error())
    }
}

impl fmt::Debug for StateWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateWriter")
            .field("durable", &*self.shared.durable.borrow())
            .field("fault", &*self.shared.fault.borrow())
            .finish_non_exhaustive()
    }
}

impl Shared {
    /// The error for a call that the writer did not answer.
    fn error(&self) -> io::Error {
        match &*self.fault.borrow() {
            Some(fault) => fault.clone().into(),
            None => io::Error::other("the state writer has stopped"),
        }
    }
}

fn weight(batch: &FlatBatch) -> usize {
    batch.len_bytes() + CHANGE_OVERHEAD_BYTES * (1 + batch.keys())
}

/// The engine has failed or was returned, so the worker stops. A fault is published before this value is
/// returned, so a caller that gets no response can read it.
struct Stopped;

/// The part of the writer that owns the engine.
struct Worker {
    /// `None` after the engine was returned or has failed.
    engine: Option<Box<dyn Engine>>,
    options: WriterOptions,
    capacity: Arc<Semaphore>,
    shared: Arc<Shared>,
    /// The highest index applied, durable or not.
    applied: u64,
    unflushed_bytes: usize,
    work: Arc<DiskActivity>,
}

impl Worker {
    /// Creates the worker, and a constructor for its handle.
    fn new(
        engine: Box<dyn Engine>,
        index: u64,
        options: WriterOptions,
    ) -> (Worker, impl FnOnce(Execution) -> StateWriter) {
        let queue_bytes = u32::try_from(options.queue_bytes).unwrap_or(u32::MAX);
        let capacity = Arc::new(Semaphore::new(queue_bytes as usize));
        let shared = Arc::new(Shared {
            durable: watch::Sender::new(index),
            fault: watch::Sender::new(None),
            size_bytes: AtomicU64::new(engine.size_bytes()),
        });
        let worker = Worker {
            engine: Some(engine),
            options,
            capacity: Arc::clone(&capacity),
            shared: Arc::clone(&shared),
            applied: index,
            unflushed_bytes: 0,
            work: Arc::default(),
        };
        let work = worker.work.clone();
        (worker, move |execution| StateWriter {
            execution,
            capacity,
            queue_bytes,
            waits: AtomicU64::new(0),
            shared,
            work,
        })
    }

    /// The main loop of the thread. Ends when the handle is dropped, the engine is returned, or a fault occurs.
    // Only the timing of flushes depends on this clock, and no result depends on that timing.
    #[allow(clippy::disallowed_methods)]
    fn run(&mut self, messages: &mpsc::Receiver<Message>) {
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
            if step.is_err() || self.engine.is_none() {
                return;
            }
            if unflushed_since.is_some_and(|since| since.elapsed() >= self.options.flush_interval)
                && self.flush().is_err()
            {
                return;
            }
            if self.unflushed_bytes == 0 {
                unflushed_since = None;
            }
        }
    }

    fn handle(&mut self, message: Message) -> Result<(), Stopped> {
        match message {
            Message::Batch { index, batch, permit } => {
                let merged = MergedBatch::new(index, batch, permit);
                self.apply(merged)?;
            }
            Message::Flush { done } => {
                self.flush()?;
                // Here and below the send fails if the caller was cancelled, which does not matter.
                let _ = done.send(*self.shared.durable.borrow());
            }
            Message::Replace { engine, index, old } => {
                let replaced = self.engine.replace(engine).ok_or(Stopped)?;
                self.applied = index;
                // Flush in any case, because the code that built the engine may not have done it.
                self.unflushed_bytes = 1;
                self.flush()?;
                let _ = old.send(replaced);
            }
            Message::Inspect(inspect_fn) => self.call(|engine| {
                inspect_fn(engine);
                Ok(())
            })?,
            Message::Close { engine } => {
                self.flush()?;
                self.capacity.close();
                let _ = engine.send(self.engine.take().ok_or(Stopped)?);
            }
        }
        Ok(())
    }

    fn apply(&mut self, merged: MergedBatch) -> Result<(), Stopped> {
        let MergedBatch { first_index, index, parts, weight, permit } = merged;
        let applied = self.applied;
        if weight >= LARGE_BATCH_BYTES {
            return_unused_memory();
        }
        self.work.begin(weight as u64);
        self.call(|engine| {
            if first_index < applied {
                let text =
                    format!("a batch of index {first_index} was queued after index {applied}");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
            engine.write_flat(&parts)
        })?;
        self.work.end();
        drop((parts, permit));
        self.applied = index;
        self.unflushed_bytes += weight;
        if self.unflushed_bytes >= self.options.flush_bytes { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Stopped> {
        if self.unflushed_bytes == 0 {
            return if self.engine.is_some() { Ok(()) } else { Err(Stopped) };
        }
        let observer = self.options.flush_observer.clone();
        let bytes = self.unflushed_bytes as u64;
        self.work.begin(bytes);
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
        if let Some(took) = self.work.elapsed().filter(|_| bytes >= MIN_MEASURED_BYTES) {
            self.work.record_throughput(bytes, took);
        }
        self.work.end();
        self.shared.size_bytes.store(size_bytes, Ordering::Relaxed);
        self.unflushed_bytes = 0;
        self.shared.durable.send_replace(self.applied);
        Ok(())
    }

    /// All access to the engine goes through here. Errors and panics become faults.
    fn call<T>(
        &mut self,
        work: impl FnOnce(&mut dyn Engine) -> io::Result<T>,
    ) -> Result<T, Stopped> {
        let engine = self.engine.as_deref_mut().ok_or(Stopped)?;
        let error = match catch_unwind(AssertUnwindSafe(|| work(engine))) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(panic) => {
                io::Error::other(format!("the engine panicked: {}", panic_message(&*panic)))
            }
        };
        let fault = StorageFault { kind: error.kind(), message: error.to_string() };
        self.shared.fault.send_replace(Some(fault));
        self.capacity.close();
        self.engine = None;
        Err(Stopped)
    }
}

#[allow(clippy::disallowed_methods, reason = "only used by an observer; simulations have none")]
fn now() -> Instant {
    Instant::now()
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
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

#[cfg(test)]
mod tests;
