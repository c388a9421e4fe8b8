//! Sends openraft's calls to the other members.
//!
//! Appends and heartbeats are sent on streams that stay open, one stream for each of openraft's replication
//! tasks. openraft opens a session for each heartbeat, and a separate RPC for each would cost more than its
//! content. Heartbeats use another connection than entries ([`super::links`]). A stream is given up only if neither
//! answers nor [receipts] arrive.
//!
//! A commit-only message (a new commit index without entries) is delayed until this member has no other work.
//! The client's response then goes out first, and the next append often carries the commit index anyway. The
//! follower does not acknowledge a commit-only message, because it has nothing new to report.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::confirmations::{Confirmations, RequestNumber};
use super::consistency::ConsistencyCheck;
use super::frame;
use super::links::{Links, Peer};
use super::log_retention::LogRetention;
use super::receipts;
use super::snapshot::SnapshotData;
use super::traffic::PeerTraffic;
use super::transfer::SnapshotSender;
use super::types::{PeerNode, Raft, SnapshotOf, Vote};
use super::wire;
use crate::pb::peer::Frame;
use crate::types::MemberId;

/// The maximum number of in-flight appends per peer.
const APPENDS_IN_FLIGHT: usize = 64;

/// The minimum time for a peer to answer an append. openraft's limit is one heartbeat interval, which a disk
/// under load may exceed.
const APPEND_DEADLINE: Duration = Duration::from_secs(1);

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
        Network {
            links: self.links.clone(),
            confirmations: self.confirmations.clone(),
            consistency: self.consistency.clone(),
            log_retention: self.log_retention.clone(),
            target,
            node: node.clone(),
            traffic,
            appends: None,
            carries_entries: true,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> Network {
        Network { carries_entries: false, ..self.new_client(target, node).await }
    }
}

/// One of openraft's clients for a peer. Replication, heartbeats, votes and snapshots have one each.
pub struct Network {
    links: Arc<Links>,
    confirmations: Arc<Confirmations>,
    consistency: Arc<ConsistencyCheck>,
    log_retention: Arc<LogRetention>,
    target: u64,
    node: PeerNode,
    traffic: Arc<PeerTraffic>,
    /// The stream that the last session left in a usable state.
    appends: Option<AppendLink>,
    carries_entries: bool,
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

impl Network {
    fn peer(&self) -> Result<Peer, RPCError<Raft>> {
        self.links.peer(self.target, &self.node).map_err(rpc_error)
    }

    /// Records the `response` to the request `sent`.
    fn record_response(&self, sent: &SentRequest, response: &StreamAppendResult<Raft>) {
        if let Some(at) = sent.heartbeat_at {
            self.traffic.round_trip.observe(self.links.now().saturating_sub(at));
        }
        if let Ok(last) = response {
            let confirmed = last.map_or(0, |last| last.index + 1);
            self.confirmations.record_ack(self.target, sent.term, sent.number, confirmed);
        }
    }

    fn check_vote_response(
        &self,
        response: VoteResponse<Raft>,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.consistency.check_vote(&response.vote).map_err(rpc_error)?;
        Ok(response)
    }

