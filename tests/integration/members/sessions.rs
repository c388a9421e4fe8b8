//! `Locks/Session`, through the leader and through followers.

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

use super::auth::{FLAGS, by, guard};
use super::failover::leader_of;
use super::*;
use holdfast_base::types::LeaseId;
use holdfast_fairness::fair::{Resource, WRITE_UNITS};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseRevokeRequest, MoveLeaderRequest, PutRequest,
};
use holdfast_messages::pb::holdfastpb::check_response::Standing;
use holdfast_messages::pb::holdfastpb::elections_client::ElectionsClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::session_request::*;
use holdfast_messages::pb::holdfastpb::session_response::lost::Cause;
use holdfast_messages::pb::holdfastpb::session_response::{Granted, Response};
use holdfast_messages::pb::holdfastpb::*;
use holdfast_messages::pb::v3lockpb::LockRequest;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::reason::reason_of;
use holdfast_state_machine::{
    Alarm, AlarmAction, AlarmKind, AuthChange, Command, PasswordHash, Principal,
};

pub(super) const READ: (u32, u32) = (1, u32::MAX);
pub(super) const WRITE: (u32, u32) = (1, 1);

pub(super) struct Stream {
    requests: mpsc::UnboundedSender<SessionRequest>,
    responses: Streaming<SessionResponse>,
    pub(super) lease: i64,
}

fn enter(id: u64, wants: &[(&str, (u32, u32))]) -> Enter {
    let want = |&(name, (weight, limit)): &(&str, _)| Want {
        name: name.to_owned().into(),
        weight,
        limit,
        value: "v".into(),
    };
    Enter { id, wants: wants.iter().map(want).collect(), ..Enter::default() }
}

impl Stream {
    async fn begin(
        member: &Running,
        token: &str,
        first: Request,
        lease: i64,
    ) -> Result<Stream, Status> {
        Stream::begin_on(member.connect().await, token, first, lease).await
    }

    pub(super) async fn begin_on(
        channel: Channel,
        token: &str,
        first: Request,
        lease: i64,
    ) -> Result<Stream, Status> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        requests.send(SessionRequest { request: Some(first) }).unwrap();
        let mut client = LocksClient::new(channel);
        let responses = client.session(by(token, UnboundedReceiverStream::new(outgoing))).await?;
        Ok(Stream { requests, responses: responses.into_inner(), lease })
    }

    pub(super) async fn open_as(member: &Running, token: &str) -> Stream {
        let open = Request::Open(Open { owner: "me".into(), ttl_seconds: 600 });
        let mut stream = Stream::begin(member, token, open, 0).await.unwrap();
        let Response::Attached(attached) = stream.next().await else { panic!("not attached") };
        Stream { lease: attached.lease, ..stream }
    }

    async fn open(member: &Running) -> Stream {
        Stream::open_as(member, "").await
    }

    /// Returns the messages before Attached.
    pub(super) async fn attach(
        member: &Running,
        token: &str,
        lease: i64,
        epoch: u64,
    ) -> Result<(Stream, Vec<Response>), Status> {
        let mut stream = Stream::begin(
            member,
            token,
            Request::Attach(Attach { lease, epoch, granted: Vec::new() }),
            lease,
        )
        .await?;
        let mut states = Vec::new();
        loop {
            match within("a message", stream.responses.message()).await?.unwrap().response.unwrap()
            {
                Response::Attached(_) => return Ok((stream, states)),
                state => states.push(state),
            }
        }
    }

    pub(super) fn send(&self, request: Request) {
        self.requests.send(SessionRequest { request: Some(request) }).unwrap();
    }

    pub(super) async fn next(&mut self) -> Response {
        within("a message", self.responses.message()).await.unwrap().unwrap().response.unwrap()
    }

    async fn ask(&mut self, request: Request) -> Response {
        self.send(request);
        self.next().await
    }

    pub(super) async fn granted(&mut self) -> Granted {
        match self.next().await {
            Response::Granted(granted) => granted,
            other => panic!("not granted: {other:?}"),
        }
    }

    pub(super) async fn take(&mut self, id: u64, wants: &[(&str, (u32, u32))]) -> Granted {
        self.send(Request::Enter(enter(id, wants)));
        self.granted().await
    }

    /// Returns the token.
    pub(super) async fn queue(&mut self, id: u64, wants: &[(&str, (u32, u32))]) -> i64 {
        match self.ask(Request::Enter(enter(id, wants))).await {
            Response::Queued(queued) => queued.token,
            other => panic!("not queued: {other:?}"),
        }
    }

    pub(super) async fn leave(&mut self, id: u64) {
        assert!(matches!(
            self.ask(Request::Leave(Leave { id, exit_code: None })).await,
            Response::Left(_)
        ));
    }

    async fn refusal(&mut self, request: Request) -> Reason {
        match self.ask(request).await {
            Response::Refused(refused) => refused.reason(),
            other => panic!("not refused: {other:?}"),
        }
    }

    pub(super) async fn end(&mut self) -> (Code, Reason) {
        code_and_reason(within("the end", self.responses.message()).await)
    }
}

