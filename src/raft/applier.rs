//! openraft's state machine: applies committed entries to the [`Machine`], in log order.
//!
//! Outcomes are computed in memory. Changes go to the state writer in batches, each with its applied index, so
//! the engine always holds a state that this member actually passed through. Building a snapshot only flushes
//! the engine; the log up to that index can then be purged.
//!
//! After a client has joined or left a queue, a batch stays open, so that most places end before they are stored. If the member
//! stops meanwhile, its next start applies those entries again. No timer is needed: while a lease exists,
//! the leader appends an entry each second.
//!
//! Compacted records are removed in the background. A member that catches up outruns that, and at a start it has not begun.
//! So while memory is short, the applier removes records itself, in proportion to what it adds.
//!
//! A *long entry* deletes so many keys that its member may miss heartbeats. The leader sends the commit index before it
//! begins. So the followers apply the entry at the same time, and wait for the leader ([`crate::apply_times`]).

mod replacement;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::watch;

use super::log_retention::LogRetention;
use super::log_store::LogStore;
use super::snapshot::{RaftState, SnapshotData};
use super::types::{LogEntry, LogId, Membership, Raft, SnapshotMeta, SnapshotOf};
use super::{commit_delay, wire};
use crate::replica::meters::Meters;
use holdfast_base::clock::Clock;
use holdfast_base::metrics::return_unused_memory;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;
use holdfast_mvcc::Turnover;
use holdfast_sled_store::{Batch, Engine, FlatBatch, StateDir, StateWriter};
use holdfast_state_machine::{
    Command, CommandEntry, Fault, Machine, Outcome, Position, SessionAction, SessionCommand,
};

/// The engine key of [`RaftState`]. The machine uses other keys.
pub(super) const RAFT_STATE_KEY: &[u8] = b"a";

/// The work after which the applier yields to other tasks. A command counts as its events, and at least as one.
const WORK_PER_YIELD: usize = 256;

/// An entry that deletes this many keys is long. With a tenth of a core, it takes a third of the default election timeout.
const LONG_ENTRY_KEYS: usize = 10_000;
/// The pauses before a long entry. Followers do not acknowledge a commit index, so there is no event to wait for. It passes
/// several tasks on its way to the socket, and each pause lets at least one of them run, even in a throttled process.
const COMMIT_PAUSES: [Duration; 10] = [Duration::from_millis(1); 10];

/// A batch stays open until it has this size. That is several thousand locks.
const MAX_OPEN_BYTES: usize = 768 << 10;

/// About what a small command stores.
const USUAL_CHANGE_BYTES: usize = 320;

/// While memory is short, the applier scans this much for compacted records for each byte that it adds. So they are gone
/// long before a store is refilled, whereas a lock waits for only a few dozen.
pub const SCANNED_PER_ADDED_BYTE: u64 = 16;
/// It does so whenever it has added this much, because asking whether memory is short takes a system call.
const FREEING_INTERVAL_BYTES: u64 = 64 << 10;
/// The records of one removal. Each may have a megabyte, and the engine loads the pages from which it removes them.
const FREEING_BATCH: usize = 32;
/// After scanning this much, it waits for the engine, and asks again.
const FREEING_STEP_BYTES: u64 = 2 << 20;

/// What the observer receives for each applied entry.
pub enum Observed<'a> {
    Entry {
        position: Position,
        entry: &'a CommandEntry,
        outcome: Outcome,
        /// False while more commands of the same log entry follow.
        is_last: bool,
    },
    /// The first entry of a term, or a change of membership.
    Other { position: Position, membership: Option<Membership> },
    /// A snapshot has replaced the state. The outcomes of the entries that it covers are unknown.
    Installed { position: Position, membership: Membership },
}

/// Called in log order, on the task that applies entries, so it must neither block nor await. The machine is
/// in the state after the entry.
pub type Observer = Box<dyn FnMut(&Machine, Observed<'_>) + Send + Sync>;

/// The machine, shared between the applier and readers of its small tables.
pub type SharedMachine = Arc<Mutex<Machine>>;

/// Measures how long entries take to apply. No outcome depends on it.
pub struct ApplyTiming {
    pub clock: Arc<dyn Clock>,
    pub slow_after: Duration,
    pub meters: Arc<Meters>,
}

/// Handles a received snapshot that does not fit in memory alongside the current state.
///
/// Such a snapshot is activated on disk only, and the process must restart to load it.
pub struct MemoryLimit {
    /// Whether a state with this many bytes of keys and values can be loaded now.
    pub fits_in_memory: Arc<dyn Fn(u64) -> bool + Send + Sync>,
    /// Set once this process must be replaced. It applies no more entries.
    pub restart: watch::Sender<bool>,
}

/// The result of removing compacted records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubProgress {
    All,
    Some,
    /// A snapshot, a backup or a long read needs the history, so nothing can be removed now.
    Blocked,
}

