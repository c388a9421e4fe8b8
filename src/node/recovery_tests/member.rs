//! The child process: a member's data directory, log, applier and engine on real files.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_harness::wait::{SOON, eventually_blocking};
use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use serde::{Deserialize, Serialize};

use super::{Scenario, Step};
use crate::crash_tests::{Confirmed, OpenMember, abandoned, entries};
use holdfast_base::types::Timestamp;
use holdfast_base::vfs::{MemVfs, OsVfs, replace_file};
use holdfast_raft::applier::{ScrubProgress, replay};
use holdfast_raft::snapshot::RaftState;
use holdfast_raft::types::{LogEntry, Payload, Vote};
use holdfast_sled_store::{Batch, CURRENT, Engine, Engines, Memory, Sled};
use holdfast_state_machine::{CommandEntry, Machine, Origin};

pub const TASK_VARIABLE: &str = "HOLDFAST_TEST_RECOVERY";
/// Each write to this file is a [`Confirmed`]. That orders it among the recorded operations without a clock. The first
/// one marks the end of the preparation.
pub const CONFIRMATIONS_FILE: &str = "confirmations";
/// The exit code of a completed task. A program that runs no test would exit with 0.
pub const DONE: i32 = 42;
/// With [`Task::misreads`], the codes of a start that has refused its files, and of one that lacks confirmed data.
pub const REFUSED: i32 = 43;
pub const WRONG: i32 = 44;

/// More entries than any scenario and its recoveries write.
const ENTRIES: u64 = 90;
/// sled can loop forever on damaged files.
const TIME_LIMIT_SECONDS: u32 = 300;
/// It can do that in a running member too, whose disk then counts as stalled.
const STALL_SECONDS: u32 = 45;

/// The log of sled's metadata after the first start.
const METADATA_LOG: &str = "data/state/state-1/metadata/log_0000000000000002";
const NEARLY_FULL_BYTES: u64 = (64 << 10) - 200;

static REPORTS_DAMAGE: AtomicBool = AtomicBool::new(false);
static KILLS_AFTER_STEP: AtomicBool = AtomicBool::new(false);

/// What a child process does.
#[derive(Serialize, Deserialize)]
pub struct Task {
    pub dir: PathBuf,
    /// What was confirmed before the crash to recover from. `None` runs the scenario's steps instead.
    pub recovers: Option<Confirmed>,
    /// See [`Scenario::hashes`].
    pub hashes: Vec<u64>,
    /// Whether reads go wrong during the scenario's steps.
    pub misreads: bool,
}

impl Task {
    pub fn of_this_process() -> Option<Task> {
        Some(serde_json::from_str(&std::env::var(TASK_VARIABLE).ok()?).expect("a task"))
    }

    pub fn run(&self, scenario: &Scenario) -> ! {
        let may_stall = self.misreads && self.recovers.is_none();
        // SAFETY: sets a timer of this process, and touches no memory.
        unsafe { libc::alarm(if may_stall { STALL_SECONDS } else { TIME_LIMIT_SECONDS }) };
        let confirmed = self.recovers.unwrap_or_default();
        let mut member =
            Member { scenario, task: self, open: None, confirmed, confirmations: None };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let ended = runtime.expect("a runtime").block_on(async {
            if self.recovers.is_some() { member.recover().await } else { member.live().await }
        });
        ended.unwrap_or_else(|error| panic!("{error}"));
        drop(member);
        std::process::exit(DONE)
    }
}

impl Scenario {
    fn entry(&self, index: u64) -> LogEntry {
        let usual = entries(index..=index).remove(0);
        let Some(command) = (self.command)(index) else { return usual };
        let (at, origin) = (Timestamp(index), Origin::default());
        let encoded = CommandEntry { at, origin, command, principal: None }.encode();
        LogEntry { payload: EntryPayload::Normal(Payload(encoded)), ..usual }
    }

    /// The hash of the state after each entry, from a machine without storage.
    pub(super) fn hashes(&self) -> Vec<u64> {
        let mut machine = Machine::load(&Memory::new()).expect("an empty state");
        let hash_after = |index| {
            replay(&mut machine, &mut RaftState::default(), &self.entry(index)).expect("applied");
            machine.hash()
        };
        (0..ENTRIES).map(hash_after).collect()
    }
}

