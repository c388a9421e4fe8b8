//! Power cuts at every disk operation in a member's life: first start, votes, appends, truncation, apply,
//! flush, purge, and the replacement of the state by a snapshot.
//!
//! The tests use the real data directory, log, applier and openraft recovery on a simulated disk. Only the
//! storage engine is a simple one. It loses all data that it has not flushed. `recovery_tests` has the real one.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use openraft::alias::CommittedLeaderIdOf;
use openraft::storage::{
    RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::{EntryPayload, StorageHelper};
use tokio::sync::watch;

use serde::{Deserialize, Serialize};

use super::lifecycle::data_dir::DataDir;
use super::*;
use holdfast_base::clock::ManualClock;
use holdfast_base::types::Timestamp;
use holdfast_base::vfs::{MemVfs, Survival, Vfs};
use holdfast_mvcc::Put;
use holdfast_raft::applier::{
    self, Applier, ApplyTiming, MemoryLimit, ScrubProgress, SharedMachine,
};
use holdfast_raft::log_store::{LogOptions, LogStore, WriterMode};
use holdfast_raft::replica::meters::Meters;
use holdfast_raft::types::{LogEntry, LogId, Payload, Raft, Vote};
use holdfast_sled_store::{
    Batch, Engines, Memory, MemoryEngines, StateDir, StateWriter, WriterOptions,
};
use holdfast_state_machine::testing::sessions::{WRITE, enter, leave, open};
use holdfast_state_machine::{Command, CommandEntry, Origin, Position};

/// The entries of the whole cluster.
const ENTRIES: u64 = 40;

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(term), index }
}

/// Mostly puts. Every seventh command compacts the history up to the revision before the last put.
fn command(index: u64) -> Command {
    if index.is_multiple_of(7) {
        let puts = index - index / 7;
        return Command::Compact { revision: puts as i64 };
    }
    let text = |text: String| Bytes::from(text);
    let value = Some(text(format!("value {index} {}", "x".repeat(index as usize * 7 % 90))));
    let key = text(format!("k{}", index % 5));
    Command::put(Put { key, value, lease: Some(LeaseId::NONE), prev_kv: false })
}

/// Most entries end with commands of a session, after which the applier's batch stays open.
fn commands(index: u64) -> impl Iterator<Item = CommandEntry> {
    let further = match index {
        1 => {
            vec![Command::RaiseVersion(holdfast_state_machine::ClusterVersion::SUPPORTED), open(1)]
        }
        _ if index.is_multiple_of(3) => Vec::new(),
        _ => vec![enter(1, index, &[("n", WRITE)]), leave(1, index - index % 4)],
    };
    [command(index)].into_iter().chain(further).zip(0..).map(move |(command, call)| CommandEntry {
        at: Timestamp(index),
        origin: Origin { call, ..Origin::default() },
        command,
        principal: None,
    })
}

/// The committed entry at `index`, with the term of its leader.
fn entry(index: u64) -> LogEntry {
    let term = if index < 10 { 1 } else { 3 };
    // The first command of this chain is rejected, so the reference state has nothing of it.
    let chain = [Command::revoke(LeaseId(2)), command(1)];
    let origin = Origin { call: u64::MAX, ..Origin::default() };
    let chain = CommandEntry::series(Timestamp(index), origin, None, &chain).filter(|_| index > 1);
    let encoded = Vec::from_iter(chain.into_iter().chain(commands(index).map(|it| it.encode())));
    let payload = EntryPayload::Normal(Payload(CommandEntry::group(&encoded)));
    LogEntry { log_id: log_id(term, index), payload }
}

/// The first entry of every log. It does not change the state.
fn beginning() -> LogEntry {
    LogEntry { log_id: log_id(0, 0), payload: EntryPayload::Blank }
}

/// An entry that an old leader appended in `term`. It was never committed.
pub(super) fn abandoned(term: u64, index: u64) -> LogEntry {
    LogEntry { log_id: log_id(term, index), payload: entry(index + 100).payload }
}

pub(super) fn entries(indices: std::ops::RangeInclusive<u64>) -> Vec<LogEntry> {
    indices.map(|index| if index == 0 { beginning() } else { entry(index) }).collect()
}

/// The hash of the state after each entry.
fn reference() -> Vec<u64> {
    let mut machine = Machine::load(&Memory::new()).expect("an empty state");
    let mut hashes = vec![machine.hash()];
    for index in 1..=ENTRIES {
        let term = if index < 10 { 1 } else { 3 };
        for entry in commands(index) {
            machine
                .apply(Position { term, index }, &entry, &mut Batch::default())
                .expect("applied");
        }
        hashes.push(machine.hash());
    }
    hashes
}