pub struct Applier {
    machine: SharedMachine,
    writer: Arc<StateWriter>,
    home: Arc<StateDir>,
    state: RaftState,
    /// The changes that the state writer has yet to receive.
    unsent: FlatBatch,
    /// Whether the last entry lets them wait, and they have not been sent since.
    stays_open: bool,
    observer: Observer,
    timing: ApplyTiming,
    /// Tracks the log entries that must be retained for outgoing snapshots.
    pub log_retention: Arc<LogRetention>,
    /// `None` where memory is not limited.
    pub memory_limit: Option<MemoryLimit>,
    /// Whether memory is so short that writes must wait for the removal of compacted records.
    pub frees_first: Box<dyn Fn() -> bool + Send + Sync>,
    /// How much had been added to the store when that was last considered.
    freed_at_bytes: u64,
    /// Needed if large entries arrive as stubs.
    pub log: Option<LogStore>,
}

impl Applier {
    /// Loads the state from `engine`.
    ///
    /// # Errors
    ///
    /// If the state cannot be read. The member must not start then.
    pub fn load(engine: &dyn Engine) -> Result<(Machine, RaftState), Fault> {
        let machine = Machine::load(engine)?;
        let state = match engine.get(RAFT_STATE_KEY)? {
            None => RaftState::default(),
            Some(bytes) => decode_state(&bytes)?,
        };
        Ok((machine, state))
    }

    pub fn new(
        machine: SharedMachine,
        state: RaftState,
        writer: Arc<StateWriter>,
        home: Arc<StateDir>,
        observer: Observer,
        timing: ApplyTiming,
    ) -> Applier {
        let (log_retention, memory_limit, unsent, stays_open) = Default::default();
        let freed_at_bytes = locked(&machine).turnover().added_bytes;
        Applier {
            machine,
            writer,
            home,
            state,
            unsent,
            stays_open,
            observer,
            timing,
            log_retention,
            memory_limit,
            frees_first: Box::new(|| false),
            freed_at_bytes,
            log: None,
        }
    }

    /// Applies one log entry, and adds the changes to the unsent ones. Returns its work.
    async fn apply_one(&mut self, entry: &LogEntry) -> Result<usize, Fault> {
        let commands = decode(entry)?;
        if !self.is_long(&commands) {
            return self.apply_commands(entry, &commands);
        }
        // The commit index may be kept back on its way, and then passes the remaining tasks.
        for pause in [&COMMIT_PAUSES[..], &[commit_delay::MAX_DELAY], &COMMIT_PAUSES].concat() {
            tokio::time::sleep(pause).await;
        }
        let began_at = self.timing.clock.monotonic();
        self.timing.meters.apply_times.record_long_entry(began_at, None);
        // After a start, the allocator still has the memory that loading the state has freed.
        return_unused_memory();
        let work = self.apply_commands(entry, &commands);
        self.timing
            .meters
            .apply_times
            .record_long_entry(began_at, Some(self.timing.clock.monotonic()));
        work
    }

    fn is_long(&self, commands: &[CommandEntry]) -> bool {
        let machine = locked(&self.machine);
        machine.would_delete(commands.iter().map(|it| &it.command), LONG_ENTRY_KEYS)
    }

    fn apply_commands(
        &mut self,
        entry: &LogEntry,
        commands: &[CommandEntry],
    ) -> Result<usize, Fault> {
        let (position, mut work) = (position(entry.log_id), 0);
        if self.unsent.keys() == 0 {
            self.unsent = FlatBatch::with_capacity((1 + commands.len()) * USUAL_CHANGE_BYTES);
        }
        let mut started_at = self.timing.clock.monotonic();
        let mut later = commands;
        while let Some(command) = later.split_off_first() {
            work += self.apply_timed(position, command, &mut later, &mut started_at)?;
        }
        if commands.is_empty() {
            let (mut machine, mut batch) = (locked(&self.machine), Batch::default());
            let membership = apply_membership(&mut machine, &mut self.state, entry, &mut batch);
            self.unsent.append(&mut batch);
            (self.observer)(&machine, Observed::Other { position, membership });
        }
        self.state.applied = Some(entry.log_id);
        self.stays_open = commands.last().is_some_and(|it| joins_or_leaves(&it.command));
        Ok(work.max(1))
    }