fn code_and_reason<T>(result: Result<T, Status>) -> (Code, Reason) {
    let Err(status) = result else { panic!("no error") };
    (status.code(), reason_of(&status).unwrap_or_else(|| panic!("no reason: {status:?}")))
}

async fn lock_state(member: &Running, name: &'static str) -> Lock {
    let mut client = LocksClient::new(member.connect().await);
    client.get(GetRequest { name: name.into() }).await.unwrap().into_inner().lock.unwrap()
}

/// Three members, the leader first.
async fn three() -> Vec<Running> {
    let mut members = cluster(3, &[]).await;
    let leader = leader_of(&members).await;
    members.swap(0, leader);
    members
}

#[tokio::test]
async fn a_semaphore_is_shared_through_all_members_and_excludes_the_lock_service() {
    let members = three().await;
    let [mut a, mut b, mut c] = [
        Stream::open(&members[0]).await,
        Stream::open(&members[1]).await,
        Stream::open(&members[2]).await,
    ];
    let first = a.take(1, &[("s", (2, 3))]).await;
    let second = b.take(1, &[("s", (1, 3))]).await;
    assert_eq!((second.places[0].slot, second.places[0].floor), (1, first.token));
    let waiting = c.queue(1, &[("s", (1, 3))]).await;
    let mut service = LockClient::new(members[1].connect().await);
    let plain =
        tokio::spawn(async move { service.lock(LockRequest { name: "s".into(), lease: 0 }).await });
    let node = members[0].node();
    eventually(node, "the plain call waits", || {
        (node.queue_front(b"s", 0).length == 4).then_some(())
    })
    .await;

    let lock = lock_state(&members[2], "s").await;
    let shown: Vec<_> = lock
        .holders
        .iter()
        .map(|it| (it.weight, it.limit, it.slot, &it.owner[..], &it.value[..]))
        .collect();
    assert_eq!(shown, [(2, 3, Some(0), "me", &b"v"[..]), (1, 3, Some(1), "me", b"v")]);
    assert_eq!((lock.holding, lock.held_weight, lock.waiting, lock.waiters.len()), (2, 3, 2, 2));
    let mut locks = LocksClient::new(members[1].connect().await);
    for (token, expected) in [(second.token, Standing::Shared), (waiting, Standing::Future)] {
        let checked = locks.check(CheckRequest { name: "s".into(), token }).await.unwrap();
        assert_eq!(checked.into_inner().standing(), expected);
    }
    let mut kv = KvClient::new(members[1].connect().await);
    for (header, passes) in [("holdfast-fence", false), ("holdfast-fence-shared", true)] {
        let mut put = by("", PutRequest { key: "k".into(), ..PutRequest::default() });
        put.metadata_mut().insert(header, format!("s={}", second.token).parse().unwrap());
        assert_eq!(kv.put(put).await.is_ok(), passes, "{header}");
    }

    b.leave(1).await;
    assert_eq!(c.granted().await.places[0].slot, 1);
    let checked =
        locks.check(CheckRequest { name: "s".into(), token: second.token }).await.unwrap();
    assert_eq!(checked.into_inner().standing(), Standing::Stale);
    a.leave(1).await;
    assert!(!plain.is_finished());
    assert!(matches!(c.ask(Request::Close(Close {})).await, Response::Closed(_)));
    assert!(within("the end", c.responses.message()).await.unwrap().is_none());
    within("the plain lock", plain).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_session_continues_on_another_member_after_the_leader_dies() {
    let mut members = three().await;
    let mut old = Stream::open(&members[1]).await;
    let held = old.take(1, &[("n", WRITE)]).await;
    let waiting = old.queue(2, &[("n", WRITE)]).await;
    let (mut stream, _) = Stream::attach(&members[2], "", old.lease, 2).await.unwrap();
    assert_eq!(old.end().await, (Code::Aborted, Reason::Superseded));

    members.remove(0).kill().await;
    assert!(matches!(stream.ask(Request::Ping(Ping { id: 1 })).await, Response::Renewed(_)));
    let (mut stream, states) = Stream::attach(&members[0], "", old.lease, 3).await.unwrap();
    let [Response::Granted(granted), Response::Queued(queued)] = &states[..] else {
        panic!("{states:?}")
    };
    assert_eq!((granted.token, queued.token), (held.token, waiting));
    stream.leave(1).await;
    assert_eq!(stream.granted().await.token, waiting);

    let mut leases = LeaseClient::new(members[1].connect().await);
    leases.lease_revoke(LeaseRevokeRequest { id: old.lease }).await.unwrap();
    assert_eq!(stream.end().await, (Code::NotFound, Reason::SessionEnded));
    let late = Stream::attach(&members[1], "", old.lease, 99).await;
    assert_eq!(code_and_reason(late), (Code::NotFound, Reason::SessionEnded));
}

#[tokio::test]
async fn streams_outlive_their_leaders_and_each_command_takes_effect_once() {
    let members = three().await;
    let mut streams = futures::future::join_all(members.iter().map(Stream::open)).await;
    for round in 0..4 {
        let leader = leader_of(&members).await;
        let target_id = members[(leader + 1) % 3].node().identity().member_id.0;
        let mut leader = MaintenanceClient::new(members[leader].connect().await);
        let cycles = streams.iter_mut().map(async |stream| {
            for id in 10 * round + 1..=10 * round + 10 {
                assert_eq!(stream.take(id, &[("n", READ)]).await.id, id);
                stream.leave(id).await;
            }
        });
        tokio::join!(
            futures::future::join_all(cycles),
            leader.move_leader(MoveLeaderRequest { target_id })
        )
        .1
        .unwrap();
    }
    members[0].node().reader.read_barrier().await.unwrap();
    assert_eq!(members[0].node().store().revision(), 1 + 3 * 40 * 2);
}

fn too_large_for_a_full_log(id: u64) -> Enter {
    enter(id, &["a", "b", "c", "d", "e", "f", "g", "h", "i"].map(|name| (name, READ)))
}

#[tokio::test]
async fn requests_that_arrive_one_by_one_at_a_full_log_share_one_turn() {
    let members = cluster(1, &[]).await;
    let (mut stream, node) = (Stream::open(&members[0]).await, members[0].node());
    let mut full = node.write_limit.occupy_write_limit();
    for id in 1..=5 {
        stream.send(Request::Enter(too_large_for_a_full_log(id)));
        assert!(matches!(stream.ask(Request::Ping(Ping { id })).await, Response::Renewed(_)));
    }
    for (neighbour, ids) in [("one", 1..=1), ("another", 2..=5)] {
        // Fills the log again as soon as the waiting proposal has passed.
        let next =
            node.replica.scheduler().flow(neighbour).request(Resource::Log, WRITE_UNITS, false);
        drop(std::mem::replace(&mut full, next));
        for id in ids {
            assert!(matches!(stream.next().await, Response::Granted(it) if it.id == id));
        }
    }
}

#[tokio::test]
async fn a_ping_and_a_release_pass_the_waiting_requests_of_their_stream() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    stream.take(1, &[("held", WRITE)]).await;
    let _full = members[0].node().write_limit.occupy_write_limit();
    stream.send(Request::Enter(too_large_for_a_full_log(2)));
    let node = members[0].node();
    while node.write_limit.writes_waiting() == 0 {
        tokio::task::yield_now().await;
    }
    (3..5_000).for_each(|id| stream.send(Request::Enter(enter(id, &[("n", READ)]))));
    assert!(matches!(stream.ask(Request::Ping(Ping { id: 1 })).await, Response::Renewed(_)));
    stream.leave(1).await;
}