/// An opened member's disk.
pub(super) struct OpenMember {
    pub log: LogStore,
    pub applier: Applier,
    pub writer: Arc<StateWriter>,
    machine: SharedMachine,
}

impl OpenMember {
    pub async fn start(vfs: &MemVfs) -> Result<OpenMember, String> {
        let files: Arc<dyn Vfs> = Arc::new(vfs.clone());
        let engines = Arc::new(MemoryEngines(files.clone()));
        OpenMember::start_in(files, Path::new("/var/holdfast"), engines).await
    }

    pub async fn start_in(
        files: Arc<dyn Vfs>,
        dir: &Path,
        engines: Arc<dyn Engines>,
    ) -> Result<OpenMember, String> {
        let identity =
            Identity { cluster_id: ClusterId(1), member_id: MemberId(7), name: "a".to_owned() };
        let data_dir = DataDir::open(files.clone(), dir, &identity);
        let mut data_dir = data_dir.map_err(|error| error.to_string())?;
        let home = StateDir::new(data_dir.state(), files.clone(), engines);
        let member = OpenMember::recover(files, &data_dir.log(), Arc::new(home)).await?;
        data_dir.mark_log_created().map_err(|error| error.to_string())?;
        Ok(member)
    }

    /// Opens log and state, which may be on different disks, and runs openraft's recovery.
    async fn open(
        log_vfs: &MemVfs,
        log_dir: &Path,
        state_vfs: &MemVfs,
        state_dir: &Path,
    ) -> Result<OpenMember, String> {
        let files: Arc<dyn Vfs> = Arc::new(state_vfs.clone());
        let engines = Arc::new(MemoryEngines(files.clone()));
        let home = Arc::new(StateDir::new(state_dir.to_owned(), files, engines));
        OpenMember::recover(Arc::new(log_vfs.clone()), log_dir, home).await
    }

    async fn recover(
        log_vfs: Arc<dyn Vfs>,
        log_dir: &Path,
        home: Arc<StateDir>,
    ) -> Result<OpenMember, String> {
        let text = |error: io::Error| error.to_string();
        let options = LogOptions {
            segment_bytes: 1_024,
            writer_mode: WriterMode::Inline,
            ..LogOptions::default()
        };
        let log = LogStore::open(log_vfs, log_dir.to_owned(), options);
        let mut log = log.map_err(text)?;
        if log.has_raft_state().map_err(text)? {
            home.check_present().map_err(text)?;
        }
        let engine = home.open().map_err(text)?;
        let (machine, state) = Applier::load(engine.as_ref()).map_err(|error| error.to_string())?;
        log.reconcile(state.applied).await.map_err(text)?;
        let applied = state.applied.map_or(0, |applied| applied.index);
        let options = WriterOptions { flush_bytes: 1_500, ..WriterOptions::default() };
        let writer = Arc::new(StateWriter::start_inline(engine, applied, options));
        let machine = Arc::new(Mutex::new(machine));
        let meters = Arc::<Meters>::default();
        let timing = ApplyTiming {
            clock: Arc::new(ManualClock::default()),
            slow_after: Duration::from_secs(1),
            meters: meters.clone(),
        };
        let observer = Box::new(move |_: &Machine, applied: applier::Observed<'_>| {
            let is_installed = matches!(applied, applier::Observed::Installed { .. });
            assert_eq!(meters.installing.get(), u64::from(is_installed), "the value in `/metrics`");
        });
        let mut applier =
            Applier::new(machine.clone(), state, writer.clone(), home, observer, timing);
        let mut recovery = StorageHelper::new(&mut log, &mut applier).with_id(7);
        recovery.get_initial_state().await.map_err(|error| error.to_string())?;
        Ok(OpenMember { log, applier, writer, machine })
    }

    pub async fn append(&mut self, entries: Vec<LogEntry>) -> io::Result<()> {
        self.log.clone().blocking_append(entries).await.map_err(io::Error::other)
    }

    pub async fn apply(&mut self, indices: std::ops::RangeInclusive<u64>) -> io::Result<()> {
        let entries = self.log.try_get_log_entries(indices).await?;
        self.log.save_committed(entries.last().map(|last| last.log_id)).await?;
        let entries = entries.into_iter().map(|entry| Ok((entry, None)));
        self.applier.apply(stream::iter(entries.collect::<Vec<_>>())).await
    }

    /// Checks that the start has found everything that was confirmed, and a state that the member was once in. Applies the
    /// confirmed entries.
    pub async fn check(
        &mut self,
        confirmed: Confirmed,
        hashes: &[u64],
        entry: impl Fn(u64) -> LogEntry,
    ) -> Result<(), String> {
        let text = |error: io::Error| error.to_string();
        let vote = self.log.read_vote().await.map_err(text)?.map_or(0, |vote| vote.leader_id.term);
        if vote < confirmed.vote {
            return Err(format!("vote {vote}, {} was confirmed", confirmed.vote));
        }
        let (applied, _) = self.applier.applied_state().await.map_err(text)?;
        let applied = applied.map_or(0, |applied| applied.index);
        if self.hash() != hashes[applied as usize] {
            return Err(format!("the state is not that of entry {applied}"));
        }
        let log = self.log.get_log_state().await.map_err(text)?;
        let purged = log.last_purged_log_id.map_or(0, |purged| purged.index);
        if purged > applied {
            return Err(format!("the log begins after {purged}, the state ends at {applied}"));
        }
        let wanted = confirmed.stored.max(applied);
        let found = self.log.try_get_log_entries(applied + 1..wanted + 1).await.map_err(text)?;
        if found != (applied + 1..=wanted).map(entry).collect::<Vec<_>>() {
            let found: Vec<u64> = found.iter().map(|entry| entry.log_id.index).collect();
            return Err(format!("state at {applied}, log {found:?}, {wanted} was stored"));
        }
        if wanted > applied {
            self.apply(applied + 1..=wanted).await.map_err(text)?;
        }
        if self.hash() != hashes[wanted as usize] {
            return Err(format!("the state after replaying is not that of entry {wanted}"));
        }
        Ok(())
    }

    fn hash(&self) -> u64 {
        self.machine.lock().unwrap_or_else(PoisonError::into_inner).hash()
    }
}