    /// Applies one command, and logs a warning if it takes long. Returns its work, advances `started_at`, and removes
    /// from the `later` commands those that its failure skips.
    fn apply_timed(
        &mut self,
        position: Position,
        entry: &CommandEntry,
        later: &mut &[CommandEntry],
        started_at: &mut Duration,
    ) -> Result<usize, Fault> {
        let (succeeded, work) = {
            let mut machine = locked(&self.machine);
            let outcome = machine.apply_into(position, entry, &mut self.unsent)?;
            *later = entry.remaining(&outcome.reply, later);
            let is_last = later.is_empty();
            let done = (outcome.reply.is_ok(), outcome.events.len().max(1));
            (self.observer)(&machine, Observed::Entry { position, entry, outcome, is_last });
            done
        };
        let took = self.timing.clock.monotonic().saturating_sub(*started_at);
        *started_at += took;
        if let Some(operation) = entry.command.operation() {
            self.timing.meters.apply_times.for_operation(operation).observe(took, succeeded);
        }
        if took >= self.timing.slow_after {
            self.timing.meters.slow_applies.increment();
            let index = position.index;
            tracing::warn!(index, took_ms = took.as_millis() as u64, "apply took too long");
        }
        Ok(work)
    }

    /// Sends the unsent changes and `batch` to the state writer, together with the applied index, unless that stays open.
    async fn persist(&mut self, mut batch: Batch) -> io::Result<()> {
        let Some(applied) = self.state.applied else { return Ok(()) };
        self.unsent.append(&mut batch);
        self.stays_open = self.stays_open
            && self.unsent.len_bytes() < MAX_OPEN_BYTES
            && !locked(&self.machine).leases().is_empty();
        if self.stays_open {
            return Ok(());
        }
        locked(&self.machine).finish_batch(&mut batch);
        if mutant::is("applied-index-apart") {
            self.send(applied.index, &mut batch).await?;
        }
        batch.put(RAFT_STATE_KEY, encode_state(&self.state)?);
        self.send(applied.index, &mut batch).await
    }

    async fn close_batch(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.stays_open) {
            self.persist(Batch::default()).await
        } else {
            Ok(())
        }
    }

    async fn send(&mut self, index: u64, batch: &mut Batch) -> io::Result<()> {
        self.unsent.append(batch);
        self.writer.send_flat(index, std::mem::take(&mut self.unsent)).await
    }

    /// Removes up to about `budget` compacted records.
    pub async fn scrub(&mut self, budget: usize) -> io::Result<ScrubProgress> {
        let mut batch = Batch::default();
        let scrubbed = {
            let mut machine = locked(&self.machine);
            match machine.scrub(budget, &mut batch) {
                false => ScrubProgress::All,
                true if machine.is_history_pinned() => ScrubProgress::Blocked,
                true => ScrubProgress::Some,
            }
        };
        if batch != Batch::default() {
            // The caller paces itself by what the state writer has done.
            self.stays_open = false;
            self.persist(batch).await?;
        }
        Ok(scrubbed)
    }

    /// Removes compacted records for what the latest entries have added, if memory is short. Their batch must be persisted.
    async fn free_memory(&mut self) -> io::Result<()> {
        let Turnover { added_bytes, scanned_bytes, .. } = self.turnover();
        let new_bytes = added_bytes - self.freed_at_bytes;
        if new_bytes < FREEING_INTERVAL_BYTES {
            return Ok(());
        }
        self.freed_at_bytes = added_bytes;
        let goal_bytes = scanned_bytes + SCANNED_PER_ADDED_BYTE * new_bytes;
        while self.turnover().scanned_bytes < goal_bytes
            && locked(&self.machine).can_scrub()
            && (self.frees_first)()
        {
            let step_end = goal_bytes.min(self.turnover().scanned_bytes + FREEING_STEP_BYTES);
            while self.scrub(FREEING_BATCH).await? == ScrubProgress::Some
                && self.turnover().scanned_bytes < step_end
            {}
            self.writer.drain().await?;
        }
        Ok(())
    }

    pub fn turnover(&self) -> Turnover {
        locked(&self.machine).turnover()
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.state.applied,
            last_membership: self.state.membership.clone(),
        }
    }

    fn image(&self) -> SnapshotData {
        let machine = locked(&self.machine);
        let index = self.state.applied.map_or(0, |applied| applied.index);
        SnapshotData::Image(Box::new(machine.image()), self.log_retention.begin_snapshot(index))
    }
}

fn joins_or_leaves(command: &Command) -> bool {
    matches!(
        command,
        Command::Join(_)
            | Command::Unlock { .. }
            | Command::Leave { .. }
            | Command::Session(SessionCommand {
                action: SessionAction::Enter(_) | SessionAction::Leave { .. },
                ..
            })
    )
}