    async fn open_appends(&self, deadline: Duration) -> Result<AppendLink, RPCError<Raft>> {
        let (requests, outgoing) = mpsc::channel(APPENDS_IN_FLIGHT);
        let peer = self.peer()?;
        let mut client = if self.carries_entries { peer.raft_bulk() } else { peer.raft() };
        let call = client.append(receipts::request(ReceiverStream::new(outgoing)));
        let responses = with_deadline(deadline, call).await?.into_inner();
        Ok(AppendLink { requests, responses, closed: peer.closed().clone() })
    }
}

/// openraft waits before it tries again only if the peer is `Unreachable`, not after other errors.
fn rpc_error(status: Status) -> RPCError<Raft> {
    match status.code() {
        Code::Unavailable
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unimplemented => RPCError::Unreachable(Unreachable::new(&status)),
        _ => RPCError::Network(NetworkError::new(&status)),
    }
}

async fn with_deadline<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, RPCError<Raft>> {
    match tokio::time::timeout(deadline, call).await {
        Ok(result) => result.map_err(rpc_error),
        Err(_) => Err(rpc_error(Status::unavailable("no answer within the deadline"))),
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

type Responses<'s> = BoxStream<'s, Result<StreamAppendResult<Raft>, RPCError<Raft>>>;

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
    /// The last entry that the peer has. `None` until this session has sent entries.
    peer_last: Option<u64>,
    /// The longest wait for a response while requests are in flight, without the time for their bytes.
    deadline: Duration,
    /// When the last answer or receipt arrived, or when the oldest unanswered request was sent if that was later.
    last_progress_at: Instant,
    next_check: Instant,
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
}

impl<'s, S> Session<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<Raft>> + Send + Unpin + 'static,
{
    /// The next answer, or `None` when the input has ended and all requests are answered.
    async fn next(&mut self) -> Result<Option<StreamAppendResult<Raft>>, RPCError<Raft>> {
        loop {
            if self.input.is_none() && self.in_flight.is_empty() {
                return Ok(None);
            }
            if self.peer_last.is_some_and(|last_index| {
                self.network.log_retention.lacks_released_entries(last_index)
            }) {
                return Err(rpc_error(Status::aborted("the log is no longer kept for this peer")));
            }
            match self.step().await {
                Step::Request(None) => self.input = None,
                Step::Request(Some(request)) => {
                    let request = self.delay_commit_index(request).await;
                    self.send(request).await?;
                }
                Step::Response(Ok(Some(frame))) if frame.receipt => {
                    self.last_progress_at = Instant::now()
                }
                Step::Response(Ok(Some(frame))) => {
                    self.last_progress_at = Instant::now();
                    let response: wire::AppendResponse =
                        frame::decode(&frame).map_err(rpc_error)?;
                    let response = StreamAppendResult::<Raft>::from(response);
                    match &response {
                        Ok(last) => {
                            let last = last.map_or(0, |last| last.index);
                            self.peer_last = self.peer_last.map(|last_index| last_index.max(last));
                        }
                        Err(StreamAppendError::HigherVote(vote)) => {
                            self.network.consistency.check_vote(vote).map_err(rpc_error)?;
                        }
                        Err(StreamAppendError::Conflict(_)) => {}
                    }
                    if let Some(sent) = self.in_flight.pop_front() {
                        self.network.record_response(&sent, &response);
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
                    return Err(rpc_error(Status::unavailable("no answer within the deadline")));
                }
                Step::DeadlineCheck => self.next_check = Instant::now() + DEADLINE_CHECK_INTERVAL,
            }
        }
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

    async fn send(&mut self, request: AppendEntriesRequest<Raft>) -> Result<(), RPCError<Raft>> {
        let term = request.vote.leader_id.term;
        // openraft checks that this member leads before it reads the commit index (openraft issue 2245). With the index
        // of a later term, the peer could apply entries of this term that were overwritten since.
        if request.leader_commit.is_some_and(|commit| commit.leader_id.term > term) {
            return Err(rpc_error(Status::aborted("the term of this stream has ended")));
        }
        self.quiet = self.has_sent && request.entries.is_empty();
        self.has_sent = true;
        if !request.entries.is_empty() {
            self.peer_last.get_or_insert(request.prev_log_id.map_or(0, |prev| prev.index));
        }
        let frame = frame::encode(&wire::AppendRequest::from(&request)).map_err(rpc_error)?;
        let confirmed = self.network.confirmations.confirmed(self.network.target, term);
        let frame = Frame { quiet: self.quiet, confirmed, ..frame };
        let is_heartbeat = self.in_flight.is_empty() && request.entries.is_empty();
        let sent = SentRequest {
            term,
            number: self.network.confirmations.next(),
            bytes: frame.body.len(),
            heartbeat_at: is_heartbeat.then(|| self.network.links.now()),
        };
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
        let input = &mut self.input;
        let next_request = async {
            match input {
                Some(input) if has_capacity => input.next().await,
                _ => std::future::pending().await,
            }
        };
        let check = async {
            if is_waiting {
                tokio::time::sleep_until(self.next_check).await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            response = self.link.responses.message() => Step::Response(response),
            request = next_request => Step::Request(request),
            () = self.link.closed.cancelled() => Step::Closed,
            () = check => Step::DeadlineCheck,
        }
    }
}

impl RaftNetworkV2<Raft> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Raft>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Raft>, RPCError<Raft>> {
        let once = Box::pin(futures::stream::once(async { request }));
        let mut responses = self.stream_append(once, option).await?;
        match responses.next().await {
            Some(result) => result.map(AppendEntriesResponse::from),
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
            let deadline = option.hard_ttl().max(APPEND_DEADLINE);
            // openraft implements its retry backoff by delaying `input`. So wait for the first request before
            // connecting, or a dead peer would be redialled in a busy loop.
            let Some(first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            let input = futures::stream::iter([first]).chain(input);
            let link = match self.appends.take() {
                Some(link) if link.is_usable() => link,
                _ => self.open_appends(deadline).await?,
            };
            let session = Session {
                network: self,
                link,
                input: Some(input),
                in_flight: VecDeque::new(),
                has_sent: false,
                quiet: false,
                peer_last: None,
                deadline,
                last_progress_at: Instant::now(),
                next_check: Instant::now() + DEADLINE_CHECK_INTERVAL,
            };
            let responses = futures::stream::unfold(Some(session), |session| async move {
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
        let mut client = self.peer()?.raft();
        let message = wire::VoteRequest::from(&request);
        let response: wire::VoteResponse =
            unary_call(option.hard_ttl(), &message, async |frame| client.vote(frame).await).await?;
        self.check_vote_response(response.into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        let mut client = self.peer()?.raft();
        let message = wire::VoteRequest::from(&request);
        let response: wire::VoteResponse =
            unary_call(option.hard_ttl(), &message, async |frame| client.pre_vote(frame).await)
                .await?;
        self.check_vote_response(response.into())
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Raft>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Raft>, RPCError<Raft>> {
        let mut client = self.peer()?.raft();
        let message = wire::TransferRequest::from(&request);
        let call = async |frame| client.transfer_leader(frame).await;
        let response: wire::TransferResponse =
            unary_call(option.hard_ttl(), &message, call).await?;
        Ok(response.into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Raft>, StreamingError<Raft>> {
        let call = async {
            let sender = SnapshotSender::new(vote, snapshot).map_err(rpc_error)?;
            let connect = || Ok(self.links.peer(self.target, &self.node)?.raft_bulk());
            let vote = sender.run(connect).await.map_err(rpc_error)?;
            self.consistency.check_vote(&vote).map_err(rpc_error)?;
            Ok::<_, RPCError<Raft>>(SnapshotResponse::new(vote))
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = call => result.map_err(StreamingError::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures::FutureExt;
    use openraft::EntryPayload;
    use openraft::alias::CommittedLeaderIdOf;
    use tonic::{Request, Response};

    use super::*;
    use crate::clock::ManualClock;
    use crate::pb::peer::raft_server::{self, RaftServer};
    use crate::raft::log_store::{LogOptions, LogStore, WriterMode};
    use crate::raft::types::{LogEntry, LogId};
    use crate::types::{ClusterId, MemberId};
    use crate::vfs::MemVfs;

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(1), index }
    }

    fn request(prev: u64, entries: &[u64]) -> AppendEntriesRequest<Raft> {
        let entry = |index: &u64| LogEntry { log_id: log_id(*index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(prev)),
            entries: entries.iter().map(entry).collect(),
            leader_commit: Some(log_id(prev)),
        }
    }

    /// A follower that accepts everything, and records whether each request wanted an answer.
    #[derive(Clone, Default)]
    struct Follower {
        quiet: Arc<Mutex<Vec<bool>>>,
        streams: Arc<Mutex<usize>>,
        /// The follower answers with this later vote.
        vote: Arc<Mutex<Option<Vote>>>,
    }

    #[tonic::async_trait]
    impl raft_server::Raft for Follower {
        type AppendStream = BoxStream<'static, Result<Frame, Status>>;
        type InstallSnapshotStream = BoxStream<'static, Result<Frame, Status>>;

        async fn append(
            &self,
            request: Request<Streaming<Frame>>,
        ) -> Result<Response<Self::AppendStream>, Status> {
            *self.streams.lock().unwrap() += 1;
            let (seen, vote) = (self.quiet.clone(), self.vote.clone());
            let answers = request.into_inner().filter_map(move |frame| {
                let frame = frame.unwrap();
                seen.lock().unwrap().push(frame.quiet);
                let asked: wire::AppendRequest<'_> = frame::decode(&frame).unwrap();
                let asked = AppendEntriesRequest::from(asked);
                let last = asked.entries.last().map(|entry| entry.log_id).or(asked.prev_log_id);
                let later = *vote.lock().unwrap();
                let response =
                    later.map_or(Ok(last), |vote| Err(StreamAppendError::HigherVote(vote)));
                let response = wire::AppendResponse::from(response);
                std::future::ready((!frame.quiet).then(|| frame::encode(&response)))
            });
            Ok(Response::new(answers.boxed()))
        }

        async fn vote(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn pre_vote(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn leads(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn transfer_leader(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn install_snapshot(
            &self,
            _: Request<Streaming<Frame>>,
        ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    async fn network(follower: &Follower) -> Network {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let incoming = tonic::transport::server::TcpIncoming::from(listener);
        let server = tonic::transport::Server::builder()
            .add_service(RaftServer::new(follower.clone()))
            .serve_with_incoming(incoming);
        tokio::spawn(server);
        let links =
            Arc::new(Links::new(ClusterId(1), MemberId(1), Arc::new(ManualClock::default())));
        let node = PeerNode { name: "peer".to_owned(), peer_urls: vec![url] };
        let options = LogOptions { writer_mode: WriterMode::Inline, ..LogOptions::default() };
        let log = LogStore::open(Arc::new(MemVfs::default()), "/log".into(), options).unwrap();
        let consistency = Arc::new(ConsistencyCheck::new(MemberId(1), log));
        let (confirmations, log_retention) = (Arc::default(), Arc::default());
        let mut factory = NetworkFactory { links, confirmations, consistency, log_retention };
        factory.new_client(2, &node).await
    }

    /// Runs one session with `requests`, and returns the answers.
    async fn session(
        network: &mut Network,
        requests: Vec<AppendEntriesRequest<Raft>>,
    ) -> Vec<Option<LogId>> {
        let option = RPCOption::new(Duration::from_secs(5));
        let responses = network.stream_append(futures::stream::iter(requests), option).await;
        let answers = responses.unwrap().map(|response| response.unwrap().unwrap());
        answers.collect().await
    }

    #[tokio::test]
    async fn a_commit_index_is_sent_with_the_next_entries_or_not_answered() {
        let follower = Follower::default();
        let mut network = network(&follower).await;
        let requests = vec![request(1, &[]), request(1, &[2]), request(2, &[]), request(2, &[3])];
        let answers = session(&mut network, requests).await;
        // The first request of a session asks how much the peer has.
        assert_eq!(answers, [1, 2, 3].map(|index| Some(log_id(index))));
        assert_eq!(*follower.quiet.lock().unwrap(), [false, false, false]);

        let answers = session(&mut network, vec![request(3, &[4]), request(4, &[])]).await;
        assert_eq!(answers, [Some(log_id(4))]);
        assert_eq!(*follower.streams.lock().unwrap(), 1, "sessions share a stream");
        // The peer may still refuse the last request, so the next session opens a new stream.
        let answers = session(&mut network, vec![request(4, &[5])]).await;
        assert_eq!(answers, [Some(log_id(5))]);
        assert_eq!(*follower.streams.lock().unwrap(), 2);
    }

    #[tokio::test]
    async fn a_stream_ends_once_the_log_is_no_longer_kept_for_its_peer() {
        let follower = Follower::default();
        let mut network = network(&follower).await;
        let answers = session(&mut network, vec![request(1, &[2]), request(2, &[3])]).await;
        assert_eq!(answers.len(), 2);
        network.log_retention.release(9);
        let option = RPCOption::new(Duration::from_secs(5));
        let requests = futures::stream::iter(vec![request(3, &[4]), request(4, &[5])]);
        let mut responses = network.stream_append(requests, option).await.unwrap();
        let error = responses.next().await.expect("an answer").expect_err("it needs entry 5");
        assert!(matches!(error, RPCError::Network(_)), "tried again at once: {error}");
        drop(responses);
        let answers = session(&mut network, vec![request(4, &[])]).await;
        assert_eq!(answers, [Some(log_id(4))], "a heartbeat needs no entries");
        let answers = session(&mut network, vec![request(9, &[10]), request(10, &[11])]).await;
        assert_eq!(answers.len(), 2, "the peer already has the purged entries");
    }

    #[tokio::test]
    async fn a_later_vote_without_a_record_here_does_not_reach_openraft() {
        let follower = Follower::default();
        let mut network = network(&follower).await;
        let fault = network.consistency.watch_fault();
        let unary_call = async |network: &mut Network| {
            let option = RPCOption::new(Duration::from_secs(5));
            let requests = futures::stream::iter(vec![request(1, &[2])]);
            let mut responses = network.stream_append(requests, option).await.unwrap();
            responses.next().await.expect("an answer")
        };
        *follower.vote.lock().unwrap() = Some(Vote::new_committed(5, 2));
        assert!(matches!(
            unary_call(&mut network).await,
            Ok(Err(StreamAppendError::HigherVote(_)))
        ));
        assert!(fault.borrow().is_none(), "another member leads");
        *follower.vote.lock().unwrap() = Some(Vote::new_committed(5, 1));
        unary_call(&mut network).await.expect_err("this member has led in term 5");
        assert!(fault.borrow().is_some(), "it must stop");
    }

    #[tokio::test]
    async fn the_commit_index_of_a_later_term_is_not_sent() {
        let follower = Follower::default();
        let mut network = network(&follower).await;
        let later = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(3), index: 2 };
        let requests = futures::stream::iter([AppendEntriesRequest {
            leader_commit: Some(later),
            ..request(1, &[2])
        }]);
        let mut responses =
            network.stream_append(requests, RPCOption::new(Duration::from_secs(5))).await.unwrap();
        responses.next().await.expect("a result").expect_err("refused");
        assert!(follower.quiet.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn no_peer_is_called_before_the_first_request() {
        let follower = Follower::default();
        let mut network = network(&follower).await;
        let option = RPCOption::new(Duration::from_secs(5));
        let pause = futures::stream::pending::<AppendEntriesRequest<Raft>>();
        assert!(network.stream_append(pause, option).now_or_never().is_none());
        assert_eq!(*follower.streams.lock().unwrap(), 0);
        assert_eq!(session(&mut network, Vec::new()).await, []);
        assert_eq!(*follower.streams.lock().unwrap(), 0);
    }
}