/// What the member has confirmed to others.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Confirmed {
    pub vote: u64,
    /// The last confirmed entry.
    pub stored: u64,
}

/// The state of another member, at entry 25.
async fn donor() -> OpenMember {
    let mut donor = OpenMember::start(&MemVfs::default()).await.expect("an undisturbed disk");
    donor.append(entries(0..=25)).await.expect("appended");
    donor.apply(0..=25).await.expect("applied");
    donor
}

async fn live(vfs: &MemVfs, confirmed: &mut Confirmed) -> Result<(), String> {
    let mut member = OpenMember::start(vfs).await?;
    let text = |error: io::Error| error.to_string();
    member.log.save_vote(&Vote::new(1, 7)).await.map_err(text)?;
    confirmed.vote = 1;
    member.append(vec![beginning()]).await.map_err(text)?;
    for index in 1..=9 {
        member.append(vec![entry(index)]).await.map_err(text)?;
        confirmed.stored = index;
    }
    member.apply(0..=6).await.map_err(text)?;
    // The new leader replaces the entries of an old one.
    member.append((10..=12).map(|index| abandoned(2, index)).collect()).await.map_err(text)?;
    member.log.save_vote(&Vote::new(3, 2)).await.map_err(text)?;
    confirmed.vote = 3;
    member.log.truncate_after(Some(entry(9).log_id)).await.map_err(text)?;
    member.append((10..=14).map(entry).collect()).await.map_err(text)?;
    confirmed.stored = 14;
    member.apply(7..=11).await.map_err(text)?;
    member.applier.scrub(2).await.map_err(text)?;
    member.apply(12..=14).await.map_err(text)?;
    let mut builder = member.applier.get_snapshot_builder().await;
    let built = builder.build_snapshot().await.map_err(text)?;
    drop(built);
    member.log.purge(entry(12).log_id).await.map_err(text)?;
    member.append(entries(15..=17)).await.map_err(text)?;
    confirmed.stored = 17;
    member.apply(15..=17).await.map_err(text)?;
    // Simulates a member that is too far behind to read the other members' logs. It receives the whole state.
    let mut donor = donor().await;
    let state = donor.applier.get_current_snapshot().await.map_err(text)?.expect("a state");
    member.applier.install_snapshot(&state.meta, state.snapshot).await.map_err(text)?;
    confirmed.stored = 25;
    member.log.purge(entry(25).log_id).await.map_err(text)?;
    for index in 26..=ENTRIES {
        member.append(vec![entry(index)]).await.map_err(text)?;
        confirmed.stored = index;
    }
    member.apply(26..=ENTRIES).await.map_err(text)?;
    while member.applier.scrub(3).await.map_err(text)? == ScrubProgress::Some {}
    Ok(())
}

