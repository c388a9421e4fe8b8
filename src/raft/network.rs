//! Sends openraft's calls to the other members.
//!
//! Appends and heartbeats are sent on streams that stay open, one stream for each of openraft's replication
//! tasks. A separate RPC for each would cost more than its content.
//! [`heartbeats`] use another connection than entries ([`super::links`]). A stream is given up only if neither
//! answers nor [receipts] arrive.
//!
//! A commit-only message (a new commit index without entries) is delayed until this member has no other work.
//! The client's response then goes out first, and the next append often carries the commit index anyway. The
//! follower does not acknowledge a commit-only message, because it has nothing new to report. It
//! [waits longer](super::commit_delay) if no client of the follower needs it.

mod heartbeats;

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use self::heartbeats::Heartbeats;
use super::commit_delay::CommitDelay;
use super::confirmations::{Confirmations, RequestNumber};
use super::consistency::{ConsistencyCheck, check_request};
use super::election_pacing::SYNCS_PER_VOTE;
use super::links::{Links, Peer};
use super::log_retention::LogRetention;
use super::snapshot::SnapshotData;
use super::traffic::PeerTraffic;
use super::transfer::SnapshotSender;
use super::types::{PeerNode, Raft, SnapshotOf, Vote};
use super::{frame, receipts, wire};
use holdfast_base::types::MemberId;
use holdfast_messages::pb::peer::Frame;

/// The maximum number of in-flight appends per peer.
const APPENDS_IN_FLIGHT: usize = 64;
/// How many of those may wait for the connection. Preparing more for a peer that is far behind would only take memory,
/// and delay the clients.
const APPENDS_QUEUED: usize = 8;

/// The minimum time for a peer to answer, which covers one sync of a very slow disk. openraft's limits are fractions of
/// the election timeout. A call that ended then would be repeated, and its repetition would wait for the disk again.
const ANSWER_DEADLINE: Duration = Duration::from_secs(3);

/// The deadline grows by the time that the unanswered bytes take at this rate, which is a share of 1 Mbit/s.
const SLOWEST_BYTES_PER_SECOND: f64 = 16_000.0;
/// Only this many of those bytes count, because a receipt is due before they have arrived.
const BYTES_WITHOUT_RECEIPT: usize = 64_000;

/// How often a session checks its deadline while it waits for an answer.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub struct NetworkFactory {
    pub links: Arc<Links>,
    /// Records which requests the other members have answered.
    pub confirmations: Arc<Confirmations>,
    pub consistency: Arc<ConsistencyCheck>,
    /// Used to close a stream whose follower needs entries that are no longer retained.
    pub log_retention: Arc<LogRetention>,
}

impl RaftNetworkFactory<Raft> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> Network {
        let traffic = self.links.traffic().for_peer(MemberId(target));
        let remote = Remote {
            links: self.links.clone(),
            confirmations: self.confirmations.clone(),
            consistency: self.consistency.clone(),
            target,
            node: node.clone(),
            traffic,
        };
        Network {
            remote,
            log_retention: self.log_retention.clone(),
            appends: None,
            heartbeats: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> Network {
        Network { heartbeats: Some(Heartbeats::default()), ..self.new_client(target, node).await }
    }
}

/// One of openraft's clients for a peer. Replication, heartbeats, votes and snapshots have one each.
pub struct Network {
    remote: Remote,
    log_retention: Arc<LogRetention>,
    /// The stream that the last session left in a usable state.
    appends: Option<AppendLink>,
    /// Only the client for heartbeats has them.
    heartbeats: Option<Heartbeats>,
}

/// The peer, and the checks and records of its answers.
struct Remote {
    links: Arc<Links>,
    confirmations: Arc<Confirmations>,
    consistency: Arc<ConsistencyCheck>,
    target: u64,
    node: PeerNode,
    traffic: Arc<PeerTraffic>,
}

struct AppendLink {
    requests: mpsc::Sender<Frame>,
    responses: Streaming<Frame>,
    /// Cancelled when the peer is removed.
    closed: CancellationToken,
}

impl AppendLink {
    fn is_usable(&self) -> bool {
        !self.requests.is_closed() && !self.closed.is_cancelled()
    }
}

impl Remote {
    fn peer(&self) -> Result<Peer, RPCError<Raft>> {
        self.links.peer(self.target, &self.node).map_err(rpc_error)
    }

