//! Serves the Raft calls of the other members: checks each request, then gives it to openraft.
//!
//! **Lost entries.** A member whose data directory was replaced by an earlier copy lacks votes and entries,
//! and could help to elect a leader that lacks acknowledged writes. The member cannot detect this by itself.
//! But with each append the leader sends how much of its log this member has confirmed, and this number only
//! grows. If openraft finds that a confirmed entry does not match, the entry was lost here. This member then
//! refuses all Raft calls, and stops.
//!
//! **Early heartbeat responses.** openraft handles no heartbeat while it waits for room in the log's queue.
//! On a slow disk that can exceed the election timeout, and the leader would consider this member dead. So a
//! heartbeat is acknowledged on arrival if it contains nothing new ([`AppendChecks::can_respond_early`]) and
//! refers only to entries already confirmed to that leader. openraft's own response is then dropped.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendError, StreamAppendError, TransferLeaderRequest, VoteRequest,
};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::applier::Applier;
use super::commit_delay::LocalCalls;
use super::consistency::{ConsistencyCheck, check_request};
use super::failover::FastFailover;
use super::incarnation::IncarnationCheck;
use super::receipts::{self, SlowTransfers};
use super::transfer::{self, ResponseSender, SnapshotReceiver};
use super::types::Raft;
use super::{frame, wire};
use holdfast_base::clock::Clock;
use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_messages::pb::peer::{Frame, raft_server};

pub type RaftHandle = openraft::Raft<Raft, Applier>;

/// Reads openraft's state in its own task. `None` if it has stopped. openraft's `with_raft_state` does the same, but
/// logs an error if the caller has stopped waiting.
pub async fn read_raft_state<T: Send + 'static>(
    raft: &RaftHandle,
    read: impl FnOnce(&openraft::RaftState<Raft>) -> T + Send + 'static,
) -> Option<T> {
    let (sender, value) = oneshot::channel();
    raft.external_request(|state| _ = sender.send(read(state))).await.ok()?;
    value.await.ok()
}

pub struct PeerService {
    pub raft: RaftHandle,
    pub contact: Arc<LeaderContact>,
    pub failover: Arc<FastFailover>,
    pub snapshot_receiver: Arc<SnapshotReceiver>,
    pub incarnation: Arc<IncarnationCheck>,
    /// False until the startup checks have ruled out data loss. While false, the member rejects votes and
    /// appends.
    pub may_participate: Arc<dyn Fn() -> bool + Send + Sync>,
    pub admission: AppendAdmission,
    /// Set once this member is found to lack entries that it has confirmed.
    pub lost_acked_entries: watch::Sender<bool>,
    pub consistency: Arc<ConsistencyCheck>,
    pub slow_transfers: Arc<SlowTransfers>,
    pub local_calls: Arc<LocalCalls>,
}

impl PeerService {
    fn check_participation(&self) -> Result<(), Status> {
        if *self.lost_acked_entries.borrow() {
            return Err(Status::unavailable(LOST_ENTRIES));
        }
        self.admission.check_space()?;
        if (self.may_participate)() { Ok(()) } else { Err(Status::unavailable(NOT_PARTICIPATING)) }
    }
}

/// The maximum bytes of entries to accept while the disk is stalled.
///
/// Below this limit, the member keeps applying committed entries and serving reads. But the leader resends
/// unacknowledged entries every few seconds, and they pile up in memory while openraft waits for the disk. So above
/// the limit, entries are refused until the disk makes progress.
const MAX_STALLED_BYTES: u64 = 64 << 20;

/// Accepts or refuses appends, depending on the state of the disk.
#[derive(Clone)]
pub struct AppendAdmission {
    /// False while the disk is full.
    pub has_disk_space: Arc<dyn Fn() -> bool + Send + Sync>,
    /// True while the disk is stalled.
    pub is_stalled: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Bytes accepted since the disk stalled.
    pub accepted_bytes: Arc<AtomicU64>,
}