#[tokio::test]
async fn unread_answers_count_against_the_budgets_of_follower_and_leader() {
    let members = three().await;
    let (mut stream, name) = (Stream::open(&members[1]).await, "n".repeat(500_000));
    stream.take(1, &[(&name, WRITE)]).await;
    (2..60).for_each(|id| {
        stream.send(Request::Enter(Enter { only_if_free: true, ..enter(id, &[(&name, WRITE)]) }))
    });
    let are_counted = || {
        members[..2].iter().all(|it| it.node().memory_guard.client_budget().used_bytes() > 3 << 20)
    };
    within("both budgets count them", async {
        while !are_counted() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await;
    for _ in 2..60 {
        assert!(matches!(stream.next().await, Response::Busy(_)));
    }
}

#[tokio::test]
async fn the_latest_of_several_requests_to_release_is_sent() {
    let members = cluster(1, &[]).await;
    let (mut stream, node) = (Stream::open(&members[0]).await, members[0].node());
    let held = stream.take(1, &[("n", WRITE)]).await;
    for by in ["first", "second"] {
        let ask = holdfast_state_machine::RequestRelease {
            name: "n".into(),
            token: 0,
            by: by.into(),
            reason: String::new(),
        };
        // As if the record of an earlier delivery came late.
        let late = Command::AckReleaseRequest {
            key: held.places[0].key.clone(),
            create_revision: held.token,
        };
        tokio::try_join!(
            node.proposer.propose(None, Command::RequestRelease(ask)),
            node.proposer.propose(None, late)
        )
        .unwrap();
        assert!(matches!(stream.next().await, Response::Asked(it) if it.by == by));
    }
}

#[tokio::test]
async fn the_last_token_of_a_session_serves_only_it_until_the_password_changes() {
    let members = cluster(1, &FLAGS).await;
    let (member, node) = (&members[0], members[0].node());
    let (root, user) = guard(&member.connect().await).await;
    let mut first = Stream::open_as(member, &user).await;
    first.take(1, &[("rw", WRITE)]).await;
    node.logins.expire_tokens();
    let refused = (Code::Unauthenticated, Reason::Unauthenticated);
    for other in [&root, ""] {
        assert_eq!(code_and_reason(Stream::attach(member, other, first.lease, 2).await), refused);
    }
    let (mut stream, _) = Stream::attach(member, &user, first.lease, 2).await.unwrap();
    assert!(matches!(stream.ask(Request::Ping(Ping { id: 1 })).await, Response::Renewed(_)));
    stream.leave(1).await;
    stream.take(2, &[("rw", WRITE)]).await;
    stream.refusal(Request::Enter(enter(3, &[("rd", WRITE)]))).await;
    let mut other = Stream::begin(member, &user, Request::Open(Open::default()), 0).await.unwrap();
    assert_eq!(other.end().await, refused);
    let put = PutRequest { key: "rw".into(), lease: first.lease, ..PutRequest::default() };
    let written = KvClient::new(member.connect().await).put(by(&user, put)).await;
    assert_eq!(written.unwrap_err().code(), Code::Unauthenticated);

    let (mut stream, _) = Stream::attach(member, &user, first.lease, 3).await.unwrap();
    let change = AuthChange::UserChangePassword {
        name: "u".into(),
        password_hash: PasswordHash(String::new()),
    };
    node.proposer.propose(Some(Principal::Server), Command::Auth(change)).await.unwrap();
    stream.send(Request::Ping(Ping { id: 2 }));
    assert_eq!(stream.end().await, refused);
    assert_eq!(code_and_reason(Stream::attach(member, &user, first.lease, 4).await), refused);
}

#[tokio::test]
async fn a_signed_token_serves_its_session_only_until_it_expires() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, [7; 32]).unwrap();
    let (path, life) = (key.path().display(), Duration::from_secs(10));
    let signed = format!("--auth-token=jwt,sign-method=HS256,priv-key={path},ttl={life:?}");
    let members = cluster(1, &[FLAGS[0], &signed]).await;
    let member = &members[0];
    let (_, user) = guard(&member.connect().await).await;
    let mut stream = Stream::open_as(member, &user).await;
    stream.take(1, &[("rw", WRITE)]).await;
    // Nothing announces the end of a login, whose time has whole seconds.
    tokio::time::sleep(life + Duration::from_secs(1)).await;
    let refused = (Code::Unauthenticated, Reason::Unauthenticated);
    stream.send(Request::Ping(Ping { id: 1 }));
    assert_eq!(stream.end().await, refused);
    assert_eq!(code_and_reason(Stream::attach(member, &user, stream.lease, 2).await), refused);
}

