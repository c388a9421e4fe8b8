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
//! After a defect of the engine, batches are discarded and flushes wait, until [`StateWriter::rewrite`] has brought the whole
//! state. Any other error ends all writing. It is published as a fault, every later call returns it, and the member stops.

mod check;
mod worker;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot, watch};

pub use self::check::{CheckStep, REST_PER_WORK};
use self::worker::{Stopped, Worker};
use super::{Batch, Engine, FlatBatch};
use holdfast_base::vfs::DiskActivity;

/// The overhead of a change in the queue, in addition to its bytes.
const CHANGE_OVERHEAD_BYTES: usize = 64;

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
    /// An engine has a defect if it spends this much CPU time on one key.
    pub spin_limit: Duration,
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
            spin_limit: Duration::from_secs(5),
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

impl StorageFault {
    fn new(error: &io::Error) -> StorageFault {
        StorageFault { kind: error.kind(), message: error.to_string() }
    }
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
    /// Incremented when a wait for queue capacity starts and again when it ends, so it is odd during a wait.
    waits: AtomicU64,
    shared: Arc<Shared>,
}

/// Where the writer runs.
enum Execution {
    Thread { queue: mpsc::Sender<Message>, thread: JoinHandle<()> },
    Inline(Box<Mutex<Worker>>),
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

/// What the handle and the worker share.
struct Shared {
    capacity: Arc<Semaphore>,
    queue_bytes: u32,
    /// The queued messages other than batches. A caller waits for each.
    urgent_messages: AtomicUsize,
    work: DiskActivity,
    durable: watch::Sender<u64>,
    fault: watch::Sender<Option<StorageFault>>,
    /// `Some` from a defect until its cure is queued.
    defect: watch::Sender<Option<StorageFault>>,
    /// From a defect until another engine has the state.
    is_rewriting: AtomicBool,
    size_bytes: AtomicU64,
}

type WriteState = Box<dyn FnOnce(&DiskActivity) -> io::Result<Box<dyn Engine>> + Send>;

enum Message {
    Batch { index: u64, batch: FlatBatch, permit: OwnedSemaphorePermit },
    Flush { done: oneshot::Sender<u64> },
    Replace { engine: Box<dyn Engine>, index: u64, old: oneshot::Sender<Option<Box<dyn Engine>>> },
    Rewrite { index: u64, write: WriteState },
    Written { done: oneshot::Sender<()> },
    Check { done: oneshot::Sender<CheckStep> },
    Condemn { done: oneshot::Sender<()> },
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
        let (mut worker, handle) = StateWriter::with_worker(engine, index, options);
        worker.shared.work.start_clock();
        worker.watch_engine();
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
        let (worker, handle) = StateWriter::with_worker(engine, index, options);
        handle(Execution::Inline(Box::new(Mutex::new(worker))))
    }

    /// Creates the worker, and a constructor for its handle.
    fn with_worker(
        engine: Box<dyn Engine>,
        index: u64,
        options: WriterOptions,
    ) -> (Worker, impl FnOnce(Execution) -> StateWriter) {
        let queue_bytes = u32::try_from(options.queue_bytes).unwrap_or(u32::MAX);
        let shared = Arc::new(Shared {
            capacity: Arc::new(Semaphore::new(queue_bytes as usize)),
            queue_bytes,
            urgent_messages: AtomicUsize::new(0),
            work: DiskActivity::default(),
            durable: watch::Sender::new(index),
            fault: watch::Sender::new(None),
            defect: watch::Sender::new(None),
            is_rewriting: AtomicBool::new(false),
            size_bytes: AtomicU64::new(engine.size_bytes()),
        });
        let worker = Worker::new(engine, index, options, shared.clone());
        (worker, move |execution| StateWriter { execution, waits: AtomicU64::new(0), shared })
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
        let weight = u32::try_from(weight(&batch)).unwrap_or(u32::MAX).min(self.shared.queue_bytes);
        let permit = match Arc::clone(&self.shared.capacity).try_acquire_many_owned(weight) {
            Err(TryAcquireError::NoPermits) => {
                let _guard = WaitGuard::begin(&self.waits);
                Arc::clone(&self.shared.capacity).acquire_many_owned(weight).await
            }
            Ok(permit) => Ok(permit),
            Err(TryAcquireError::Closed) => return Err(self.shared.error()),
        };
        let permit = permit.map_err(|_closed| self.shared.error())?;
        self.submit(Message::Batch { index, batch, permit })
    }

