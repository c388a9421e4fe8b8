//! A real leader with scripted followers, whose answers the test controls.

use std::future::ready;

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse,
};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

use super::*;
use holdfast_base::types::Release;
use holdfast_messages::pb::peer::raft_server::RaftServer;
use holdfast_messages::pb::peer::{Frame, membership_server, raft_server};
use holdfast_node::Support;
use holdfast_raft::types::{Raft, Vote};
use holdfast_raft::{frame, wire};
use holdfast_state_machine::ClusterVersion;

/// What a follower answers.
#[derive(Clone, Copy)]
pub struct Script {
    /// Entries after this one are not answered yet.
    pub entries_up_to: u64,
    /// The same for heartbeats, which count from one.
    pub heartbeats_up_to: usize,
    pub pings: bool,
    /// The follower has voted for another leader.
    pub follows: Option<Vote>,
    pub release: Release,
}

/// What a follower has received.
#[derive(Default)]
pub struct Received {
    pub last_entry: u64,
    pub heartbeats: usize,
    /// Messages that contained only a commit index.
    pub lone_commits: usize,
    pub pings: usize,
}

/// A follower that accepts everything, and answers according to its script.
#[derive(Clone)]
pub struct Follower {
    pub script: Arc<watch::Sender<Script>>,
    pub received: Arc<watch::Sender<Received>>,
}

impl Follower {
    pub fn new() -> Follower {
        let script = Script {
            entries_up_to: u64::MAX,
            heartbeats_up_to: usize::MAX,
            pings: true,
            follows: None,
            release: Release::CURRENT,
        };
        Follower { script: Arc::new(watch::Sender::new(script)), received: Arc::default() }
    }

    pub async fn wait_for(&self, what: &str, done: impl Fn(&Received) -> bool) {
        let mut received = self.received.subscribe();
        within(what, received.wait_for(|received| done(received))).await.unwrap();
    }

    /// Waits until the script allows the answer. So many `heartbeats` had arrived with the request.
    async fn answer(
        self,
        asked: AppendEntriesRequest<Raft>,
        heartbeats: usize,
    ) -> StreamAppendResult<Raft> {
        let last = asked.entries.last().map(|entry| entry.log_id);
        let mut script = self.script.subscribe();
        let may = |script: &Script| match last {
            Some(last) => last.index <= script.entries_up_to,
            None => heartbeats <= script.heartbeats_up_to,
        };
        let script = *script.wait_for(may).await.unwrap();
        match script.follows {
            Some(vote) if last.is_none() => Err(StreamAppendError::HigherVote(vote)),
            _ => Ok(last.or(asked.prev_log_id)),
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
        let follower = self.clone();
        let frames = request.into_inner().take_while(|frame| ready(frame.is_ok()));
        let answers = frames.map(move |frame| {
            let frame = frame.unwrap();
            let asked: wire::AppendRequest<'_> = frame::decode(&frame).unwrap();
            let asked = AppendEntriesRequest::from(asked);
            follower.received.send_modify(|received| {
                received.lone_commits += usize::from(frame.quiet);
                received.heartbeats += usize::from(!frame.quiet && asked.entries.is_empty());
                let last = asked.entries.last().map_or(0, |entry| entry.log_id.index);
                received.last_entry = received.last_entry.max(last);
            });
            let heartbeats = follower.received.borrow().heartbeats;
            let follower = follower.clone();
            async move {
                if frame.quiet {
                    return None;
                }
                let answer = wire::AppendResponse::from(follower.answer(asked, heartbeats).await);
                Some(frame::encode(&answer))
            }
        });
        Ok(Response::new(answers.buffered(64).filter_map(ready).boxed()))
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let asked: wire::VoteRequest = frame::decode(request.get_ref())?;
        let asked = VoteRequest::<Raft>::from(asked);
        let answer = VoteResponse::<Raft>::new(asked.vote, asked.last_log_id, true);
        frame::encode(&wire::VoteResponse::from(answer)).map(Response::new)
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.vote(request).await
    }

    async fn leads(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::encode(&false).map(Response::new)
    }

    async fn transfer_leader(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        Err(Status::unavailable("not supported by this follower"))
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Err(Status::unavailable("not supported by this follower"))
    }
}

#[tonic::async_trait]
impl membership_server::Membership for Follower {
    async fn ping(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.received.send_modify(|received| received.pings += 1);
        let answers = self.script.borrow().pings;
        if !answers {
            return Err(Status::unavailable("no answer to pings"));
        }
        frame::encode(&()).map(Response::new)
    }

    /// Answers that the cluster is new (`PeerVerdict::New`).
    async fn meet(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::encode(&0_u32).map(Response::new)
    }

    async fn change(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        Err(Status::unavailable("not the leader"))
    }

    /// Holds the version, so that the leader appends no entry of its own during a test.
    async fn support(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        let (release, version) = (self.script.borrow().release, ClusterVersion::SUPPORTED);
        frame::encode(&Support { release, version, holds: true }).map(Response::new)
    }

    async fn confirmed(&self, _: Request<Frame>) -> Result<Response<Frame>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// A real member that leads two scripted followers.
pub struct ScriptedCluster {
    pub member: RunningMember,
    /// Receives entries. The third member never does.
    pub second: Follower,
    pub third: Follower,
    _servers: JoinSet<Result<(), tonic::transport::Error>>,
    _data: TempDir,
}

impl ScriptedCluster {
    pub async fn new() -> ScriptedCluster {
        // Long enough that openraft does not time out on a busy machine.
        ScriptedCluster::with_election_timeout(Duration::from_secs(30)).await
    }

    pub async fn with_election_timeout(timeout: Duration) -> ScriptedCluster {
        let (second, third) = (Follower::new(), Follower::new());
        let mut urls = vec!["http://127.0.0.1:1".to_owned()];
        let mut servers = JoinSet::new();
        for (follower, takes_entries) in [(&second, true), (&third, false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            urls.push(format!("http://{}", listener.local_addr().unwrap()));
            let membership = membership_server::MembershipServer::new(follower.clone());
            let raft = takes_entries.then(|| RaftServer::new(follower.clone()));
            let server = Server::builder().add_service(membership).add_optional_service(raft);
            servers.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        }
        let data = TempDir::new().unwrap();
        let initial = urls.iter().enumerate().map(|(n, url)| format!("m{n}={url}"));
        let arguments = [
            "holdfast".to_owned(),
            "--name=m0".to_owned(),
            format!("--data-dir={}", data.path().join("data").display()),
            format!("--initial-advertise-peer-urls={}", urls[0]),
            format!("--initial-cluster={}", initial.collect::<Vec<_>>().join(",")),
            format!("--election-timeout={}", timeout.as_millis()),
        ];
        let config = Program::try_parse_from(arguments).unwrap().server.check_with([], 2).unwrap();
        let (member, _faults) = bootstrap::start(&settings(&config), platform()).await.unwrap();
        let raft = &member.peer_service.raft;
        within("the founders", async {
            while raft.voter_ids().count() < 3 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        raft.trigger().elect(false).await.unwrap();
        within("a leader", member.node.recovered()).await.unwrap();
        ScriptedCluster { member, second, third, _servers: servers, _data: data }
    }

    /// Runs all tasks that are ready, and waits until openraft has handled its input.
    pub async fn settle(&self) {
        for _ in 0..3 {
            for _ in 0..30 {
                tokio::task::yield_now().await;
            }
            self.member.peer_service.raft.with_raft_state(|_| ()).await.unwrap();
        }
    }
}