    /// Numbers `request`, which is sent next. `is_alone`: no earlier request of its stream is unanswered.
    fn encode(
        &self,
        request: &AppendEntriesRequest<Raft>,
        is_alone: bool,
    ) -> Result<(Frame, SentRequest), RPCError<Raft>> {
        check_request(request).map_err(rpc_error)?;
        let term = request.vote.leader_id.term;
        if self.confirmations.quorum.has_resigned(term) {
            return Err(rpc_error(Status::unavailable("this member has resigned")));
        }
        let frame = frame::encode(&wire::AppendRequest::from(request)).map_err(rpc_error)?;
        let sent = SentRequest {
            term,
            number: self.confirmations.next(),
            bytes: frame.body.len(),
            heartbeat_at: (is_alone && request.entries.is_empty()).then(|| self.links.now()),
        };
        let confirmed = self.confirmations.confirmed(self.target, term);
        let slow = self.links.traffic().slow_transfers.is_active();
        Ok((Frame { confirmed, slow, ..frame }, sent))
    }

    /// Checks and records the response to the request `sent`. A refusal may answer a request that needed no answer.
    fn decode(
        &self,
        frame: &Frame,
        sent: Option<SentRequest>,
    ) -> Result<AppendResult<Raft>, RPCError<Raft>> {
        let response: wire::AppendResponse = frame::decode(frame).map_err(rpc_error)?;
        let response = StreamAppendResult::<Raft>::from(response).map_err(AppendError::from);
        if let Err(AppendError::HigherVote(vote)) = &response {
            self.consistency.check_vote(vote).map_err(rpc_error)?;
        }
        self.record_answer();
        let Some(sent) = sent else { return Ok(response) };
        if let Some(at) = sent.heartbeat_at {
            self.traffic.round_trip.observe(self.links.now().saturating_sub(at));
        }
        if let Ok(last) = response {
            let confirmed = last.map_or(0, |last| last.index + 1);
            self.confirmations.record_ack(self.target, sent.term, sent.number, confirmed);
        }
        Ok(response)
    }

    fn record_answer(&self) {
        self.confirmations.quorum.record_answer(self.target);
    }

    fn check_vote_response(
        &self,
        response: VoteResponse<Raft>,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.consistency.check_vote(&response.vote).map_err(rpc_error)?;
        self.consistency.pacing.record_candidate(&response.vote);
        Ok(response)
    }

