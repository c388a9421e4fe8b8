//! Streams of appends and heartbeats, against a follower that is scripted.

use std::sync::Mutex;

use futures::FutureExt;
use openraft::EntryPayload;
use openraft::alias::CommittedLeaderIdOf;
use openraft::raft::StreamAppendError;
use tonic::{Request, Response};

use super::*;
use crate::log_store::{LogOptions, LogStore, WriterMode};
use crate::types::{LogEntry, LogId, Payload};
use holdfast_base::clock::ManualClock;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_base::vfs::MemVfs;
use holdfast_messages::pb::peer::raft_server::{self, RaftServer};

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
    /// If set, each answer takes a permit.
    answers: Option<Arc<tokio::sync::Semaphore>>,
    /// It reads on without answering, as one whose disk hangs.
    is_silent: bool,
}

impl Follower {
    async fn has_received(&self, requests: usize) {
        while self.quiet.lock().unwrap().len() < requests {
            tokio::task::yield_now().await;
        }
    }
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
        let (seen, vote, is_silent) = (self.quiet.clone(), self.vote.clone(), self.is_silent);
        let answers = request.into_inner().filter_map(move |frame| {
            let frame = frame.unwrap();
            seen.lock().unwrap().push(frame.quiet);
            let asked: wire::AppendRequest<'_> = frame::decode(&frame).unwrap();
            let asked = AppendEntriesRequest::from(asked);
            let last = asked.entries.last().map(|entry| entry.log_id).or(asked.prev_log_id);
            let later = *vote.lock().unwrap();
            let response = later.map_or(Ok(last), |vote| Err(StreamAppendError::HigherVote(vote)));
            let response = wire::AppendResponse::from(response);
            std::future::ready((!frame.quiet && !is_silent).then(|| frame::encode(&response)))
        });
        let permits = self.answers.clone();
        let answers = answers.then(move |answer| {
            let permits = permits.clone();
            async move {
                if let Some(permits) = permits {
                    permits.acquire().await.unwrap().forget();
                }
                answer
            }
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
    let links = Arc::new(Links::new(ClusterId(1), MemberId(1), Arc::new(ManualClock::default())));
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
    let option = RPCOption::new(Duration::from_secs(60));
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
async fn large_appends_are_prepared_as_the_peer_reads_them_even_if_it_does_not_answer() {
    let follower = Follower { is_silent: true, ..Follower::default() };
    let mut network = network(&follower).await;
    let (received, payload) = (follower.quiet.clone(), Payload(vec![0; 1 << 20].into()));
    let requests = futures::stream::iter(1..=32).map(move |prev| {
        let unread = prev - received.lock().unwrap().len() as u64;
        assert!(unread <= 16, "{unread} appends are prepared in advance");
        let mut request = request(prev, &[prev + 1]);
        request.entries[0].payload = EntryPayload::Normal(payload.clone());
        request
    });
    let option = RPCOption::new(Duration::from_secs(60));
    let mut answers = network.stream_append(requests, option).await.unwrap();
    tokio::select! {
        answer = answers.next() => panic!("{answer:?}"),
        () = follower.has_received(32) => {}
    }
}

#[tokio::test]
async fn a_stream_ends_once_the_log_is_no_longer_kept_for_its_peer() {
    let follower = Follower::default();
    let mut network = network(&follower).await;
    let answers = session(&mut network, vec![request(1, &[2]), request(2, &[3])]).await;
    assert_eq!(answers.len(), 2);
    network.log_retention.release(9);
    let option = RPCOption::new(Duration::from_secs(60));
    let requests = futures::stream::iter(vec![request(3, &[4]), request(4, &[5])]);
    let mut responses = network.stream_append(requests, option).await.unwrap();
    let error = responses.next().await.expect("an answer").expect_err("it needs entry 5");
    assert!(matches!(error, RPCError::Network(_)), "tried again at once: {error}");
    drop(responses);
    let answers = session(&mut network, vec![request(9, &[10]), request(10, &[11])]).await;
    assert_eq!(answers.len(), 2, "the peer already has the purged entries");
}

#[tokio::test]
async fn an_unanswered_commit_index_does_not_delay_the_purge_of_the_log() {
    for prev_log_id in [None, Some(log_id(4))] {
        let follower = Follower { is_silent: true, ..Follower::default() };
        let mut network = network(&follower).await;
        let retention = network.log_retention.clone();
        let request = AppendEntriesRequest { prev_log_id, ..request(4, &[]) };
        let sent = network.append_entries(request, RPCOption::new(Duration::from_secs(60)));
        let release = follower.has_received(1).map(|()| retention.release(9));
        let (answer, ()) = tokio::join!(sent, release);
        let error = answer.expect_err("there is no answer");
        assert!(error.to_string().contains("no longer kept"), "{error}");
    }
}

#[tokio::test]
async fn a_later_vote_without_a_record_here_does_not_reach_openraft() {
    let follower = Follower::default();
    let mut network = network(&follower).await;
    let fault = network.remote.consistency.watch_fault();
    let unary_call = async |network: &mut Network| {
        let option = RPCOption::new(Duration::from_secs(60));
        let requests = futures::stream::iter(vec![request(1, &[2])]);
        let mut responses = network.stream_append(requests, option).await.unwrap();
        responses.next().await.expect("an answer")
    };
    *follower.vote.lock().unwrap() = Some(Vote::new_committed(5, 2));
    assert!(matches!(unary_call(&mut network).await, Ok(Err(AppendError::HigherVote(_)))));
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
        network.stream_append(requests, RPCOption::new(Duration::from_secs(60))).await.unwrap();
    responses.next().await.expect("a result").expect_err("refused");
    assert!(follower.quiet.lock().unwrap().is_empty());
}

#[tokio::test]
async fn entries_that_do_not_follow_the_previous_one_are_not_sent() {
    let follower = Follower::default();
    let mut network = network(&follower).await;
    let option = RPCOption::new(Duration::from_secs(60));
    network.append_entries(request(1, &[7, 8]), option).await.expect_err("a gap");
    assert!(follower.quiet.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_late_answer_to_a_heartbeat_counts_as_contact_but_confirms_no_later_read() {
    let answers = Arc::new(tokio::sync::Semaphore::new(0));
    let follower = Follower { answers: Some(answers.clone()), ..Follower::default() };
    let mut network = network(&follower).await;
    network.heartbeats = Some(Heartbeats::default());
    let option = || RPCOption::new(Duration::from_secs(60));
    tokio::select! {
        answer = network.append_entries(request(1, &[]), option()) => panic!("{answer:?}"),
        () = follower.has_received(1) => {}
    }
    let confirmations = network.remote.confirmations.clone();
    let (before, voters) = (confirmations.newest(), [[1, 2].into()]);
    answers.add_permits(1);
    let second = network.append_entries(request(2, &[]), option());
    let answer = tokio::time::timeout(Duration::from_secs(30), second).await.expect("an answer");
    assert_eq!(answer.unwrap(), Ok(Some(log_id(1))));
    assert_eq!(*follower.streams.lock().unwrap(), 1);
    assert!(confirmations.wait_for_majority(1, 1, before, &voters).now_or_never().is_none());
}

#[tokio::test]
async fn an_unanswered_heartbeat_does_not_hold_back_the_next() {
    let mut network = network(&Follower { is_silent: true, ..Follower::default() }).await;
    network.heartbeats = Some(Heartbeats::default());
    let sent = network.append_entries(request(1, &[]), RPCOption::new(Duration::from_millis(10)));
    let ended = tokio::time::timeout(Duration::from_secs(30), sent).await.expect("the wait ends");
    ended.expect_err("there is no answer");
}

#[tokio::test]
async fn no_peer_is_called_before_the_first_request() {
    let follower = Follower::default();
    let mut network = network(&follower).await;
    let option = RPCOption::new(Duration::from_secs(60));
    let pause = futures::stream::pending::<AppendEntriesRequest<Raft>>();
    assert!(network.stream_append(pause, option).now_or_never().is_none());
    assert_eq!(*follower.streams.lock().unwrap(), 0);
    assert_eq!(session(&mut network, Vec::new()).await, []);
    assert_eq!(*follower.streams.lock().unwrap(), 0);
}