#[tokio::test]
async fn a_user_without_rights_is_neither_granted_nor_renewed_but_holds_until_its_lease_ends() {
    let members = cluster(1, &FLAGS).await;
    let member = &members[0];
    let (root, user) = guard(&member.connect().await).await;
    let (mut admin, mut stream) =
        (Stream::open_as(member, &root).await, Stream::open_as(member, &user).await);
    admin.take(1, &[("rw later", WRITE)]).await;
    stream.take(1, &[("rw held", WRITE)]).await;
    stream.queue(2, &[("rw later", WRITE)]).await;
    let revoke = AuthChange::UserRevokeRole { user: "u".into(), role: "r".into() };
    member.node().proposer.propose(Some(Principal::Server), Command::Auth(revoke)).await.unwrap();
    admin.leave(1).await;
    assert!(matches!(stream.next().await, Response::Lost(it) if it.id == 2));
    stream.send(Request::Ping(Ping { id: 1 }));
    let denied = (Code::PermissionDenied, Reason::PermissionDenied);
    assert_eq!(stream.end().await, denied);
    assert_eq!(code_and_reason(Stream::attach(member, &user, stream.lease, 2).await), denied);
    admin.queue(2, &[("rw held", WRITE)]).await;
}

#[tokio::test]
async fn a_stream_is_invited_back_only_by_a_member_that_follows_a_new_leader() {
    let mut members = three().await;
    let is_invited = async |stream: &mut Stream| {
        let status = within("the end", stream.responses.message()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        status.metadata().contains_key("holdfast-attach-here")
    };
    let mut on_leader = Stream::open(&members[0]).await;
    // After a repeated id, the state no longer shows which commands were answered.
    on_leader.take(1, &[("n", WRITE)]).await;
    on_leader.refusal(Request::Enter(enter(1, &[("n", WRITE)]))).await;
    let target_id = members[1].node().identity().member_id.0;
    let mut leader = MaintenanceClient::new(members[0].connect().await);
    leader.move_leader(MoveLeaderRequest { target_id }).await.unwrap();
    assert!(is_invited(&mut on_leader).await);

    let leader = leader_of(&members).await;
    members.swap(0, leader);
    let mut on_follower = Stream::open(&members[2]).await;
    members.remove(1).kill().await;
    members.remove(0).kill().await;
    assert!(!is_invited(&mut on_follower).await);
}

#[tokio::test]
async fn the_waiters_of_a_client_that_is_gone_are_skipped() {
    let members = three().await;
    let mut holder = Stream::open(&members[0]).await;
    holder.take(1, &[("n", WRITE)]).await;
    let mut leases = Vec::new();
    for member in &members[..2] {
        let mut gone = Stream::open(member).await;
        gone.queue(1, &[("n", WRITE)]).await;
        leases.push(LeaseId(gone.lease));
    }
    holder.queue(2, &[("n", WRITE)]).await;
    let node = members[0].node();
    let is_absent = |lease: &LeaseId| node.inspect().session(*lease).unwrap().is_absent;
    eventually(node, "both are absent", || leases.iter().all(is_absent).then_some(())).await;
    holder.leave(1).await;
    assert_eq!(holder.granted().await.id, 2);
}

#[tokio::test]
async fn a_client_that_is_gone_keeps_the_grants_that_it_received_and_no_other() {
    let members = three().await;
    for member in &members[..2] {
        let (mut holder, mut gone) = (Stream::open(&members[0]).await, Stream::open(member).await);
        let (kept, freed) = (format!("kept{}", gone.lease), format!("freed{}", gone.lease));
        holder.take(1, &[(&freed, WRITE)]).await;
        gone.take(1, &[(&kept, WRITE)]).await;
        gone.queue(2, &[(&freed, WRITE)]).await;
        holder.queue(2, &[(&freed, WRITE)]).await;
        let Stream { requests, responses, lease } = gone;
        drop(requests);
        // The leader has received the end of the stream once it has renewed a later one through the same member.
        drop(responses);
        let mut later = Stream::open(member).await;
        later.ask(Request::Ping(Ping { id: 1 })).await;

        holder.leave(1).await;
        assert_eq!(holder.granted().await.id, 2);
        let (_, states) = Stream::attach(member, "", lease, 2).await.unwrap();
        assert!(matches!(&states[..], [Response::Granted(Granted { id: 1, .. })]), "{states:?}");
    }
}

#[tokio::test]
async fn an_attach_reports_a_waiter_that_an_operator_has_removed_meanwhile() {
    let members = three().await;
    let (mut holder, mut waiter) =
        (Stream::open(&members[0]).await, Stream::open(&members[1]).await);
    holder.take(1, &[("n", WRITE)]).await;
    let (token, lease) = (waiter.queue(4, &[("n", WRITE)]).await, waiter.lease);
    drop(waiter);
    let (name, reason) = ("n".into(), "cancelled".to_owned());
    let force = ForceReleaseRequest { name, token, reason, ..Default::default() };
    LocksClient::new(members[0].connect().await).force_release(force).await.unwrap();
    for epoch in [2, 3] {
        let (_, states) = Stream::attach(&members[2], "", lease, epoch).await.unwrap();
        let [Response::Lost(lost)] = &states[..] else { panic!("{states:?}") };
        assert_eq!((lost.id, lost.cause()), (4, Cause::Forced));
        assert!(lost.reason.contains("cancelled"), "{lost:?}");
    }
}

#[tokio::test]
async fn a_session_that_asks_for_heartbeats_gets_them_while_it_waits() {
    let members = three().await;
    let mut holder = Stream::open(&members[0]).await;
    holder.take(1, &[("n", WRITE)]).await;
    let (requests, outgoing) = mpsc::unbounded_channel();
    let mut call = tonic::Request::new(UnboundedReceiverStream::new(outgoing));
    call.metadata_mut().insert("holdfast-heartbeat", "true".parse().unwrap());
    let open = Request::Open(Open { owner: "me".into(), ttl_seconds: 600 });
    requests.send(SessionRequest { request: Some(open) }).unwrap();
    let responses = LocksClient::new(members[1].connect().await).session(call).await.unwrap();
    let mut waiter = Stream { requests, responses: responses.into_inner(), lease: 0 };
    waiter.next().await;
    waiter.queue(1, &[("n", WRITE)]).await;
    for _ in 0..2 {
        let beat = within("a heartbeat", waiter.responses.message()).await.unwrap().unwrap();
        assert_eq!(beat.response, None);
    }
}

#[tokio::test]
async fn the_backlog_of_forwarded_sessions_does_not_hold_up_another() {
    let members = three().await;
    let mut bystander = Stream::open(&members[1]).await;
    let mut busy = Vec::new();
    for _ in 0..10 {
        let mut stream = Stream::open(&members[1]).await;
        stream.take(1, &[("n", READ)]).await;
        busy.push(stream);
    }
    // The alarm holds up each Leave, and the commands with its id behind it. They exceed the connection's window.
    let alarm = Alarm { member: members[0].node().identity().member_id, kind: AlarmKind::Corrupt };
    members[0]
        .node()
        .proposer
        .propose(None, Command::Alarm(AlarmAction::Raise(alarm)))
        .await
        .unwrap();
    let name = "n".repeat(100_000);
    for stream in &busy {
        stream.send(Request::Leave(Leave { id: 1, exit_code: None }));
        (0..60).for_each(|_| stream.send(Request::Enter(enter(1, &[(&name, READ)]))));
    }
    for id in 1..=100 {
        assert!(matches!(bystander.ask(Request::Ping(Ping { id })).await, Response::Renewed(_)));
    }
}

#[tokio::test]
async fn attached_confirms_only_the_listed_grants_that_nothing_has_disturbed() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    let mut grants = Vec::new();
    for (id, name) in (1..).zip(["kept", "asked", "forced", "unlisted"]) {
        grants.push(stream.take(id, &[(name, WRITE)]).await);
    }
    let halved = stream.take(5, &[("half", WRITE), ("other half", READ)]).await.token;
    stream.queue(6, &[("kept", WRITE)]).await;
    let mut locks = LocksClient::new(members[0].connect().await);
    let force = async |locks: &mut LocksClient<_>, name: &'static str, token| {
        let (by, reason) = ("ops".into(), "stuck".into());
        locks
            .force_release(ForceReleaseRequest { name: name.into(), token, by, reason })
            .await
            .unwrap();
    };
    force(&mut locks, "forced", grants[2].token).await;
    force(&mut locks, "half", halved).await;
    let ask =
        RequestReleaseRequest { name: "asked".into(), by: "ops".into(), ..Default::default() };
    locks.request_release(ask).await.unwrap();
    // Returns the ids of the reports before Attached, and those in it.
    let attach = async |epoch| {
        let attach = Attach { lease: stream.lease, epoch, granted: vec![7, 6, 5, 3, 2, 1] };
        let mut stream = Stream::begin(&members[0], "", Request::Attach(attach), 0).await.unwrap();
        let mut reports = Vec::new();
        loop {
            match stream.next().await {
                Response::Attached(attached) => return (reports, attached.granted, stream),
                Response::Granted(it) => reports.push(("granted", it.id)),
                Response::Queued(it) => reports.push(("queued", it.id)),
                Response::Lost(it) => reports.push(("lost", it.id)),
                other => panic!("{other:?}"),
            }
        }
    };
    let (reports, confirmed, mut second) = attach(2).await;
    assert_eq!(reports, [("granted", 2), ("lost", 3), ("granted", 4), ("lost", 5), ("queued", 6)]);
    assert_eq!(confirmed, [1]);
    assert!(matches!(second.next().await, Response::Asked(it) if it.id == 2));
    let detach = PutRequest { key: grants[0].places[0].key.clone(), ..PutRequest::default() };
    KvClient::new(members[0].connect().await).put(detach).await.unwrap();
    assert!(matches!(second.next().await, Response::Lost(it) if it.id == 1));
    let (reports, confirmed, _) = attach(3).await;
    assert_eq!((reports[0], confirmed), (("lost", 1), Vec::new()));
}

