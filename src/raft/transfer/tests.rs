//! Snapshots over unreliable connections, and a receiver with several senders.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;

use futures::stream::BoxStream;
use holdfast_harness::Proxy;
use openraft::alias::CommittedLeaderIdOf;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::storage::RaftLogStorage;
use tokio::net::TcpListener;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::consistency::ConsistencyCheck;
use crate::links::Links;
use crate::log_retention::LogRetention;
use crate::log_store::{LogOptions, LogStore, WriterMode};
use crate::network::NetworkFactory;
use crate::types::{PeerNode, Raft};
use holdfast_base::clock::ManualClock;
use holdfast_base::types::{ClusterId, MemberId};
use holdfast_base::vfs::{MemVfs, Vfs};
use holdfast_messages::pb::peer::raft_server::{self, RaftServer};
use holdfast_sled_store::MemoryEngines;
use holdfast_state_machine::testing::{Member, put};
use holdfast_state_machine::{Command, Machine};

/// A state with about forty chunks.
fn large_state() -> Member {
    let mut member = Member::new();
    for n in 0..400 {
        member.apply(Command::put(put(&format!("k{n}"), &"v".repeat(25_000 + n))));
    }
    member
}

fn snapshot_of(member: &Member, index: u64, retention: &Arc<LogRetention>) -> SnapshotOf {
    let leader_id = CommittedLeaderIdOf::<Raft>::new(1);
    let last_log_id = Some(LogId { leader_id, index });
    let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
    let image = Box::new(member.machine.image());
    SnapshotOf { meta, snapshot: SnapshotData::Image(image, retention.begin_snapshot(index)) }
}

/// The disk's calls return at once, so that nothing runs on other threads.
fn simulated(vfs: &MemVfs) -> Arc<StateDir> {
    vfs.simulate_time(1, Duration::ZERO);
    let vfs: Arc<dyn Vfs> = Arc::new(vfs.clone());
    Arc::new(StateDir::new(PathBuf::from("/state"), vfs.clone(), Arc::new(MemoryEngines(vfs))))
}

fn hash_of(snapshot: SnapshotOf) -> u64 {
    let SnapshotData::StagedState(staged) = snapshot.snapshot else { panic!("it was received") };
    Machine::load(staged.into_inner().engine()).expect("a whole state").hash()
}

/// Receives snapshots like a member, and records them.
#[derive(Clone)]
struct Receiver {
    snapshot_receiver: Arc<SnapshotReceiver>,
    /// The numbers of the chunks that arrived, over all connections.
    chunks: Arc<Mutex<Vec<u64>>>,
    connections: Arc<Mutex<usize>>,
    installed: Arc<Mutex<Vec<u64>>>,
}

impl Receiver {
    fn new() -> Receiver {
        let home = simulated(&MemVfs::default());
        drop(home.open().expect("a first state"));
        Receiver {
            snapshot_receiver: Arc::new(SnapshotReceiver::new(home)),
            chunks: Arc::default(),
            connections: Arc::default(),
            installed: Arc::default(),
        }
    }

    async fn install(
        &self,
        parts: Streaming<Frame>,
        responses: &ResponseSender,
    ) -> Result<Frame, Status> {
        let seen = self.chunks.clone();
        let mut parts = parts.inspect(move |frame| {
            let Ok(frame) = frame else { return };
            if let Part::Chunk { number, .. } = frame::decode(frame).expect("undamaged") {
                seen.lock().unwrap().push(number);
            }
        });
        let mut transfer = self.snapshot_receiver.admit(&mut parts).await?;
        let snapshot = transfer.receive(&mut parts, responses, || true).await?;
        self.installed.lock().unwrap().push(hash_of(snapshot));
        installed(transfer.vote)
    }
}

#[tonic::async_trait]
impl raft_server::Raft for Receiver {
    type AppendStream = BoxStream<'static, Result<Frame, Status>>;
    type InstallSnapshotStream = BoxStream<'static, Result<Frame, Status>>;

    async fn append(
        &self,
        _: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        Err(Status::unimplemented(""))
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
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        *self.connections.lock().unwrap() += 1;
        let (responses, outgoing) = mpsc::channel(1);
        let receiver = self.clone();
        tokio::spawn(async move {
            let response = receiver.install(request.into_inner(), &responses).await;
            let _ = responses.send(response).await;
        });
        Ok(Response::new(ReceiverStream::new(outgoing).boxed()))
    }
}

async fn serve(receiver: &Receiver) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder()
        .add_service(RaftServer::new(receiver.clone()).max_decoding_message_size(64 << 20))
        .serve_with_incoming(tonic::transport::server::TcpIncoming::from(listener));
    tokio::spawn(server);
    address
}