/// Applies a change of membership, if `entry` contains one, and returns the new membership.
fn apply_membership(
    machine: &mut Machine,
    state: &mut RaftState,
    entry: &LogEntry,
    batch: &mut Batch,
) -> Option<Membership> {
    let EntryPayload::Membership(membership) = &entry.payload else { return None };
    let membership = Membership::new(Some(entry.log_id), membership.clone());
    let before = std::mem::replace(&mut state.membership, membership.clone());
    let is_member = |id: &u64| membership.membership().get_node(id).is_some();
    let removed = before.nodes().map(|(id, _)| *id).filter(|id| !is_member(id));
    machine.retire(removed.map(MemberId), batch);
    Some(membership)
}

/// The commands of an entry. Empty for entries that raft makes for itself.
fn decode(entry: &LogEntry) -> Result<Vec<CommandEntry>, Fault> {
    match &entry.payload {
        EntryPayload::Normal(payload) => CommandEntry::decode_all(entry.log_id.index, &payload.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Vec::new()),
    }
}

/// Applies one entry to the state of a stopped member, in memory only.
///
/// # Errors
///
/// If the entry cannot be decoded or does not fit the state. The state is then incomplete.
pub fn replay(machine: &mut Machine, state: &mut RaftState, entry: &LogEntry) -> Result<(), Fault> {
    let batch = &mut Batch::default();
    let mut later = &decode(entry)?[..];
    while let Some(command) = later.split_off_first() {
        let outcome =
            machine.apply_into(position(entry.log_id), command, &mut FlatBatch::default())?;
        later = command.remaining(&outcome.reply, later);
        machine.finish_batch(batch);
    }
    apply_membership(machine, state, entry, batch);
    state.applied = Some(entry.log_id);
    Ok(())
}

fn position(log_id: LogId) -> Position {
    Position { term: log_id.committed_leader_id().term, index: log_id.index }
}

pub(super) fn encode_state(state: &RaftState) -> io::Result<Vec<u8>> {
    let stored = wire::RaftState::from(state);
    bincode::serde::encode_to_vec(stored, bincode::config::standard()).map_err(io::Error::other)
}

fn decode_state(bytes: &[u8]) -> Result<RaftState, Fault> {
    // Without a limit, so that a start reads whatever was applied. The seal has confirmed the lengths.
    let config = bincode::config::standard();
    match bincode::serde::decode_from_slice::<wire::RaftState<'_>, _>(bytes, config) {
        Ok((state, _)) => Ok(state.into()),
        Err(error) => {
            Err(Fault::Corrupt { what: "raft state".to_owned(), reason: error.to_string() })
        }
    }
}

impl RaftStateMachine<Raft> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Raft>, io::Error>> + Unpin + openraft::OptionalSend,
    {
        let mut since_yield = 0;
        while let Some(next) = entries.next().await {
            let (mut entry, responder) = next?;
            if let Some(log) = &self.log {
                entry = log.whole(entry).await?;
            }
            since_yield += self.apply_one(&entry).await.map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responder.send(());
            }
            if since_yield >= WORK_PER_YIELD {
                since_yield = 0;
                self.persist(Batch::default()).await?;
                self.free_memory().await?;
                tokio::task::yield_now().await;
            }
        }
        if since_yield > 0 {
            self.persist(Batch::default()).await?;
            self.free_memory().await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // After an error, the builder's flush fails with it too.
        let _ = self.close_batch().await;
        Builder { meta: self.meta(), writer: self.writer.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        self.install(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        if self.state.applied.is_none() {
            return Ok(None);
        }
        Ok(Some(SnapshotOf { meta: self.meta(), snapshot: self.image() }))
    }
}

/// Builds a snapshot by flushing the state up to the entry last applied when the builder was created.
pub struct Builder {
    meta: SnapshotMeta,
    writer: Arc<StateWriter>,
}

impl RaftSnapshotBuilder<Raft> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let wanted = self.meta.last_log_id.map_or(0, |id| id.index);
        if mutant::is("purge-before-flush") {
            return Ok(SnapshotOf { meta: self.meta.clone(), snapshot: SnapshotData::Durable });
        }
        let durable = self.writer.flush().await?;
        if durable < wanted {
            return Err(io::Error::other(format!(
                "the state is durable up to entry {durable}, not {wanted}"
            )));
        }
        Ok(SnapshotOf { meta: self.meta.clone(), snapshot: SnapshotData::Durable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::PeerNode;

    /// Releases up to 0.8.0 accepted such a URL.
    #[test]
    fn a_stored_membership_with_a_very_long_url_is_read() {
        let node = PeerNode { name: String::new(), peer_urls: vec!["a".repeat(1_100_000)] };
        let members = openraft::Membership::new(
            vec![[1].into()],
            std::collections::BTreeMap::from([(1, node)]),
        );
        let state =
            RaftState { applied: None, membership: Membership::new(None, members.unwrap()) };
        let read = decode_state(&encode_state(&state).unwrap()).unwrap();
        assert!(read.membership == state.membership);
    }
}
