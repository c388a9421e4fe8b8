//! openraft's own suite for storage, on our log and our state machine, on real files.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_base::clock::SystemClock;
use holdfast_base::vfs::OsVfs;
use holdfast_raft::applier::{Applier, ApplyTiming};
use holdfast_raft::log_store::{LogOptions, LogStore};
use holdfast_raft::types::Raft;
use holdfast_sled_store::{StateDir, StateWriter, WriterOptions};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

struct Builder;

impl StoreBuilder<Raft, LogStore, Applier, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<Raft>> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let log = LogStore::open(Arc::new(OsVfs), directory.path().join("log"), options)
            .expect("an empty log opens");
        let home = StateDir::on_disk(directory.path().join("state"), 1 << 20);
        let engine = home.open().expect("an empty state opens");
        let (machine, state) = Applier::load(engine.as_ref()).expect("an empty state loads");
        let writer =
            StateWriter::start(engine, 0, WriterOptions::default()).expect("a thread starts");
        let observer = Box::new(|_: &_, _: holdfast_raft::applier::Observed<'_>| {});
        let applier = Applier::new(
            Arc::new(Mutex::new(machine)),
            state,
            Arc::new(writer),
            Arc::new(home),
            observer,
            ApplyTiming {
                clock: Arc::new(SystemClock::new()),
                slow_after: Duration::from_secs(1),
                meters: Arc::default(),
            },
        );
        Ok((directory, log, applier))
    }
}

/// The suite sleeps after each purge, which our log does not need.
#[tokio::test(start_paused = true)]
async fn openrafts_storage_suite_passes() {
    Suite::<Raft, LogStore, Applier, Builder, TempDir>::test_all(Builder)
        .await
        .expect("the suite passes");
}
