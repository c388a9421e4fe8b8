//! Many sessions: their TTL and renewals, their moves between members, and the room for them.

use futures::future::join_all;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::auth::{FLAGS, by, guard};
use super::failover::leader_of;
use super::*;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::monitor_client::MonitorClient;
use holdfast_messages::pb::holdfastpb::session_request::{
    Attach, Enter, Leave, Open, Ping, Request, Want,
};
use holdfast_messages::pb::holdfastpb::session_response::{Move, Response};
use holdfast_messages::pb::holdfastpb::{OverviewRequest, Reason, SessionRequest, SessionResponse};
use holdfast_messages::reason::reason_of;

struct Session {
    requests: mpsc::UnboundedSender<SessionRequest>,
    responses: Streaming<SessionResponse>,
    lease: i64,
    ttl_seconds: i64,
}

impl Session {
    async fn next(&mut self) -> Result<Response, Status> {
        Ok(within("a message", self.responses.message()).await?.unwrap().response.unwrap())
    }

    fn send(&self, request: Request) {
        self.requests.send(SessionRequest { request: Some(request) }).unwrap();
    }

    async fn renew(&mut self) {
        self.send(Request::Ping(Ping { id: 1 }));
        assert!(matches!(self.next().await, Ok(Response::Renewed(_))));
    }

    fn attach(&self) -> Request {
        Request::Attach(Attach { lease: self.lease, epoch: 2, granted: Vec::new() })
    }
}

/// A cluster with authentication. The leader is first.
struct Fleet {
    members: Vec<Running>,
    token: String,
}

impl Fleet {
    async fn start() -> Fleet {
        Fleet::with(&[]).await
    }

    async fn with(flags: &[&str]) -> Fleet {
        let mut members = cluster(3, &[&FLAGS[..], flags].concat()).await;
        join_all(members.iter().map(latest)).await;
        let (_, token) = guard(&members[0].connect().await).await;
        let leader = leader_of(&members).await;
        members.swap(0, leader);
        Fleet { members, token }
    }

    async fn begin(&self, at: usize, can_move: bool, first: Request) -> Result<Session, Status> {
        self.begin_marked(at, can_move.then_some("holdfast-can-move"), first).await
    }

    async fn begin_marked(
        &self,
        at: usize,
        mark: Option<&'static str>,
        first: Request,
    ) -> Result<Session, Status> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let mut call = by(&self.token, UnboundedReceiverStream::new(outgoing));
        if let Some(mark) = mark {
            call.metadata_mut().insert(mark, "1".parse().unwrap());
        }
        let responses = LocksClient::new(self.members[at].connect().await).session(call).await?;
        let mut session =
            Session { requests, responses: responses.into_inner(), lease: 0, ttl_seconds: 0 };
        session.send(first);
        let Response::Attached(attached) = session.next().await? else { panic!("not attached") };
        Ok(Session { lease: attached.lease, ttl_seconds: attached.ttl_seconds, ..session })
    }

    async fn open(&self, at: usize, can_move: bool, count: usize) -> Vec<Session> {
        join_all((0..count).map(async |_| self.begin(at, can_move, open()).await.unwrap())).await
    }
}

fn open() -> Request {
    Request::Open(Open { owner: "me".into(), ttl_seconds: 600 })
}

#[tokio::test]
async fn the_receiving_member_raises_only_a_marked_ttl_and_a_difference_is_noted() {
    let fleet = Fleet::with(&[]).await;
    let granted = async |at, is_marked: bool, ttl_seconds| {
        let mark = is_marked.then_some("holdfast-default-ttl");
        let open = Request::Open(Open { owner: "me".into(), ttl_seconds });
        fleet.begin_marked(at, mark, open).await.map(|session| session.ttl_seconds)
    };
    for at in [0, 1] {
        for (asked, marked, unmarked) in [(10, 30, 10), (0, 30, 30), (45, 45, 45)] {
            assert_eq!(granted(at, true, asked).await.unwrap(), marked);
            assert_eq!(granted(at, false, asked).await.unwrap(), unmarked);
        }
        let refusal = granted(at, true, -1).await.unwrap_err();
        assert_eq!(reason_of(&refusal), Some(Reason::BadRequest));
    }

    let mut monitor = MonitorClient::new(fleet.members[0].connect().await);
    let mut is_noted = async || {
        let notes = monitor.overview(OverviewRequest {}).await.unwrap().into_inner().notes;
        notes.iter().any(|note| note.starts_with("the default TTL of sessions differs (10s at "))
    };
    assert!(!is_noted().await);
    fleet.members[0].node().intake.set_default_session_ttl_seconds(10);
    assert_eq!(granted(0, true, 10).await.unwrap(), 10);
    assert_eq!(granted(1, true, 10).await.unwrap(), 30);
    assert!(is_noted().await);
}

#[tokio::test]
async fn routine_renewals_share_entries() {
    let fleet = Fleet::start().await;
    let mut sessions = fleet.open(0, false, 60).await;
    sessions.extend(fleet.open(1, false, 30).await);
    // A renewal is routine after a quiet second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = fleet.members[0].node();
    let (began, before) = (tokio::time::Instant::now(), leader.replica.applied_index());
    let renewals = sessions.iter_mut().zip(0..).map(async |(session, number)| {
        tokio::time::sleep(number * Duration::from_millis(15)).await;
        session.renew().await;
    });
    join_all(renewals).await;
    let entries = leader.replica.applied_index() - before;
    let allowed = 10 + began.elapsed().as_millis() as u64 / 40;
    assert!((1..=allowed).contains(&entries), "{entries} entries, not {allowed}");
}