impl AppendAdmission {
    /// A full disk refuses every call. Its votes and its answers to heartbeats would keep a leader that commits nothing.
    fn check_space(&self) -> Result<(), Status> {
        (self.has_disk_space)().ok_or_else(|| Status::unavailable(DISK_FULL))
    }

    /// Accepts an append with `bytes` of entries, or refuses it.
    fn accept(&self, bytes: usize) -> Result<(), Status> {
        if !(self.is_stalled)() {
            self.accepted_bytes.store(0, Ordering::Relaxed);
        } else if self.accepted_bytes.fetch_add(bytes as u64, Ordering::Relaxed)
            >= MAX_STALLED_BYTES
        {
            return Err(Status::unavailable(DISK_STALLED));
        }
        Ok(())
    }
}

/// Tracks when the last leader message arrived. openraft's own record stands still while it waits for the disk.
pub struct LeaderContact {
    clock: Arc<dyn Clock>,
    /// Monotonic clock. Zero: never.
    last_message_ms: AtomicU64,
    messages: AtomicU64,
    /// The leader has named a successor, and no leader has sent a message since.
    is_transferring: AtomicBool,
    /// The last term whose leader has named a successor.
    handed_over_term: AtomicU64,
    pub transfer_begun: Notify,
}

impl LeaderContact {
    pub fn new(clock: Arc<dyn Clock>) -> LeaderContact {
        let (last_message_ms, messages, is_transferring, handed_over_term, transfer_begun) =
            Default::default();
        LeaderContact {
            clock,
            last_message_ms,
            messages,
            is_transferring,
            handed_over_term,
            transfer_begun,
        }
    }

    fn record_message(&self) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.last_message_ms.store(self.now_ms().max(1), Ordering::Relaxed);
        self.is_transferring.store(false, Ordering::Relaxed);
    }

    /// The time since the last message of a leader. `None` before the first one.
    pub fn silence(&self) -> Option<Duration> {
        let last_message_ms = self.last_message_ms.load(Ordering::Relaxed);
        (last_message_ms != 0)
            .then(|| Duration::from_millis(self.now_ms().saturating_sub(last_message_ms)))
    }

    /// Whether a transfer of leadership is in progress. If the successor fails, any member may stand for election early.
    pub fn is_transferring(&self) -> bool {
        self.is_transferring.load(Ordering::Relaxed)
    }

    /// Whether the leader of `term`, or a later one, has named a successor.
    pub fn was_handed_over(&self, term: u64) -> bool {
        self.handed_over_term.load(Ordering::Relaxed) >= term
    }

    /// The number of messages received from leaders so far.
    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_millis()).unwrap_or(u64::MAX)
    }
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

const NOT_PARTICIPATING: &str = "this member has just started and does not participate yet";
const LOST_ENTRIES: &str = "this member has lost entries that it had confirmed";
const DISK_FULL: &str = "the disk of this member is full";
const DISK_STALLED: &str = "the disk of this member has stalled";

/// An append that openraft has not answered yet.
struct PendingAppend {
    /// The leader wants an answer only if the append is refused.
    quiet: bool,
    /// This member has already confirmed the preceding entry to the same leader.
    is_confirmed: bool,
    /// The answer was sent early.
    responded_early: bool,
}

/// Oldest first. Bounded, because openraft limits the number of unanswered requests.
type PendingAppends = Arc<Mutex<VecDeque<PendingAppend>>>;

/// The appends of one stream. Dropping it reports the stream's end for a fast failover: when the connection breaks,
/// openraft may drop its input without reading the error.
struct AppendInput {
    frames: Streaming<Frame>,
    failover: Arc<FastFailover>,
    error: Option<Status>,
}

impl AppendInput {
    fn fail(&mut self, status: Status) {
        tracing::debug!(%status, "append stream ended");
        self.error = Some(status);
    }
}