async fn check(vfs: &MemVfs, confirmed: Confirmed, hashes: &[u64]) -> Result<(), String> {
    OpenMember::start(vfs).await?.check(confirmed, hashes, entry).await
}

#[tokio::test]
#[ignore = "long"]
async fn everything_confirmed_survives_a_power_cut_at_any_operation() {
    let hashes = reference();
    let whole = MemVfs::default();
    let mut confirmed = Confirmed::default();
    live(&whole, &mut confirmed).await.expect("no fault");
    assert_eq!((confirmed.vote, confirmed.stored), (3, ENTRIES));
    let operations = whole.operations();
    assert!(operations > 150, "{operations}");
    for cut in 0..operations {
        let survivals = [Survival::Nothing, Survival::Everything, Survival::Some(cut)];
        for survival in survivals {
            let vfs = MemVfs::default();
            vfs.cut_power_after(cut);
            let mut confirmed = Confirmed::default();
            if live(&vfs, &mut confirmed).await.is_ok() {
                assert_eq!(confirmed.stored, ENTRIES, "the power was cut during the close");
            }
            let mut left = vfs.after_power_cut(survival);
            if cut % 3 == 0 {
                // Cut the power again during the recovery.
                left.cut_power_after(cut / 3 % 12);
                drop(OpenMember::start(&left).await);
                left = left.after_power_cut(survival);
            }
            if let Err(error) = check(&left, confirmed, &hashes).await {
                panic!("cut at {cut}, {survival:?} survives, {confirmed:?}: {error}");
            }
        }
    }
}

/// A member without memory for two states leaves the new one on disk, for the process that replaces it.
#[tokio::test]
async fn a_state_that_does_not_fit_into_memory_is_loaded_after_the_restart() {
    let hashes = reference();
    let mut donor = donor().await;
    let mut install = async |vfs: &MemVfs| {
        let mut member = OpenMember::start(vfs).await.map_err(io::Error::other)?;
        member.append(entries(0..=14)).await?;
        member.apply(0..=14).await?;
        let (fits_in_memory, restart) = (Arc::new(|_| false), watch::Sender::new(false));
        let mut wanted = restart.subscribe();
        member.applier.memory_limit = Some(MemoryLimit { fits_in_memory, restart });
        let state = donor.applier.get_current_snapshot().await?.expect("a state");
        tokio::select! {
            biased;
            installed = member.applier.install_snapshot(&state.meta, state.snapshot) => installed?,
            _ = wanted.wait_for(|wanted| *wanted) => {}
        }
        assert!(*wanted.borrow(), "openraft would continue with a state that is not loaded");
        assert_eq!(member.hash(), hashes[14], "readers have the old state");
        Ok::<(), io::Error>(())
    };
    let whole = MemVfs::default();
    install(&whole).await.expect("no fault");
    for cut in 0..=whole.operations() {
        let vfs = MemVfs::default();
        vfs.cut_power_after(cut);
        let is_installed = install(&vfs).await.is_ok();
        for survival in [Survival::Nothing, Survival::Everything, Survival::Some(cut)] {
            let member = OpenMember::start(&vfs.after_power_cut(survival)).await;
            let mut member = member.unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
            let (applied, _) = member.applier.applied_state().await.expect("a state");
            let applied = applied.map_or(0, |applied| applied.index);
            assert_eq!(member.hash(), hashes[applied as usize], "cut at {cut}, {survival:?}");
            assert!(applied == 25 || !is_installed, "cut at {cut}, {survival:?}: {applied}");
        }
    }
}

/// Writes the log of a follower. The new leader replaces the entries of `stale_term` up to `stale_end`.
async fn follow(vfs: &MemVfs, stale_term: u64, stale_end: u64) -> io::Result<()> {
    let options = LogOptions {
        segment_bytes: 1_024,
        writer_mode: WriterMode::Inline,
        ..LogOptions::default()
    };
    let mut log = LogStore::open(Arc::new(vfs.clone()), "/log".into(), options)?;
    let append = async |log: &LogStore, entries: Vec<LogEntry>| {
        log.clone().blocking_append(entries).await.map_err(io::Error::other)
    };
    log.save_vote(&Vote::new(1, 7)).await?;
    append(&log, entries(0..=9)).await?;
    log.save_committed(Some(entry(6).log_id)).await?;
    append(&log, (10..=stale_end).map(|index| abandoned(stale_term, index)).collect()).await?;
    log.save_vote(&Vote::new_committed(6, 2)).await?;
    log.truncate_after(Some(entry(9).log_id)).await?;
    for index in 10..=14 {
        append(&log, vec![entry(index)]).await?;
    }
    log.save_committed(Some(entry(14).log_id)).await
}