#[tokio::test]
async fn a_loss_is_sent_before_a_later_renewal() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    let node = members[0].node();
    let token = stream.take(1, &[("a", WRITE), ("b", READ)]).await.token;
    let mut locks = LocksClient::new(members[0].connect().await);
    let force =
        ForceReleaseRequest { name: "b".into(), token, by: "ops".into(), reason: "stuck".into() };
    locks.force_release(force).await.unwrap();
    let Response::Lost(lost) = stream.ask(Request::Ping(Ping { id: 7 })).await else {
        panic!("not lost")
    };
    assert_eq!((lost.cause(), &lost.reason[..]), (Cause::Forced, "taken by ops: stuck"));
    assert!(matches!(stream.next().await, Response::Renewed(it) if it.ping_id == 7));
    assert_eq!(node.queue_front(b"a", 0).length, 1, "the other place stays");
    let (mut stream, states) = Stream::attach(&members[0], "", stream.lease, 2).await.unwrap();
    assert!(
        matches!(&states[..], [Response::Lost(it)] if it.cause() == Cause::Forced),
        "{states:?}"
    );
    stream.leave(1).await;
    assert_eq!(node.queue_front(b"a", 0).length, 0);
}

#[tokio::test]
async fn commands_take_effect_in_order_and_bad_ones_are_refused() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    let names: Vec<String> = (0..17).map(|n| n.to_string()).collect();
    let many: Vec<_> = names.iter().map(|name| (&name[..], WRITE)).collect();
    for bad in [
        enter(0, &[("n", WRITE)]),
        enter(1, &[]),
        enter(1, &many),
        enter(1, &[("n", (3, 2))]),
        enter(1, &[("n", (0, 2))]),
        enter(1, &[("", WRITE)]),
        enter(1, &[("n", WRITE), ("n", READ)]),
        enter(1, &[(&"n".repeat(1_600_000), WRITE)]),
        Enter { plain_keys: true, ..enter(1, &[("n", READ)]) },
    ] {
        assert_eq!(stream.refusal(Request::Enter(bad)).await, Reason::BadRequest);
    }
    assert_eq!(
        stream.refusal(Request::Leave(Leave { id: 1, exit_code: None })).await,
        Reason::UnknownId
    );
    assert_eq!(members[0].node().store().revision(), 1);

    // More than a stream works on at a time. Each try finds the lock free only after the Leave before it.
    let try_lock = |id| Request::Enter(Enter { only_if_free: true, ..enter(id, &[("n", WRITE)]) });
    for id in 1..=50 {
        stream.send(try_lock(id));
        stream.send(Request::Leave(Leave { id, exit_code: None }));
    }
    (100..1_600).for_each(|id| stream.send(Request::Enter(enter(id, &[("many", READ)]))));
    let (mut left, mut granted) = (0, 0);
    while (left, granted) != (50, 1_500) {
        match stream.next().await {
            Response::Left(_) => left += 1,
            Response::Granted(it) => granted += usize::from(it.id >= 100),
            other => panic!("{other:?}"),
        }
    }
    let (mut stream, states) = Stream::attach(&members[0], "", stream.lease, 2).await.unwrap();
    assert_eq!(states.len(), 1_500);
    stream.take(2_000, &[("n", WRITE)]).await;
    assert!(
        matches!(stream.ask(try_lock(2_001)).await, Response::Busy(it) if it.holder.as_ref().unwrap().owner == "me")
    );
    stream.send(Request::Open(Open::default()));
    assert_eq!(stream.end().await, (Code::InvalidArgument, Reason::BadRequest));
}