impl Drop for AppendInput {
    fn drop(&mut self) {
        let mut unread = std::iter::from_fn(|| self.frames.next().now_or_never().flatten());
        let error = self.error.take().or_else(|| unread.find_map(Result::err));
        self.failover.report_broken_stream(error.as_ref());
    }
}

/// The checks that each append must pass.
struct AppendChecks {
    admission: AppendAdmission,
    incarnation: Arc<IncarnationCheck>,
    consistency: Arc<ConsistencyCheck>,
    slow_transfers: Arc<SlowTransfers>,
}

impl AppendChecks {
    /// Whether a heartbeat can be answered before openraft answers it. The conditions: this member follows
    /// the leader, has the entry that the heartbeat refers to, and its disk is not stalled.
    ///
    /// Linearizable reads rely on this answer. It means that this member has not voted for another leader
    /// yet.
    fn can_respond_early(&self, request: &AppendEntriesRequest<Raft>) -> bool {
        self.consistency.follows(&request.vote)
            && !(self.admission.is_stalled)()
            && self.consistency.has(request.prev_log_id)
    }
}

/// Returns the next append for openraft. Sends an early answer to `responses` if the append is a suitable
/// heartbeat.
async fn next_append(
    frames: &mut Streaming<Frame>,
    pending_appends: &PendingAppends,
    checks: &AppendChecks,
    responses: &mpsc::UnboundedSender<Result<Frame, Status>>,
) -> Result<Option<AppendEntriesRequest<Raft>>, Status> {
    let Some(frame) = frames.message().await? else { return Ok(None) };
    let request: AppendEntriesRequest<Raft> =
        frame::decode::<wire::AppendRequest<'_>>(&frame)?.into();
    checks.admission.check_space()?;
    check_request(&request)?;
    checks.consistency.check_append(&request)?;
    checks.slow_transfers.observe(&frame);
    if !request.entries.is_empty() {
        checks.admission.accept(frame.body.len())?;
        checks.incarnation.record_entries(&request.entries);
    }
    let is_confirmed = request.prev_log_id.is_some_and(|prev| prev.index < frame.confirmed);
    // A leader also sends empty appends to probe for the match index. The probed entry may not be durable here,
    // yet the leader would count the response towards a commit. So an early response may only cover entries
    // that are already confirmed.
    let mut has_nothing_new = request.prev_log_id.is_none() || is_confirmed;
    if mutant::is("probe-answered-early") {
        has_nothing_new = true;
    }
    let is_heartbeat = request.entries.is_empty()
        && !frame.quiet
        && has_nothing_new
        && checks.can_respond_early(&request);
    let mut pending_appends = locked(pending_appends);
    // Answers keep the order of the requests.
    let responded_early =
        is_heartbeat && pending_appends.iter().all(|before| before.responded_early);
    if responded_early {
        let response = wire::AppendResponse::from(Ok(request.prev_log_id));
        // Fails if the leader has closed the stream.
        let _ = responses.send(frame::encode(&response));
    }
    pending_appends.push_back(PendingAppend { quiet: frame.quiet, is_confirmed, responded_early });
    Ok(Some(request))
}