#[tokio::test]
#[ignore = "long"]
async fn a_state_that_is_ahead_of_the_log_replaces_the_end_of_the_log() {
    let hashes = reference();
    // The state is applied and durable, but this member's log is behind: other members are the majority.
    let state = MemVfs::default();
    let (log_dir, state_dir) = (Path::new("/log"), Path::new("/state"));
    let member = OpenMember::open(&MemVfs::default(), log_dir, &state, state_dir).await;
    let mut member = member.expect("a first start");
    let committed = entries(0..=14).into_iter().map(|entry| Ok((entry, None)));
    member.applier.apply(stream::iter(committed.collect::<Vec<_>>())).await.expect("applied");
    let mut builder = member.applier.get_snapshot_builder().await;
    drop(builder.build_snapshot().await.expect("flushed"));
    drop(member);

    // The old leader's entries end before or after the applied index. Their term may be later than that of
    // the new leader's entries in the same place.
    for (stale_term, stale_end) in [(2, 20), (2, 12), (5, 20), (5, 12), (2, 14), (5, 14)] {
        let whole = MemVfs::default();
        follow(&whole, stale_term, stale_end).await.expect("no fault");
        for cut in 0..=whole.operations() {
            let log = MemVfs::default();
            log.cut_power_after(cut);
            // The power may be cut during the close.
            let _ = follow(&log, stale_term, stale_end).await;
            for survival in [Survival::Nothing, Survival::Everything, Survival::Some(cut)] {
                let context = format!("{stale_term}, {stale_end}, cut at {cut}, {survival:?}");
                let (log, state) = (log.after_power_cut(survival), state.after_kill());
                let member = OpenMember::open(&log, log_dir, &state, state_dir).await;
                let mut member = member.unwrap_or_else(|error| panic!("{context}: {error}"));
                let found = member.log.get_log_state().await.expect("a log");
                assert_eq!(found.last_log_id, Some(entry(14).log_id), "{context}");
                assert_eq!(member.hash(), hashes[14], "{context}");
                member.append(entries(15..=20)).await.expect("new entries are accepted");
                member.apply(15..=20).await.expect("new entries are applied");
                assert_eq!(member.hash(), hashes[20], "{context}");
                drop(member);
                let member = OpenMember::open(&log, log_dir, &state, state_dir).await;
                assert_eq!(member.expect("the next start").hash(), hashes[20], "{context}");
            }
        }
    }
}

#[tokio::test]
async fn a_state_that_is_older_than_the_log_is_refused() {
    let vfs = MemVfs::default();
    let (log_dir, state_dir) = (Path::new("/log"), Path::new("/state"));
    let early = MemVfs::default();
    drop(OpenMember::open(&early, log_dir, &early, state_dir).await.expect("a first start"));
    let mut member = OpenMember::open(&vfs, log_dir, &vfs, state_dir).await.expect("a first start");
    member.append(entries(0..=9)).await.expect("appended");
    member.apply(0..=9).await.expect("applied");
    let mut builder = member.applier.get_snapshot_builder().await;
    drop(builder.build_snapshot().await.expect("flushed"));
    member.log.purge(entry(6).log_id).await.expect("purged");
    drop(member);
    let refused = OpenMember::open(&vfs, log_dir, &early, state_dir).await.err().expect("refused");
    assert!(
        refused.contains("begins after entry 6") && refused.contains("is at the start of the log"),
        "{refused}"
    );
    let elsewhere = Path::new("/empty");
    let refused = OpenMember::open(&vfs, log_dir, &vfs, elsewhere).await.err().expect("refused");
    assert!(refused.contains("/empty/CURRENT: missing"), "{refused}");
}

#[tokio::test]
async fn nothing_is_written_while_a_snapshot_needs_the_history() {
    let vfs = MemVfs::default();
    let mut member = OpenMember::start(&vfs).await.expect("a first start");
    member.append(entries(0..=14)).await.expect("appended");
    member.apply(0..=14).await.expect("applied");
    let image = member.applier.get_current_snapshot().await.expect("a state");
    let operations = vfs.operations();
    for _ in 0..100 {
        assert_eq!(member.applier.scrub(10).await.expect("nothing to do"), ScrubProgress::Blocked);
    }
    assert_eq!(vfs.operations(), operations);
    drop(image);
    while member.applier.scrub(3).await.expect("removed") == ScrubProgress::Some {}
    let hash = member.hash();
    drop(member);
    assert_eq!(OpenMember::start(&vfs).await.expect("the next start").hash(), hash);
}