async fn send(to: SocketAddr, snapshot: SnapshotOf) -> Vote {
    let links = Links::new(ClusterId(1), MemberId(1), Arc::new(ManualClock::default()));
    let node = PeerNode { name: "peer".to_owned(), peer_urls: vec![format!("http://{to}")] };
    let options = LogOptions { writer_mode: WriterMode::Inline, ..LogOptions::default() };
    let mut log = LogStore::open(Arc::new(MemVfs::default()), "/log".into(), options).unwrap();
    let vote = Vote::new_committed(1, 1);
    log.save_vote(&vote).await.unwrap();
    let mut factory = NetworkFactory {
        links: Arc::new(links),
        confirmations: Arc::default(),
        consistency: Arc::new(ConsistencyCheck::new(MemberId(1), log)),
        log_retention: Arc::default(),
    };
    let mut network = factory.new_client(2, &node).await;
    let option = RPCOption::new(Duration::from_secs(1));
    let sent = network.full_snapshot(vote, snapshot, std::future::pending(), option);
    let sent = tokio::time::timeout(Duration::from_secs(60), sent).await.expect("in time");
    sent.expect("the snapshot is installed").vote
}

#[tokio::test]
async fn a_snapshot_resumes_after_its_connection_breaks() {
    let member = large_state();
    let chunks = member.machine.image().count() as u64;
    assert!(chunks > 30, "{chunks}");
    let receiver = Receiver::new();
    // The very first connection must deliver a chunk, because otherwise openraft decides when to try again.
    let breaks = vec![3_000_000, 1_500_000, 200, 2_200_000, 40_000];
    let connections = breaks.len() + 1;
    let link = Proxy::start(serve(&receiver).await).await;
    link.break_after(breaks);
    let retention = Arc::default();
    let vote = send(link.address().parse().unwrap(), snapshot_of(&member, 7, &retention)).await;
    assert_eq!(vote, Vote::new_committed(1, 1));
    assert_eq!(*receiver.installed.lock().unwrap(), [member.machine.hash()]);
    assert_eq!(*receiver.chunks.lock().unwrap(), (0..chunks).collect::<Vec<_>>());
    // The shortest connection broke before the call was made.
    assert!(*receiver.connections.lock().unwrap() >= connections - 2);
    assert_eq!(retention.oldest_snapshot(), Some(7), "the receiver needs the following entries");
}

/// One connection of a sender, controlled by the test.
struct Connection {
    parts: mpsc::Sender<Result<Frame, Status>>,
    responses: mpsc::Receiver<Result<Frame, Status>>,
    received: tokio::task::JoinHandle<Result<SnapshotOf, Status>>,
}

impl Connection {
    fn open(snapshot_receiver: &Arc<SnapshotReceiver>, vote: Vote, image: u64) -> Connection {
        Connection::to_disk(snapshot_receiver, vote, image, true)
    }

    fn to_disk(
        snapshot_receiver: &Arc<SnapshotReceiver>,
        vote: Vote,
        image: u64,
        has_space: bool,
    ) -> Connection {
        let (parts, incoming) = mpsc::channel(100);
        let (responses, outgoing) = mpsc::channel(100);
        let snapshot_receiver = snapshot_receiver.clone();
        let received = tokio::spawn(async move {
            let mut incoming = ReceiverStream::new(incoming);
            let mut transfer = snapshot_receiver.admit(&mut incoming).await?;
            transfer.receive(&mut incoming, &responses, || has_space).await
        });
        let connection = Connection { parts, responses: outgoing, received };
        let meta = SnapshotMeta::default();
        connection.put(&Part::Begin { vote: vote.into(), meta: (&meta).into(), image });
        connection
    }

    fn put(&self, part: &Part<'_>) {
        self.parts.try_send(frame::encode(part)).expect("there is room");
    }

    fn chunk(&self, number: u64) {
        self.put(&Part::Chunk { number, pairs: Vec::new() });
    }

    /// How many chunks the receiver reports.
    async fn has(&mut self) -> u64 {
        let response = self.responses.recv().await.expect("an answer").expect("no refusal");
        match frame::decode(&response).expect("undamaged") {
            SnapshotAck::Has { chunks } => chunks,
            SnapshotAck::Installed(_) => panic!("not installed in this test"),
        }
    }

    async fn refusal(self) -> Status {
        self.received.await.expect("no panic").err().expect("refused")
    }
}