#[tonic::async_trait]
impl raft_server::Raft for PeerService {
    type AppendStream = BoxStream<'static, Result<Frame, Status>>;
    type InstallSnapshotStream = BoxStream<'static, Result<Frame, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.check_participation()?;
        // openraft's input cannot carry an error. A damaged request, or one for which the disk has no room,
        // ends the stream, and the leader opens another.
        let (contact, failover) = (self.contact.clone(), self.failover.clone());
        let slow_transfers = self.slow_transfers.clone();
        let receipts =
            receipts::for_request(&request).inspect_ok(move |it| slow_transfers.observe(it));
        let accepts_receipts = receipts::are_accepted(&request);
        let pending_appends = PendingAppends::default();
        let pending_responses = pending_appends.clone();
        let (early_sender, early_responses) = mpsc::unbounded_channel();
        let checks = AppendChecks {
            admission: self.admission.clone(),
            incarnation: self.incarnation.clone(),
            consistency: self.consistency.clone(),
            slow_transfers: self.slow_transfers.clone(),
        };
        let input = AppendInput { frames: request.into_inner(), failover, error: None };
        // Boxed, because each request moves it.
        let state = Box::new((input, contact, pending_appends, checks, early_sender));
        let requests = futures::stream::unfold(state, |mut state| async move {
            let (input, contact, pending_appends, checks, early_sender) = &mut *state;
            match next_append(&mut input.frames, pending_appends, checks, early_sender).await {
                Ok(Some(request)) => {
                    contact.record_message();
                    Some((request, state))
                }
                Ok(None) => None,
                Err(status) => {
                    input.fail(status);
                    None
                }
            }
        });
        let lost_acked_entries = self.lost_acked_entries.clone();
        let responses = self.raft.stream_append(requests).filter_map(move |response| {
            let pending = locked(&pending_responses).pop_front();
            let pending = pending.expect("openraft answers every request, in order");
            let response = response.map(|it| it.map_err(StreamAppendError::from));
            std::future::ready(match response {
                Ok(Ok(_)) if pending.quiet || pending.responded_early => None,
                Ok(Err(StreamAppendError::Conflict(_))) if pending.is_confirmed => {
                    lost_acked_entries.send_replace(true);
                    Some(Err(Status::unavailable(LOST_ENTRIES)))
                }
                // Success was already reported, so close the stream. The leader reconnects, and its next
                // heartbeat is rejected.
                Ok(Err(_)) if pending.responded_early => {
                    Some(Err(Status::unavailable("this member no longer follows the leader")))
                }
                Ok(response) => Some(frame::encode(&wire::AppendResponse::from(response))),
                Err(fatal) => Some(Err(unavailable(fatal))),
            })
        });
        let early_responses =
            futures::stream::select(UnboundedReceiverStream::new(early_responses), receipts);
        let responses = Box::pin(futures::stream::select(responses, early_responses));
        if accepts_receipts {
            return Ok(Response::new(self.local_calls.clone().mark(responses).boxed()));
        }
        Ok(Response::new(responses))
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.check_participation()?;
        let request: wire::VoteRequest = frame::decode(request.get_ref())?;
        let mut request = VoteRequest::<Raft>::from(request);
        if request.leadership_transfer_from.is_some() {
            // openraft ignores only the lease of the leader that is named here. No read relies on a lease.
            let followed = read_raft_state(&self.raft, |state| *state.vote_ref());
            request.leadership_transfer_from = followed.await;
        }
        let response = self.raft.vote(request).await.map_err(unavailable)?;
        frame::encode(&wire::VoteResponse::from(response)).map(Response::new)
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.check_participation()?;
        let request: wire::VoteRequest = frame::decode(request.get_ref())?;
        let request = VoteRequest::<Raft>::from(request);
        // The candidate of a fast failover has the result of the last election: its winner is dead.
        let is_by_timer = request.leadership_transfer_from.is_none();
        let mut response = self.failover.on_pre_vote(request).await?;
        // Checked last, because openraft answers only after it has saved a vote.
        let least_timeout = Duration::from_millis(self.raft.config().election_timeout_min);
        if is_by_timer && self.consistency.pacing.awaits_election_result(least_timeout) {
            response.vote_granted = false;
        }
        frame::encode(&wire::VoteResponse::from(response)).map(Response::new)
    }

    async fn leads(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let leads = self.failover.leads(frame::decode(request.get_ref())?).await?;
        frame::encode(&leads).map(Response::new)
    }

    async fn transfer_leader(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.check_participation()?;
        let request: wire::TransferRequest = frame::decode(request.get_ref())?;
        let request = TransferLeaderRequest::<Raft>::from(request);
        let term = request.from_leader().leader_id.term;
        // A leader that names itself has resigned.
        if *request.to_node_id() != request.from_leader().leader_id.voted_for {
            self.contact.handed_over_term.fetch_max(term, Ordering::Relaxed);
        }
        self.contact.is_transferring.store(true, Ordering::Relaxed);
        self.contact.transfer_begun.notify_one();
        let response = self.raft.handle_transfer_leader(request).await;
        let response = wire::TransferResponse::from(response.map_err(unavailable)?);
        frame::encode(&response).map(Response::new)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        self.check_participation()?;
        let (responses, outgoing) = mpsc::channel(1);
        let receipts = receipts::for_request(&request);
        let consistency = self.consistency.clone();
        let (raft, snapshot_receiver) = (self.raft.clone(), self.snapshot_receiver.clone());
        let has_disk_space = self.admission.has_disk_space.clone();
        // Runs in its own task, so that the received data outlives the connection.
        tokio::spawn(async move {
            // Both sides see the receipts, so neither gives up while a chunk is on its way.
            let receipts =
                receipts.inspect_ok(|receipt| _ = responses.try_send(Ok(receipt.clone())));
            let closed = Err(Status::unavailable("the snapshot's connection was closed"));
            let parts = request.into_inner().chain(futures::stream::iter([closed]));
            let parts = Box::pin(futures::stream::select(parts, receipts));
            let response = install(
                &raft,
                &snapshot_receiver,
                &consistency,
                parts,
                &responses,
                &*has_disk_space,
            )
            .await;
            // Fails if the leader has closed the stream. It will ask again.
            let _ = responses.send(response).await;
        });
        Ok(Response::new(ReceiverStream::new(outgoing).boxed()))
    }
}