    async fn open_appends(&self, deadline: Duration) -> Result<AppendLink, RPCError<Raft>> {
        let (requests, outgoing) = mpsc::channel(APPENDS_QUEUED);
        let peer = self.peer()?;
        let mut client = peer.raft_bulk();
        let call = client.append(receipts::request(ReceiverStream::new(outgoing)));
        let responses = with_deadline(deadline, call).await?.into_inner();
        Ok(AppendLink { requests, responses, closed: peer.closed().clone() })
    }
}

/// openraft waits before it tries again if the peer is `Unreachable`. After other errors it does so only if they repeat.
fn rpc_error(status: Status) -> RPCError<Raft> {
    match status.code() {
        Code::Unavailable
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unimplemented => RPCError::Unreachable(Unreachable::new(&status)),
        _ => RPCError::Network(NetworkError::new(&status)),
    }
}

fn answer_deadline(option: &RPCOption) -> Duration {
    option.hard_ttl().max(ANSWER_DEADLINE)
}

async fn with_deadline<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, RPCError<Raft>> {
    match tokio::time::timeout(deadline, call).await {
        Ok(result) => result.map_err(rpc_error),
        Err(_) => Err(rpc_error(Status::unavailable("no response within the deadline"))),
    }
}

async fn unary_call<Q, A>(
    deadline: Duration,
    message: &Q,
    call: impl AsyncFnOnce(Frame) -> Result<tonic::Response<Frame>, Status>,
) -> Result<A, RPCError<Raft>>
where
    Q: serde::Serialize,
    A: serde::de::DeserializeOwned,
{
    let request = frame::encode(message).map_err(rpc_error)?;
    let response = with_deadline(deadline, call(request)).await?;
    frame::decode(response.get_ref()).map_err(rpc_error)
}

type Responses<'s> = BoxStream<'s, Result<AppendResult<Raft>, RPCError<Raft>>>;

/// One session on an append stream. Sends openraft's requests, and receives the answers in the same order.
struct Session<'s, S> {
    network: &'s mut Network,
    /// Returned to the network only if the session ends without unanswered requests.
    link: AppendLink,
    input: Option<S>,
    /// Requests that the peer will answer, in this order.
    in_flight: VecDeque<SentRequest>,
    /// Whether this session has sent a request. The first one always needs a response, because it probes the
    /// peer's log.
    has_sent: bool,
    /// Whether the last request was commit-only. The peer responds to those only to reject them, so a response
    /// may still arrive and the stream must not be reused.
    quiet: bool,
    /// The last entry that the peer is known to have.
    peer_last: u64,
    /// The longest wait for a response while requests are in flight, without the time for their bytes.
    deadline: Duration,
    /// When the last answer or receipt arrived, or when the oldest unanswered request was sent if that was later.
    last_progress_at: Instant,
    next_check: Pin<Box<Sleep>>,
    commit_delay: CommitDelay,
}

struct SentRequest {
    term: u64,
    number: RequestNumber,
    bytes: usize,
    /// Set for a heartbeat if no other request was unanswered when it was sent. Its answer then measures the
    /// round trip without any disk access.
    heartbeat_at: Option<Duration>,
}

enum Step {
    Request(Option<AppendEntriesRequest<Raft>>),
    Response(Result<Option<Frame>, Status>),
    /// The peer was removed.
    Closed,
    /// No answer since the last check.
    DeadlineCheck,
    CommitDue,
}

impl<'s, S> Session<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<Raft>> + Send + Unpin + 'static,
{
    /// The next answer, or `None` when the input has ended and all requests are answered.
    async fn next(&mut self) -> Result<Option<AppendResult<Raft>>, RPCError<Raft>> {
        loop {
            if self.input.is_none() && self.in_flight.is_empty() {
                return Ok(None);
            }
            let step = self.step().await;
            if let Step::Response(Ok(Some(frame))) = &step {
                self.commit_delay.on_response(frame);
            }
            match step {
                Step::Request(None) => {
                    self.input = None;
                    self.send_delayed_commit().await?;
                }
                Step::Request(Some(request)) => {
                    if let Some(request) = self.commit_delay.pass(request) {
                        let request = self.delay_commit_index(request).await;
                        self.send(request).await?;
                    }
                }
                Step::CommitDue => self.send_delayed_commit().await?,
                Step::Response(Ok(Some(frame))) if frame.receipt => {
                    self.last_progress_at = Instant::now();
                    self.network.remote.record_answer();
                    self.network.remote.links.traffic().slow_transfers.observe(&frame);
                }
                Step::Response(Ok(Some(frame))) => {
                    self.last_progress_at = Instant::now();
                    let response =
                        self.network.remote.decode(&frame, self.in_flight.pop_front())?;
                    if let Ok(last) = response {
                        let last = last.map_or(0, |last| last.index);
                        self.peer_last = self.peer_last.max(last);
                    }
                    return Ok(Some(response));
                }
                Step::Response(Ok(None)) => {
                    return Err(rpc_error(Status::unavailable("the peer closed the stream")));
                }
                Step::Response(Err(status)) => return Err(rpc_error(status)),
                Step::Closed => {
                    return Err(rpc_error(Status::unavailable(
                        "the peer was removed or has moved",
                    )));
                }
                Step::DeadlineCheck if self.is_overdue() => {
                    return Err(rpc_error(Status::unavailable("no response within the deadline")));
                }
                Step::DeadlineCheck => {
                    // Also without entries: openraft keeps the log for the next session, which waits for this one.
                    self.check_retention()?;
                    self.next_check.as_mut().reset(Instant::now() + DEADLINE_CHECK_INTERVAL);
                }
            }
        }
    }