#[tokio::test]
async fn observers_see_exclusive_places_lead_and_waiters_can_be_asked() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    let mut kv = KvClient::new(members[0].connect().await);
    let data = PutRequest {
        key: format!("e/{:x}.9", stream.lease).into(),
        lease: stream.lease,
        ..PutRequest::default()
    };
    kv.put(data).await.unwrap();
    let first = stream.take(1, &[("e", WRITE)]).await.token;
    let second = stream.queue(2, &[("e", WRITE)]).await;
    let mut locks = LocksClient::new(members[0].connect().await);
    let wish = RequestReleaseRequest {
        name: "e".into(),
        token: second,
        by: "ops".into(),
        reason: String::new(),
    };
    assert!(locks.request_release(wish).await.unwrap().into_inner().told);
    assert!(matches!(stream.next().await, Response::Asked(it) if it.id == 2 && it.by == "ops"));
    let downgrade = Relax { id: 1, name: "e".into(), weight: READ.0, limit: READ.1 };
    assert!(matches!(stream.ask(Request::Relax(downgrade)).await, Response::Relaxed(_)));
    stream.leave(1).await;
    stream.granted().await;
    assert!(matches!(stream.ask(Request::Close(Close {})).await, Response::Closed(_)));

    // All of it is history now.
    let mut elections = ElectionsClient::new(members[0].connect().await);
    let observed = elections.observe(ObserveRequest { name: "e".into(), after_revision: 1 }).await;
    let mut observed = observed.unwrap().into_inner();
    for expected in [Some(first), None, Some(second), None] {
        let term = match within("a change", observed.message())
            .await
            .unwrap()
            .unwrap()
            .response
            .unwrap()
        {
            observe_response::Response::Leader(leader) => Some(leader.term),
            observe_response::Response::Vacant(_) => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(term, expected);
    }
}