/// Receives and installs a snapshot. Returns the last answer.
async fn install(
    raft: &RaftHandle,
    snapshot_receiver: &SnapshotReceiver,
    consistency: &ConsistencyCheck,
    mut parts: impl Stream<Item = Result<Frame, Status>> + Unpin,
    responses: &ResponseSender,
    has_disk_space: &(dyn Fn() -> bool + Send + Sync),
) -> Result<Frame, Status> {
    let mut incoming = snapshot_receiver.admit(&mut parts).await?;
    let known = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied >= incoming.meta.last_log_id).then_some(metrics.vote)
    };
    if let Some(vote) = known {
        // The state is already installed: the connection broke during an earlier installation.
        incoming.discard();
        return transfer::installed(vote);
    }
    let snapshot = incoming.receive(&mut parts, responses, has_disk_space).await?;
    let last = incoming.meta.last_log_id;
    if consistency.has(last) {
        // The log leads to the same state, and gives open calls their outcomes. So commit it instead.
        let (vote, entries) = (incoming.vote, Vec::new());
        let commit = AppendEntriesRequest { vote, prev_log_id: last, entries, leader_commit: last };
        return match raft.append_entries(commit).await.map_err(unavailable)? {
            Ok(_) => transfer::installed(vote),
            Err(AppendError::HigherVote(higher)) => transfer::installed(higher),
            _ => Err(Status::aborted("the log has changed during the snapshot's transfer")),
        };
    }
    let response =
        raft.install_full_snapshot(incoming.vote, snapshot).await.map_err(unavailable)?;
    transfer::installed(response.vote)
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::alias::CommittedLeaderIdOf;
    use openraft::storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt};
    use openraft::type_config::TypeConfigExt;
    use tonic::codec::{Codec, EncodeBody};

    use super::*;
    use crate::log_store::{LogOptions, LogStore, WriterMode};
    use crate::types::{LogEntry, LogId, Vote};
    use holdfast_base::types::MemberId;
    use holdfast_base::vfs::MemVfs;
    use holdfast_messages::codec::LeanCodec;

    fn entry(index: u64) -> LogEntry {
        let log_id = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(1), index };
        LogEntry { log_id, payload: EntryPayload::Blank }
    }

    /// A stream on which a leader has sent only `frame`.
    fn sent(frame: Frame) -> Streaming<Frame> {
        let mut codec = LeanCodec::<Frame, Frame>::default();
        let frames = futures::stream::iter([Ok(frame)]);
        let body = EncodeBody::new_client(codec.encoder(), frames, None, None);
        Streaming::new_request(codec.decoder(), body, None, None)
    }

    /// The leader counts each answer towards a commit. So if the leader asks for an entry that is not durable
    /// yet, the answer must come from openraft, which waits until it is.
    #[tokio::test(start_paused = true)]
    async fn a_probe_for_an_entry_is_answered_only_when_the_entry_is_durable() {
        let leader = Vote::new_committed(1, 2);
        let disk = MemVfs::default();
        disk.simulate_time(1, Duration::from_secs(60));
        let options = LogOptions { writer_mode: WriterMode::Task, ..LogOptions::default() };
        let mut log = LogStore::open(Arc::new(disk), "/log".into(), options).expect("an empty log");
        log.save_vote(&leader).await.expect("a vote");
        log.blocking_append((0..5).map(entry).collect::<Vec<_>>()).await.expect("entries");
        let (flushed, is_flushed) = Raft::oneshot();
        log.append([entry(5)], IOFlushed::signal(flushed)).await.expect("an entry");

        let checks = AppendChecks {
            admission: AppendAdmission {
                has_disk_space: Arc::new(|| true),
                is_stalled: Arc::new(|| false),
                accepted_bytes: Arc::default(),
            },
            incarnation: Arc::default(),
            consistency: Arc::new(ConsistencyCheck::new(MemberId(1), log)),
            slow_transfers: Arc::default(),
        };
        // `prev`: the entry that an append without entries refers to. `confirmed`: the number of confirmed
        // entries.
        let is_answered_early = async |prev: Option<u64>, confirmed| {
            let request = AppendEntriesRequest::<Raft> {
                vote: leader,
                prev_log_id: prev.map(|index| entry(index).log_id),
                entries: Vec::new(),
                leader_commit: None,
            };
            let frame = frame::encode(&wire::AppendRequest::from(&request)).expect("small");
            let (early_sender, mut responses) = mpsc::unbounded_channel();
            let mut frames = sent(Frame { confirmed, ..frame });
            let passed =
                next_append(&mut frames, &PendingAppends::default(), &checks, &early_sender).await;
            assert!(passed.expect("valid").is_some(), "openraft receives it in any case");
            responses.try_recv().is_ok()
        };
        assert!(!is_answered_early(Some(5), 5).await, "entry 5 is not durable");
        assert!(!is_answered_early(Some(4), 0).await, "nothing is confirmed to this leader");
        assert!(is_answered_early(Some(4), 5).await, "a heartbeat that repeats a confirmation");
        assert!(is_answered_early(None, 0).await, "a heartbeat that refers to no entry");
        assert!(
            is_flushed.now_or_never().is_none(),
            "entry 5 was durable before the end of the test"
        );
    }

    #[test]
    fn entries_are_refused_beyond_a_limit_while_the_disk_is_stalled() {
        let hangs = Arc::new(AtomicBool::new(false));
        let seen = hangs.clone();
        let admission = AppendAdmission {
            has_disk_space: Arc::new(|| true),
            is_stalled: Arc::new(move || seen.load(Ordering::Relaxed)),
            accepted_bytes: Arc::default(),
        };
        let half = (MAX_STALLED_BYTES / 2) as usize;
        for _ in 0..2 {
            (0..9).for_each(|_| admission.accept(half).expect("the disk makes progress"));
            hangs.store(true, Ordering::Relaxed);
            (0..2).for_each(|_| admission.accept(half).expect("below the limit"));
            admission.accept(1).expect_err("above the limit");
            hangs.store(false, Ordering::Relaxed);
        }
    }
}