#[tokio::test]
async fn a_stopping_member_asks_the_sessions_that_can_move_and_serves_them_meanwhile() {
    let mut fleet = Fleet::start().await;
    let mut movable = fleet.open(2, true, 2).await;
    let mut fixed = fleet.open(2, false, 1).await;
    let stopped = fleet.members.remove(2).terminate();
    let clients = async {
        for session in &mut movable {
            assert_eq!(session.next().await.unwrap(), Response::Move(Move { stopping: true }));
        }
        movable[0].renew().await;
        fleet.begin(0, true, movable[0].attach()).await.unwrap().renew().await;
        for staying in [&mut movable[1], &mut fixed[0]] {
            assert_eq!(reason_of(&staying.next().await.unwrap_err()), Some(Reason::Stopping));
        }
    };
    within("the member stops", futures::future::join(stopped, clients)).await;
}

#[tokio::test]
async fn no_session_is_asked_when_all_members_stop() {
    let fleet = Fleet::start().await;
    let mut sessions = fleet.open(2, true, 1).await;
    let stopped = join_all(fleet.members.into_iter().map(Running::terminate));
    let (_, end) = tokio::join!(stopped, sessions[0].next());
    end.unwrap_err();
}

#[tokio::test]
async fn attaches_that_lose_a_race_disturb_neither_the_winner_nor_its_waiter() {
    let fleet = Fleet::start().await;
    let enter = || {
        let want = Want { name: "rw".into(), weight: 1, limit: 1, ..Want::default() };
        Request::Enter(Enter { id: 1, wants: vec![want], ..Enter::default() })
    };
    let mut sessions = fleet.open(0, false, 2).await;
    let [holder, racer] = &mut sessions[..] else { unreachable!() };
    holder.send(enter());
    assert!(matches!(holder.next().await, Ok(Response::Granted(_))));

    let attempts = join_all([0, 1, 2].map(|at| fleet.begin(at, false, racer.attach()))).await;
    let (won, lost): (Vec<_>, Vec<_>) = attempts.into_iter().partition(Result::is_ok);
    let reasons = Vec::from_iter(lost.into_iter().map(|it| reason_of(&it.err().unwrap())));
    assert_eq!(reasons, [Some(Reason::Superseded); 2]);
    let mut winner = won.into_iter().next().unwrap().unwrap();
    winner.send(enter());
    assert!(matches!(winner.next().await, Ok(Response::Queued(_))));
    for member in &fleet.members {
        // Its client closes this stream without waiting for the answer.
        let requests = futures::stream::iter([SessionRequest { request: Some(racer.attach()) }]);
        let mut client = LocksClient::new(member.connect().await);
        let call = client.session(by(&fleet.token, requests)).await.unwrap();
        let refusal = within("the refusal", call.into_inner().message()).await.unwrap_err();
        assert_eq!(reason_of(&refusal), Some(Reason::Superseded));
    }

    // A closed stream that counted would have made the session absent after 3 s, and no event shows that it has not.
    tokio::time::sleep(Duration::from_secs(4)).await;
    winner.renew().await;
    holder.send(Request::Leave(Leave { id: 1, exit_code: None }));
    assert!(matches!(winner.next().await, Ok(Response::Granted(_))));
}

#[tokio::test]
async fn full_members_warn_and_refuse_new_sessions_but_not_living_ones() {
    let fleet = Fleet::start().await;
    let mut monitor = MonitorClient::new(fleet.members[0].connect().await);
    let mut overview = async || monitor.overview(OverviewRequest {}).await.unwrap().into_inner();
    let mut sessions = Vec::new();
    for at in 0..3 {
        sessions.extend(fleet.open(at, false, 2).await);
    }
    assert_eq!(overview().await.warnings, [""; 0]);

    fleet
        .members
        .iter()
        .for_each(|it| it.node().memory_guard.client_budget().set_session_pool(150 << 10, 0));
    let overview = overview().await;
    assert!(overview.warnings[0].contains("only 4 of the 6 sessions"), "{overview:?}");
    assert_eq!(overview.problems, [""; 0]);
    let refusal = fleet.begin(1, false, open()).await.err().expect("it is refused");
    assert_eq!(reason_of(&refusal), Some(Reason::TooManyRequests));
    sessions[0] = fleet.begin(1, false, sessions[0].attach()).await.unwrap();
    join_all(sessions.iter_mut().map(Session::renew)).await;
}

#[tokio::test]
async fn a_client_whose_first_message_is_late_may_try_again() {
    let fleet = Fleet::start().await;
    let sessions = fleet.members.iter().map(async |member| {
        let mut client = LocksClient::new(member.connect().await);
        let call = client.session(by(&fleet.token, futures::stream::pending())).await?;
        call.into_inner().message().await.map(drop)
    });
    for refusal in
        within("the refusals", join_all(sessions)).await.into_iter().map(Result::unwrap_err)
    {
        assert_eq!(refusal.code(), tonic::Code::Unavailable, "{refusal}");
    }
}