struct Member<'a> {
    scenario: &'a Scenario,
    task: &'a Task,
    open: Option<OpenMember>,
    confirmed: Confirmed,
    confirmations: Option<File>,
}

impl Member<'_> {
    async fn live(&mut self) -> io::Result<()> {
        self.take_all(self.scenario.preparation).await?;
        self.allow_crashes()?;
        self.take_all(self.scenario.steps).await
    }

    /// The purge keeps the log from making up for a state that the first start has damaged.
    async fn recover(&mut self) -> io::Result<()> {
        self.allow_crashes()?;
        self.take(Step::Start).await?;
        let next = self.next_index().await?;
        self.take_all(&[
            Step::Vote,
            Step::Write(next),
            Step::Purge,
            Step::Write(next + 1),
            Step::Start,
        ])
        .await
    }

    fn allow_crashes(&mut self) -> io::Result<()> {
        self.confirmations = Some(File::create(self.task.dir.join(CONFIRMATIONS_FILE))?);
        self.confirm(self.confirmed)
    }

    fn confirm(&mut self, confirmed: Confirmed) -> io::Result<()> {
        self.confirmed = confirmed;
        let Some(file) = &mut self.confirmations else { return Ok(()) };
        file.write_all(&serde_json::to_vec(&confirmed)?)
    }

    async fn take_all(&mut self, steps: &[Step]) -> io::Result<()> {
        for step in steps {
            self.take(*step)
                .await
                .map_err(|error| io::Error::other(format!("{step:?}: {error}")))?;
        }
        Ok(())
    }

    async fn take(&mut self, step: Step) -> io::Result<()> {
        let cache_bytes = self.scenario.cache_bytes;
        match step {
            Step::Start => self.start(Arc::new(SteppingEngines { cache_bytes })).await?,
            Step::Age => {
                self.open = None;
                store_in_first_format(&self.task.dir.join("data/state"))?;
            }
            Step::Vote => {
                // No entry has a later term than 3.
                let vote = self.confirmed.vote.max(3) + 1;
                self.open().log.save_vote(&Vote::new(vote, 7)).await?;
                self.confirm(Confirmed { vote, ..self.confirmed })?;
            }
            Step::Conflict => {
                let next = self.next_index().await?;
                self.open().append((next..next + 3).map(|it| abandoned(2, it)).collect()).await?;
                self.truncate_unapplied().await?;
            }
            Step::Write(last) => self.write(last).await?,
            Step::WriteEach(last) => {
                for index in self.next_index().await?..=last {
                    self.write(index).await?;
                }
            }
            Step::Scrub => while self.open().applier.scrub(20).await? == ScrubProgress::Some {},
            Step::Purge => {
                let mut builder = self.open().applier.get_snapshot_builder().await;
                let flushed = builder.build_snapshot().await?.meta.last_log_id;
                self.open().log.purge(flushed.expect("an entry was applied")).await?;
            }
            Step::FillMetadata => self.fill_metadata().await?,
            Step::AwaitMerge => {
                let log = self.task.dir.join(METADATA_LOG);
                eventually_blocking(SOON, "sled merges", || (!log.exists()).then_some(()));
            }
            Step::Install(index) => self.install(index).await?,
            Step::Rewrite(last) => {
                let _defects = self.open().writer.defects();
                REPORTS_DAMAGE.store(true, Ordering::Relaxed);
                self.write(last).await?;
                self.open().applier.rewrite_state().await?;
            }
            Step::Kill => std::process::exit(DONE),
            Step::KillInDelete(index) => {
                KILLS_AFTER_STEP.store(true, Ordering::Relaxed);
                self.write(index).await?;
                panic!("the delete had no steps");
            }
        }
        Ok(())
    }

    fn open(&mut self) -> &mut OpenMember {
        self.open.as_mut().expect("the first step is a start")
    }

    /// Every start compares the member's data with what it has confirmed.
    async fn start(&mut self, engines: Arc<dyn Engines>) -> io::Result<()> {
        self.open = None;
        let started =
            OpenMember::start_in(Arc::new(OsVfs), &self.task.dir.join("data"), engines).await;
        let failure = |code: i32, error: String| {
            if self.task.misreads {
                eprintln!("{error}");
                std::process::exit(code);
            }
            io::Error::other(error)
        };
        let open = self.open.insert(started.map_err(|it| failure(REFUSED, it.to_string()))?);
        let checked = open.check(self.confirmed, &self.task.hashes, |it| self.scenario.entry(it));
        checked.await.map_err(|it| failure(WRONG, it.to_string()))?;
        self.truncate_unapplied().await
    }

    async fn truncate_unapplied(&mut self) -> io::Result<()> {
        let (applied, _) = self.open().applier.applied_state().await?;
        self.open().log.truncate_after(applied).await
    }

    async fn next_index(&mut self) -> io::Result<u64> {
        let (applied, _) = self.open().applier.applied_state().await?;
        Ok(applied.map_or(0, |applied| applied.index + 1))
    }

    async fn write(&mut self, last: u64) -> io::Result<()> {
        let indices = self.next_index().await?..=last;
        let entries = indices.clone().map(|it| self.scenario.entry(it)).collect();
        self.open().append(entries).await?;
        self.confirm(Confirmed { stored: last, ..self.confirmed })?;
        self.open().apply(indices).await
    }

    async fn fill_metadata(&mut self) -> io::Result<()> {
        let (log, applied) = (self.task.dir.join(METADATA_LOG), self.next_index().await? - 1);
        while let bytes @ ..NEARLY_FULL_BYTES = log.metadata()?.len() {
            // Among the pairs of the raft layer, which the machine ignores.
            let mut batch = Batch::default();
            batch.put("a filler", bytes.to_be_bytes());
            self.open().writer.send(applied, batch).await?;
            self.open().writer.flush().await?;
        }
        Ok(())
    }

    async fn install(&mut self, index: u64) -> io::Result<()> {
        let mut donor = OpenMember::start(&MemVfs::default()).await.map_err(io::Error::other)?;
        donor.append((0..=index).map(|it| self.scenario.entry(it)).collect()).await?;
        donor.apply(0..=index).await?;
        let state = donor.applier.get_current_snapshot().await?.expect("a state");
        self.open().applier.install_snapshot(&state.meta, state.snapshot).await?;
        self.confirm(Confirmed { stored: index, ..self.confirmed })?;
        self.open().log.purge(state.meta.last_log_id.expect("an entry was applied")).await
    }
}