    /// As [`StateWriter::written`], for the task that sends the batches.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn drain(&self) -> io::Result<()> {
        let _guard = WaitGuard::begin(&self.waits);
        self.written().await
    }

    /// If the task that sends batches waits for the engine, returns a sequence number that identifies this wait.
    pub fn waits(&self) -> Option<u64> {
        let waits = self.waits.load(Ordering::Relaxed);
        (waits % 2 == 1).then_some(waits / 2)
    }

    /// The current disk operation of the writer. Always empty without a thread.
    pub fn work(&self) -> &DiskActivity {
        &self.shared.work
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
    /// flushing it, unless that had a defect. Used to install a snapshot.
    ///
    /// # Errors
    ///
    /// The fault, if the old engine has failed or the new one cannot be flushed.
    pub async fn replace(
        &self,
        engine: Box<dyn Engine>,
        index: u64,
    ) -> io::Result<Option<Box<dyn Engine>>> {
        let (old, replaced) = oneshot::channel();
        self.submit(Message::Replace { engine, index, old })?;
        self.await_response(replaced).await
    }

    /// Cures a defect: continues with the engine that `write` returns, which must hold the durable state at `index`.
    /// `write` runs on the writer's thread, so later batches are queued meanwhile. If it fails, the defect is published again.
    ///
    /// Only the task that sends batches may call this, and only while [`StateWriter::has_defect`].
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub fn rewrite(
        &self,
        index: u64,
        write: impl FnOnce(&DiskActivity) -> io::Result<Box<dyn Engine>> + Send + 'static,
    ) -> io::Result<()> {
        self.shared.defect.send_replace(None);
        self.submit(Message::Rewrite { index, write: Box::new(write) })
    }

    /// Runs the next step of a check, which reads the stored state from the disk. It takes a few seconds at most, and does nothing
    /// while the writer has a backlog or a defect.
    ///
    /// After a check has found the state damaged or unreadable, the durable index stays until another check passes, or
    /// another engine has the state. So the log keeps all entries since the last state that may be good.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn check(&self) -> io::Result<CheckStep> {
        let (done, step) = oneshot::channel();
        self.submit(Message::Check { done })?;
        self.await_response(step).await
    }

    /// If the last check of the present engine has found it damaged or unreadable, makes that a defect.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn condemn(&self) -> io::Result<()> {
        let (done, condemned) = oneshot::channel();
        self.submit(Message::Condemn { done })?;
        self.await_response(condemned).await
    }

    /// Returns when the writer has taken all batches sent before.
    ///
    /// # Errors
    ///
    /// The fault, if the engine has failed.
    pub async fn written(&self) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.submit(Message::Written { done })?;
        self.await_response(written).await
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

    /// Becomes `Some` when the engine reports damage, panics or spins. The receiver must then have [`StateWriter::rewrite`] called.
    /// While no receiver exists, a defect is a fault.
    pub fn defects(&self) -> watch::Receiver<Option<StorageFault>> {
        self.shared.defect.subscribe()
    }

    pub fn has_defect(&self) -> bool {
        self.shared.defect.borrow().is_some()
    }

    /// Whether it stores nothing because of a defect. Once the queue is full, [`StateWriter::send`] then waits for the cure.
    pub fn is_rewriting(&self) -> bool {
        self.shared.is_rewriting.load(Ordering::Relaxed)
    }

    /// Bytes on disk at the last flush.
    pub fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Relaxed)
    }

    fn submit(&self, message: Message) -> io::Result<()> {
        let urgent = message.is_urgent();
        if urgent {
            self.shared.urgent_messages.fetch_add(1, Ordering::Relaxed);
        }
        match &self.execution {
            Execution::Thread { queue, thread } => {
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

impl Message {
    fn is_urgent(&self) -> bool {
        !matches!(self, Message::Batch { .. })
    }
}

impl Shared {
    /// Whether a quarter of the queue is full.
    fn has_backlog(&self) -> bool {
        self.capacity.available_permits() < self.queue_bytes as usize / 4 * 3
    }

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

#[cfg(test)]
mod tests;