#[tokio::test(start_paused = true)]
async fn a_partial_snapshot_is_kept_for_a_while_and_only_for_the_same_image_and_leader() {
    let vfs = MemVfs::default();
    let home = simulated(&vfs);
    drop(home.open().expect("a first state"));
    let staged = || {
        vfs.list("/state".as_ref()).unwrap().iter().filter(|it| *it > &"state-1".to_owned()).count()
    };
    let snapshot_receiver = Arc::new(SnapshotReceiver::new(home));
    let (first, later) = (Vote::new_committed(1, 1), Vote::new_committed(2, 2));

    let mut broken = Connection::open(&snapshot_receiver, first, 1);
    broken.chunk(0);
    broken.chunk(1);
    assert_eq!([broken.has().await, broken.has().await, broken.has().await], [0, 1, 2]);
    let Connection { parts, received, .. } = broken;
    drop(parts);
    assert_eq!(received.await.unwrap().err().unwrap().code(), Code::Unavailable);
    assert_eq!(staged(), 1);

    // The new connection resumes although the old one is still open.
    let mut silent = Connection::open(&snapshot_receiver, first, 1);
    assert_eq!(silent.has().await, 2);
    let mut same = Connection::open(&snapshot_receiver, first, 1);
    assert_eq!(same.has().await, 2);
    assert_eq!(silent.refusal().await.code(), Code::Aborted);
    same.chunk(2);
    assert_eq!(same.has().await, 3);

    let mut next_image = Connection::open(&snapshot_receiver, first, 2);
    assert_eq!(next_image.has().await, 0, "another image may have different chunk boundaries");
    assert_eq!(staged(), 1);
    next_image.chunk(0);
    assert_eq!(next_image.has().await, 1);
    let mut next_leader = Connection::open(&snapshot_receiver, later, 2);
    assert_eq!(next_leader.has().await, 0);
    let earlier = Connection::open(&snapshot_receiver, first, 2);
    assert_eq!(earlier.refusal().await.code(), Code::FailedPrecondition);

    next_leader.chunk(0);
    assert_eq!(next_leader.has().await, 1);
    // No more data arrives.
    let started_at = Instant::now();
    assert_eq!(next_leader.refusal().await.code(), Code::DeadlineExceeded);
    assert_eq!(started_at.elapsed().as_secs(), STALL_TIMEOUT.as_secs());
    assert_eq!(staged(), 1);
    tokio::time::sleep(PARTIAL_RETENTION + Duration::from_secs(1)).await;
    assert_eq!(staged(), 0, "the partial snapshot has expired");
}

#[test]
fn parts_and_answers_are_the_golden_ones() {
    let vote = Vote::new_committed(2, 1);
    let last_log_id = Some(LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(1), index: 300 });
    let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
    let pair = |key: &str, value: &str| (ByteBuf::from(key), ByteBuf::from(value));
    let pairs = vec![pair("a", "1"), pair("b", "")];
    let begin = Part::Begin { vote: vote.into(), meta: (&meta).into(), image: 7 };
    let written = vec![
        frame::golden_line("begin", &begin),
        frame::golden_line("chunk", &Part::Chunk { number: 300, pairs }),
        frame::golden_line("end", &Part::End { chunks: 301 }),
        frame::golden_line("has", &SnapshotAck::Has { chunks: 300 }),
        frame::golden_line("installed", &SnapshotAck::Installed(vote.into())),
    ];
    holdfast_base::golden::compare("peer_snapshot.txt", &written);
}

#[test]
fn malformed_parts_and_responses_do_not_panic() {
    let vote = Vote::new_committed(3, 1);
    let leader_id = CommittedLeaderIdOf::<Raft>::new(1);
    let last_log_id = Some(LogId { leader_id, index: 9 });
    let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
    let pair = || (ByteBuf::from("key"), ByteBuf::from("value"));
    frame::fuzz_decode(&[
        Part::Begin { vote: vote.into(), meta: (&meta).into(), image: 7 },
        Part::Chunk { number: 1, pairs: vec![pair(), pair()] },
        Part::End { chunks: 2 },
    ]);
    frame::fuzz_decode(&[SnapshotAck::Has { chunks: 2 }, SnapshotAck::Installed(vote.into())]);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_fills_the_disk_is_followed_by_growing_pauses() {
    let home = simulated(&MemVfs::default());
    drop(home.open().expect("a first state"));
    let (receiver, vote) = (Arc::new(SnapshotReceiver::new(home)), Vote::new_committed(1, 1));
    for pause in [FIRST_FULL_PAUSE, 2 * FIRST_FULL_PAUSE] {
        let mut filling = Connection::to_disk(&receiver, vote, 1, false);
        assert_eq!(filling.has().await, 0);
        filling.chunk(0);
        assert_eq!(filling.refusal().await.message(), DISK_FULL);
        tokio::time::sleep(pause - Duration::from_secs(1)).await;
        assert_eq!(Connection::open(&receiver, vote, 2).refusal().await.message(), DISK_FULL);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(Connection::open(&receiver, vote, 3).has().await, 0);
}