/// Each pair of the first state below `root` becomes one pair of sled. All is durable on return.
fn store_in_first_format(root: &Path) -> io::Result<()> {
    let (dir, mut pairs) = (root.join("state-1"), Vec::new());
    Sled::open(&dir, Sled::DEFAULT_CACHE_BYTES)?.scan(b"", &mut |key, value| {
        pairs.push((key.to_vec(), value.to_vec()));
        true
    })?;
    std::fs::remove_dir_all(&dir)?;
    let db: sled::Db<32> = sled::Config::new().path(&dir).open()?;
    pairs.into_iter().try_for_each(|(key, value)| db.insert(key, value).map(drop))?;
    drop(db);
    // An opening syncs all files.
    drop(Sled::open(&dir, Sled::DEFAULT_CACHE_BYTES)?);
    replace_file(&OsVfs, &root.join(CURRENT), b"state-1 afb86037\n")
}

struct SteppingEngines {
    cache_bytes: usize,
}

impl Engines for SteppingEngines {
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(Stepping(Sled::open(dir, self.cache_bytes)?)))
    }
}

/// The real engine, as in a member that is short of memory and therefore writes large deletes in steps.
struct Stepping(Sled);

impl Engine for Stepping {
    fn lacks_memory_for(&self, _: usize) -> bool {
        true
    }

    fn relieve_memory(&mut self) -> io::Result<()> {
        self.0.flush()?;
        if KILLS_AFTER_STEP.load(Ordering::Relaxed) {
            std::process::exit(DONE);
        }
        Ok(())
    }

    fn write_batch(&mut self, batch: &mut Batch) -> io::Result<()> {
        if REPORTS_DAMAGE.swap(false, Ordering::Relaxed) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.0.write_batch(batch)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.0.scan(prefix, visit)
    }

    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }
}
