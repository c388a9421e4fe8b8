//! openraft's snapshots: the state of this member, or a state received from another member.
//!
//! A snapshot consists of the key-value pairs that the engine stores. To install it, the pairs are written to
//! a new engine. [`super::transfer`] sends snapshots between members.

use std::io;
use std::sync::{Mutex, PoisonError};

use tonic::Status;

use super::log_retention::OutgoingSnapshot;
use super::types::Membership;
use holdfast_base::vfs::DiskActivity;
use holdfast_mvcc::RECORD_OVERHEAD_BYTES;
use holdfast_sled_store::{Batch, StagedState, StateDir};
use holdfast_state_machine::Image;

/// A new state is made durable in groups of this many chunks, to limit the memory for unwritten data.
pub(super) const CHUNKS_PER_FLUSH: u64 = 64;

/// The snapshot type that openraft passes around.
pub enum SnapshotData {
    /// This member's own state, to be sent.
    Image(Box<Image>, OutgoingSnapshot),
    /// A state that this member has made durable in its own engine. It is never read through this value.
    Durable,
    /// A received state: durable, but not in use yet.
    StagedState(StagedSnapshot),
}

/// A state under construction, safe to drop in asynchronous code. Closing the engine and removing its
/// directory can take long, so this happens on a blocking thread.
pub struct StagedSnapshot {
    /// `None` once it was consumed.
    staged: Mutex<Option<StagedState>>,
    simulated: bool,
}

impl StagedSnapshot {
    /// `simulated`: the disk is simulated, and its calls return at once.
    pub fn new(staged: StagedState, simulated: bool) -> StagedSnapshot {
        StagedSnapshot { staged: Mutex::new(Some(staged)), simulated }
    }

    /// Call this only on a thread that may block.
    pub fn into_inner(mut self) -> StagedState {
        self.take().expect("only into_inner and drop take it")
    }

    fn take(&mut self) -> Option<StagedState> {
        self.staged.get_mut().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Drop for StagedSnapshot {
    fn drop(&mut self) {
        let Some(staged) = self.take() else { return };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if !self.simulated => {
                runtime.spawn_blocking(move || drop(staged));
            }
            _ => drop(staged),
        }
    }
}

/// Stages an image of a state in the same process. Each chunk is an operation of `work`.
pub(super) fn stage(image: Image, home: &StateDir, work: &DiskActivity) -> io::Result<StagedState> {
    let mut staged = home.stage()?;
    for (number, chunk) in (1..).zip(image) {
        work.begin(chunk.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum());
        if number % CHUNKS_PER_FLUSH == 0 {
            staged.engine().flush()?;
            staged.engine().relieve_memory()?;
        }
        write(&mut staged, chunk.into_iter())?;
        work.end();
    }
    Ok(staged)
}

/// Writes a chunk of an [`Image`].
pub(super) fn write(
    staged: &mut StagedState,
    pairs: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
) -> io::Result<()> {
    let mut batch = Batch::default();
    for (key, value) in pairs {
        staged.data_bytes += (key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES;
        batch.put(key, value);
    }
    staged.engine().apply(batch)
}

/// The last applied log id and the membership, stored with the state machine.
#[derive(Debug, Clone, Default)]
pub struct RaftState {
    pub applied: Option<super::types::LogId>,
    pub membership: Membership,
}

/// Runs a step of a transfer that blocks on the disk, and returns its error as the status for the other member.
pub async fn blocking<T: Send + 'static>(
    simulated: bool,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = holdfast_base::blocking::blocking(simulated, work).await;
    done.map_err(|error| Status::internal(format!("snapshot: {error}")))
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::sync::{Arc, mpsc};
    use std::thread::{self, ThreadId};

    use super::*;
    use holdfast_base::vfs::OsVfs;
    use holdfast_sled_store::{Engine, Engines, Memory};

    /// Reports the thread that closes it.
    struct Closing(Memory, mpsc::Sender<ThreadId>);

    impl Drop for Closing {
        fn drop(&mut self) {
            self.1.send(thread::current().id()).expect("the test listens");
        }
    }

    impl Engine for Closing {
        fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
            self.0.write_batch(batch)
        }

        fn flush(&mut self) -> io::Result<()> {
            self.0.flush()
        }

        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.0.get(key)
        }

        fn scan(
            &self,
            prefix: &[u8],
            visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
        ) -> io::Result<()> {
            self.0.scan(prefix, visit)
        }

        fn size_bytes(&self) -> u64 {
            0
        }
    }

    struct ClosingEngines(Mutex<mpsc::Sender<ThreadId>>);

    impl Engines for ClosingEngines {
        fn open(&self, _: &Path) -> io::Result<Box<dyn Engine>> {
            let closed_on = self.0.lock().expect("no other thread panicked").clone();
            Ok(Box::new(Closing(Memory::new(), closed_on)))
        }
    }

    #[tokio::test]
    async fn a_dropped_state_is_closed_and_removed_on_another_thread() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let root: PathBuf = directory.path().join("state");
        let (closed_on, closed) = mpsc::channel();
        let engines = Arc::new(ClosingEngines(Mutex::new(closed_on)));
        let home = StateDir::new(root.clone(), Arc::new(OsVfs), engines);
        drop(home.open().expect("a first state"));
        assert_eq!(closed.recv().expect("closed"), thread::current().id());

        let received = StagedSnapshot::new(home.stage().expect("staged"), home.is_simulated());
        assert!(root.join("state-2").exists());
        let data = SnapshotData::StagedState(received);
        drop(data);
        let closed_on = blocking(false, move || closed.recv().map_err(io::Error::other));
        assert_ne!(closed_on.await.expect("closed"), thread::current().id());
        while root.join("state-2").exists() {
            tokio::task::yield_now().await;
        }
    }
}