    /// Fails if the peer needs entries that are to be purged, which openraft does only after the session.
    fn check_retention(&self) -> Result<(), RPCError<Raft>> {
        if self.network.log_retention.lacks_released_entries(self.peer_last) {
            return Err(rpc_error(Status::aborted("the log is no longer kept for this peer")));
        }
        Ok(())
    }

    fn is_overdue(&self) -> bool {
        let bytes =
            self.in_flight.iter().map(|sent| sent.bytes).sum::<usize>().min(BYTES_WITHOUT_RECEIPT);
        let sending = Duration::from_secs_f64(bytes as f64 / SLOWEST_BYTES_PER_SECOND);
        self.last_progress_at.elapsed() >= self.deadline + sending
    }

    /// Delays a `request` that contains only a commit index until all tasks that are ready have run. Returns
    /// the next request instead, if there is one by then.
    async fn delay_commit_index(
        &mut self,
        mut request: AppendEntriesRequest<Raft>,
    ) -> AppendEntriesRequest<Raft> {
        while self.has_sent && request.entries.is_empty() {
            let Some(input) = &mut self.input else { break };
            let next = tokio::select! {
                biased;
                next = input.next() => next,
                () = tokio::task::yield_now() => break,
            };
            match next {
                // Its commit index is at least as new.
                Some(next) => request = next,
                None => self.input = None,
            }
        }
        request
    }

    async fn send_delayed_commit(&mut self) -> Result<(), RPCError<Raft>> {
        match self.commit_delay.take() {
            Some(request) => self.send(request).await,
            None => Ok(()),
        }
    }

    async fn send(&mut self, request: AppendEntriesRequest<Raft>) -> Result<(), RPCError<Raft>> {
        // Requests without entries continue during a state transfer. If they all failed, openraft would pause after it.
        if !request.entries.is_empty() {
            self.check_retention()?;
        }
        let (frame, sent) = self.network.remote.encode(&request, self.in_flight.is_empty())?;
        self.quiet = self.has_sent && request.entries.is_empty();
        self.has_sent = true;
        let frame = Frame { quiet: self.quiet, ..frame };
        // Fails if the peer has closed its side. The reason follows among the responses.
        let is_closed = self.link.requests.send(frame).await.is_err();
        if is_closed {
            self.input = None;
        }
        if self.in_flight.is_empty() {
            self.last_progress_at = Instant::now();
        }
        if is_closed || !self.quiet {
            self.in_flight.push_back(sent);
        }
        Ok(())
    }