#[tokio::test]
async fn an_exit_code_is_noted_with_the_close_unless_the_hold_was_lost() {
    let members = cluster(1, &[]).await;
    let member = &members[0];
    for is_lost in [false, true] {
        let mut stream = Stream::open(member).await;
        let key = stream.take(1, &[("job", WRITE)]).await.places[0].key.clone();
        if is_lost {
            let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
            KvClient::new(member.connect().await).delete_range(delete).await.unwrap();
            assert!(matches!(stream.next().await, Response::Lost(_)));
        }
        stream.send(Request::Leave(Leave { id: 1, exit_code: Some(7) }));
        let left = stream.ask(Request::Close(Close {})).await;
        assert_eq!(matches!(left, Response::Left(_)), !is_lost, "{left:?}");
        let Response::Closed(closed) = stream.next().await else { panic!("not closed") };
        let (_, code) = member.node().inspect().past_jobs(b"job").remove(0);
        assert_eq!((closed.has_noted_exit, code), (!is_lost, (!is_lost).then_some(7)));
        assert_eq!(member.node().session_epoch(LeaseId(stream.lease)), None);
    }
}

#[tokio::test]
async fn a_session_belongs_to_its_user() {
    let members = cluster(1, &FLAGS).await;
    let member = &members[0];
    let [mut own, mut foreign] = [Stream::open(member).await, Stream::open(member).await];
    own.take(1, &[("rw", WRITE)]).await;
    foreign.take(1, &[("other", WRITE)]).await;
    let (root, user) = guard(&member.connect().await).await;
    own.send(Request::Leave(Leave { id: 1, exit_code: None }));
    assert_eq!(own.end().await, (Code::Unauthenticated, Reason::Unauthenticated));

    let denied = (Code::PermissionDenied, Reason::PermissionDenied);
    assert_eq!(code_and_reason(Stream::attach(member, &user, foreign.lease, 2).await), denied);
    let (mut own, states) = Stream::attach(member, &user, own.lease, 2).await.unwrap();
    assert_eq!(states.len(), 1);
    assert_eq!(code_and_reason(Stream::attach(member, &root, own.lease, 3).await), denied);
    for name in ["rd", "wr", "other"] {
        let request = Request::Enter(enter(2, &[("rw2", READ), (name, READ)]));
        assert_eq!(own.refusal(request).await, Reason::PermissionDenied);
    }
    own.take(3, &[("rw2", READ)]).await;
    own.leave(1).await;
    Stream::open_as(member, &user).await.take(1, &[("rw", WRITE)]).await;

    let secret = PutRequest { key: "secret".into(), lease: own.lease, ..PutRequest::default() };
    KvClient::new(member.connect().await).put(by(&root, secret)).await.unwrap();
    own.send(Request::Close(Close {}));
    assert_eq!(own.end().await, denied, "it would delete a key of another user");
}

#[tokio::test]
async fn a_client_at_the_peer_port_is_sent_to_the_client_port() {
    let members = cluster(1, &[]).await;
    let url = members[0].node().replica.members()[0].peer_urls[0].clone();
    let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy();
    let refused = LocksClient::new(channel).list(ListRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("use its client port"), "{refused:?}");
}

#[tokio::test]
async fn the_requests_of_a_session_queue_in_their_order_whatever_their_sizes() {
    let members = cluster(1, &[]).await;
    let mut stream = Stream::open(&members[0]).await;
    for id in 1..=1_500 {
        let mut request = enter(id, &[("n", READ)]);
        request.wants[0].value = vec![0; if id % 67 == 0 { 200_000 } else { 0 }].into();
        stream.send(Request::Enter(request));
    }
    let mut tokens = std::collections::BTreeMap::new();
    while tokens.len() < 1_500 {
        let Response::Granted(granted) = stream.next().await else { panic!("all readers hold") };
        tokens.insert(granted.id, granted.token);
    }
    assert!(tokens.values().is_sorted());
}