    async fn step(&mut self) -> Step {
        let has_capacity = self.in_flight.len() < APPENDS_IN_FLIGHT;
        let is_waiting = !self.in_flight.is_empty();
        let (input, queue) = (&mut self.input, &self.link.requests);
        let next_request = async {
            match input {
                Some(input) if has_capacity => {
                    // Waits here, where answers and the deadline are still watched. `send` handles a closed queue.
                    drop(queue.reserve().await);
                    input.next().await
                }
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            response = self.link.responses.message() => Step::Response(response),
            request = next_request => Step::Request(request),
            () = self.link.closed.cancelled() => Step::Closed,
            () = self.commit_delay.due() => Step::CommitDue,
            () = &mut self.next_check, if is_waiting => Step::DeadlineCheck,
        }
    }
}

impl RaftNetworkV2<Raft> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Raft>,
        option: RPCOption,
    ) -> Result<AppendResult<Raft>, RPCError<Raft>> {
        let once = Box::pin(futures::stream::once(async { request }));
        let mut responses = self.stream_append(once, option).await?;
        match responses.next().await {
            Some(result) => result,
            None => Err(rpc_error(Status::unavailable("the peer closed the stream"))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> openraft::base::BoxFuture<'s, Result<Responses<'s>, RPCError<Raft>>>
    where
        S: Stream<Item = AppendEntriesRequest<Raft>> + openraft::OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let deadline = answer_deadline(&option);
            // openraft may have nothing to send for a long time. No stream is needed until then.
            let Some(first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            if let Some(heartbeats) = &mut self.heartbeats {
                let answer = heartbeats.send(&self.remote, &first, deadline);
                let answer = with_deadline(option.hard_ttl(), answer.map(Ok)).await?;
                return Ok(futures::stream::iter([answer]).boxed());
            }
            let peer_last = first.prev_log_id.map_or(0, |prev| prev.index);
            let input = futures::stream::iter([first]).chain(input);
            let link = match self.appends.take() {
                Some(link) if link.is_usable() => link,
                _ => self.remote.open_appends(deadline).await?,
            };
            let session = Session {
                network: self,
                link,
                input: Some(input),
                in_flight: VecDeque::new(),
                has_sent: false,
                quiet: false,
                peer_last,
                deadline,
                last_progress_at: Instant::now(),
                next_check: Box::pin(tokio::time::sleep(DEADLINE_CHECK_INTERVAL)),
                commit_delay: CommitDelay::new(),
            };
            // Boxed, because each response moves it.
            let responses =
                futures::stream::unfold(Some(Box::new(session)), |session| async move {
                    let mut session = session?;
                    match session.next().await {
                        Ok(None) => {
                            if !session.quiet {
                                session.network.appends = Some(session.link);
                            }
                            None
                        }
                        // The peer closes the stream after a refusal.
                        Ok(Some(refusal @ Err(_))) => Some((Ok(refusal), None)),
                        Ok(Some(response)) => Some((Ok(response), Some(session))),
                        Err(error) => Some((Err(error), None)),
                    }
                });
            Ok(responses.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        let mut client = self.remote.peer()?.raft();
        let message = wire::VoteRequest::from(&request);
        let deadline = SYNCS_PER_VOTE * answer_deadline(&option);
        let response: wire::VoteResponse =
            unary_call(deadline, &message, async |frame| client.vote(frame).await).await?;
        self.remote.check_vote_response(response.into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        // openraft passes its least election timeout, and tries again after a random one.
        let pacing = &self.remote.consistency.pacing;
        if pacing.awaits_election_result(option.hard_ttl()) || pacing.yields_to_favourite() {
            return Err(rpc_error(Status::unavailable("the previous election is not decided yet")));
        }
        let mut client = self.remote.peer()?.raft();
        let message = wire::VoteRequest::from(&request);
        let call = async |frame| client.pre_vote(frame).await;
        let response: wire::VoteResponse =
            unary_call(answer_deadline(&option), &message, call).await?;
        self.remote.check_vote_response(response.into())
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Raft>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Raft>, RPCError<Raft>> {
        let mut client = self.remote.peer()?.raft();
        let message = wire::TransferRequest::from(&request);
        let call = async |frame| client.transfer_leader(frame).await;
        let response: wire::TransferResponse =
            unary_call(answer_deadline(&option), &message, call).await?;
        Ok(response.into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Raft>, StreamingError<Raft>> {
        let Remote { links, target, node, consistency, .. } = &self.remote;
        let quorum = &self.remote.confirmations.quorum;
        let call = async {
            let sender = SnapshotSender::new(vote, snapshot).map_err(rpc_error)?;
            let connect = || Ok(links.peer(*target, node)?.raft_bulk());
            let on_answer = || quorum.record_transfer_answer(*target);
            let vote = sender.run(connect, &on_answer).await.map_err(rpc_error)?;
            consistency.check_vote(&vote).map_err(rpc_error)?;
            Ok::<_, RPCError<Raft>>(SnapshotResponse::new(vote))
        };
        let result = tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = call => result.map_err(StreamingError::from),
        };
        quorum.end_transfer(*target);
        result
    }
}

#[cfg(test)]
mod tests;
