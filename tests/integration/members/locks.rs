//! The Locks service.

use tonic::{Code, Status};

use super::failover::leader_of;
use super::sessions::{READ, Stream, WRITE};
use super::*;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, PutRequest};
use holdfast_messages::pb::holdfastpb::check_response::Standing;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_messages::pb::holdfastpb::session_response::lost::Cause;
use holdfast_messages::pb::holdfastpb::*;
use holdfast_messages::pb::v3electionpb;
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};

type Client = LocksClient<Channel>;

async fn client(of: &Running) -> Client {
    LocksClient::new(of.connect().await)
}

fn code_and_message(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

fn acquire(name: &'static str, owner: &str, wait_ms: Option<i64>) -> AcquireRequest {
    AcquireRequest { name: name.into(), owner: owner.into(), wait_ms, ..Default::default() }
}

async fn get(client: &mut Client, name: &'static str) -> Lock {
    let answer = client.get(GetRequest { name: name.into() }).await.unwrap();
    answer.into_inner().lock.unwrap()
}

async fn standing(client: &mut Client, name: &'static str, token: i64) -> Standing {
    let answer = client.check(CheckRequest { name: name.into(), token }).await.unwrap();
    answer.into_inner().standing()
}

#[tokio::test]
async fn a_lock_is_taken_seen_and_given_up() {
    let cluster = cluster(1, &[]).await;
    let mut locks = client(&cluster[0]).await;
    let held = locks.acquire(acquire("jobs", "alice", None)).await.unwrap().into_inner();
    assert!(held.granted && held.ttl_seconds == 60, "{held:?}");
    assert_eq!(held.header.unwrap().revision, held.token);
    assert_eq!(held.key, format!("jobs/{:x}", held.lease));

    // A call that does not wait returns the holder, and writes nothing.
    let revision = cluster[0].node().store().revision();
    let tried = locks.acquire(acquire("jobs", "bob", Some(0))).await.unwrap().into_inner();
    assert_eq!((tried.granted, tried.position), (false, 1));
    let holder = tried.holder.unwrap();
    assert_eq!((holder.owner.as_str(), holder.token), ("alice", held.token));
    assert!(holder.client.starts_with("127.0.0.1:"), "{holder:?}");
    assert_eq!(cluster[0].node().store().revision(), revision);
    // A call that waits briefly is queued in the meantime, and leaves nothing behind.
    let waited = locks.acquire(acquire("jobs", "bob", Some(50))).await.unwrap().into_inner();
    assert_eq!((waited.granted, waited.position), (false, 1));
    let node = cluster[0].node();
    eventually(node, "the waiter's lease is revoked", || {
        (node.inspect().leases().len() == 1).then_some(())
    })
    .await;

    let lock = get(&mut locks, "jobs").await;
    let holder = lock.holder.unwrap();
    assert_eq!((lock.waiting, lock.waiters.len(), lock.forced.len()), (0, 0, 0));
    assert!(holder.live && !holder.inferred);
    assert!(holder.left_ms > 50_000 && holder.left_ms <= 60_000, "{holder:?}");
    assert!(holder.held_since_unix_ms > 1_600_000_000_000, "{holder:?}");

    assert_eq!(standing(&mut locks, "jobs", held.token).await, Standing::Current);
    let release = |token| ReleaseRequest { name: "jobs".into(), token, ..Default::default() };
    assert!(!locks.release(release(held.token + 1)).await.unwrap().into_inner().released);
    assert!(locks.release(release(held.token)).await.unwrap().into_inner().released);
    assert!(!locks.release(release(held.token)).await.unwrap().into_inner().released);
    assert!(node.inspect().leases().is_empty(), "the lease was made for this lock");
    assert_eq!(get(&mut locks, "jobs").await, Lock { name: "jobs".into(), ..Default::default() });
    assert_eq!(standing(&mut locks, "jobs", held.token).await, Standing::Stale);
    assert_eq!(standing(&mut locks, "jobs", held.token - 1).await, Standing::Unknown);
    assert_eq!(standing(&mut locks, "jobs", held.token + 100).await, Standing::Future);
}

#[tokio::test]
async fn a_lock_is_held_until_each_of_its_counted_holds_is_released() {
    let cluster = cluster(1, &[]).await;
    let mut locks = client(&cluster[0]).await;
    let first = AcquireRequest { hold: "backup".into(), ..acquire("jobs", "alice", None) };
    let held = locks.acquire(first.clone()).await.unwrap().into_inner();
    // Repeats a call whose answer was lost, and adds another hold.
    for hold in ["backup", "report", "report"] {
        let again = AcquireRequest { hold: hold.into(), lease: held.lease, ..first.clone() };
        let again = locks.acquire(again).await.unwrap().into_inner();
        assert_eq!((again.granted, again.token), (true, held.token));
    }
    let mut release = async |hold: &str| {
        let (name, token) = ("jobs".into(), held.token);
        let answer =
            locks.release(ReleaseRequest { name, token, hold: hold.into(), lease: 0 }).await;
        let answer = answer.unwrap().into_inner();
        (answer.released, answer.held)
    };
    for _ in 0..2 {
        assert_eq!(release("report").await, (false, true));
    }
    assert_eq!(release("backup").await, (true, false));
    assert_eq!(release("backup").await, (false, false));
    assert!(cluster[0].node().inspect().leases().is_empty(), "the lease was made for this lock");
}

#[tokio::test]
async fn too_large_requests_are_refused_and_the_longest_allowed_name_works() {
    const MAX_BYTES: usize = 6 << 20;
    let cluster = cluster(2, &[&format!("--max-request-bytes={MAX_BYTES}")]).await;
    let name = |bytes: usize| bytes::Bytes::from(vec![b'n'; bytes]);
    let too_large = |status: &Status| {
        (status.code(), status.message()) == (Code::Unknown, "etcdserver: request is too large")
    };
    let channel = cluster[0].connect().await;
    let mut lock = LockClient::new(channel.clone());
    let refused = lock.lock(LockRequest { name: name(MAX_BYTES), lease: 0 }).await.unwrap_err();
    assert!(too_large(&refused), "{refused}");
    let refused = lock.unlock(UnlockRequest { key: name(MAX_BYTES) }).await.unwrap_err();
    assert!(too_large(&refused), "{refused}");
    let mut election = ElectionClient::new(channel.clone());
    let campaign = |value| v3electionpb::CampaignRequest { name: "e".into(), lease: 0, value };
    let refused = election.campaign(campaign(name(MAX_BYTES))).await.unwrap_err();
    assert!(too_large(&refused), "{refused}");
    let leader = election.campaign(campaign(name(1))).await.unwrap().into_inner().leader;
    let proclaim = v3electionpb::ProclaimRequest { leader: leader.clone(), value: name(MAX_BYTES) };
    let refused = election.proclaim(proclaim).await.unwrap_err();
    assert!(too_large(&refused), "{refused}");
    let leader = leader.map(|leader| v3electionpb::LeaderKey { key: name(MAX_BYTES), ..leader });
    let refused = election.resign(v3electionpb::ResignRequest { leader }).await.unwrap_err();
    assert!(too_large(&refused), "{refused}");
    let mut own = LocksClient::new(channel);
    let large = AcquireRequest { name: name(MAX_BYTES), ..acquire("", "", None) };
    let refused = own.acquire(large).await.unwrap_err();
    let text = "holdfast: the request is larger than 6291456 bytes";
    assert_eq!(code_and_message(&refused), (Code::InvalidArgument, text));

    // The follower sends the key to the leader, which waits.
    let leader = leader_of(&cluster).await;
    let client = async |member: &Running| {
        LockClient::new(member.connect().await).max_decoding_message_size(2 * MAX_BYTES)
    };
    let (mut first, mut second) =
        (client(&cluster[leader]).await, client(&cluster[1 - leader]).await);
    let call = LockRequest { name: name(MAX_BYTES - 100), lease: 0 };
    let key = first.lock(call.clone()).await.unwrap().into_inner().key;
    let waits = tokio::spawn(async move { second.lock(call).await });
    let node = cluster[leader].node();
    eventually(node, "the call is queued", || {
        (node.inspect().queue(&name(MAX_BYTES - 100), 1).1 == 2).then_some(())
    })
    .await;
    first.unlock(UnlockRequest { key }).await.unwrap();
    within("its turn", waits).await.unwrap().unwrap();
}

#[tokio::test]
async fn refusals_have_suitable_codes() {
    let cluster = cluster(1, &[]).await;
    let mut locks = client(&cluster[0]).await;
    let missing = AcquireRequest { lease: 7, ..acquire("m", "", None) };
    let refused = locks.acquire(missing).await.unwrap_err();
    assert_eq!(code_and_message(&refused), (Code::NotFound, "holdfast: lease not found"));
    let refused = locks.acquire(acquire("", "", None)).await.unwrap_err();
    assert_eq!(code_and_message(&refused), (Code::InvalidArgument, "holdfast: the name is empty"));
    let refused = locks.acquire(acquire("m", &"x".repeat(257), None)).await.unwrap_err();
    let text = "holdfast: owner is longer than 256 bytes";
    assert_eq!(code_and_message(&refused), (Code::InvalidArgument, text));
    let negative = AcquireRequest { ttl_seconds: -1, ..acquire("m", "", None) };
    assert_eq!(locks.acquire(negative).await.unwrap_err().code(), Code::InvalidArgument);
    let release = ReleaseRequest { name: "m".into(), ..Default::default() };
    let refused = locks.release(release).await.unwrap_err();
    assert_eq!(
        code_and_message(&refused),
        (Code::InvalidArgument, "holdfast: a token is a positive number")
    );
    let ask = RequestReleaseRequest { name: "m".into(), ..Default::default() };
    let refused = locks.request_release(ask).await.unwrap_err();
    assert_eq!(code_and_message(&refused), (Code::NotFound, "holdfast: the lock has no holder"));
    let force = ForceReleaseRequest { name: "m".into(), token: 5, ..Default::default() };
    let refused = locks.force_release(force.clone()).await.unwrap_err();
    assert_eq!(
        code_and_message(&refused),
        (Code::InvalidArgument, "holdfast: a reason is required")
    );
    let force = ForceReleaseRequest { reason: "stuck".into(), ..force };
    let refused = locks.force_release(force).await.unwrap_err();
    assert_eq!(code_and_message(&refused), (Code::FailedPrecondition, "holdfast: stale token"));
}

#[tokio::test]
async fn recipes_and_etcds_service_share_queues_with_this_service_and_are_listed() {
    let cluster = cluster(1, &[]).await;
    latest(&cluster[0]).await;
    let channel = cluster[0].connect().await;
    let mut locks = LocksClient::new(channel.clone());
    let lock = LockRequest { name: "a/1".into(), lease: 0 };
    let held = LockClient::new(channel.clone()).lock(lock).await.unwrap().into_inner();
    for name in ["a/2", "b"] {
        assert!(locks.acquire(acquire(name, "alice", None)).await.unwrap().into_inner().granted);
    }
    // A lock recipe creates the key by itself.
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    let mut kv = KvClient::new(channel);
    let key = PutRequest { key: "c/7".into(), lease: 7, ..Default::default() };
    kv.put(key).await.unwrap();
    // These keys look like queue keys, but belong to an application.
    for key in ["a/3/abc", "a/0/d"] {
        kv.put(PutRequest { key: key.into(), ..Default::default() }).await.unwrap();
    }
    let list = |prefix: &'static str, limit, after: bytes::Bytes| ListRequest {
        only_elections: false,
        prefix: prefix.into(),
        limit,
        after,
    };
    let names = |answer: &ListResponse| -> Vec<bytes::Bytes> {
        answer.locks.iter().map(|lock| lock.name.clone()).collect()
    };
    let all = locks.list(list("", 0, "".into())).await.unwrap().into_inner();
    assert_eq!(
        (names(&all), &all.next[..]),
        (vec!["a/1".into(), "a/2".into(), "b".into(), "c".into()], &b""[..])
    );
    let holder = all.locks[0].holder.clone().unwrap();
    assert!(!holder.inferred && holder.live && holder.key == held.key, "{holder:?}");
    let holder = all.locks[3].holder.clone().unwrap();
    assert!(!holder.inferred && holder.live && holder.owner.is_empty(), "{holder:?}");
    assert!(holder.client.starts_with("127.0.0.1:"), "{holder:?}");
    assert!(holder.held_since_unix_ms > 1_600_000_000_000, "{holder:?}");
    let first = locks.list(list("a/", 1, "".into())).await.unwrap().into_inner();
    assert_eq!(names(&first), ["a/1"]);
    let rest = locks.list(list("a/", 9, first.next)).await.unwrap().into_inner();
    assert_eq!((names(&rest), rest.next.len()), (vec!["a/2".into()], 0));

    // The release of a client without a stream can be requested, but it receives no message.
    let ask = RequestReleaseRequest { name: "c".into(), ..Default::default() };
    let asked = locks.request_release(ask).await.unwrap().into_inner();
    assert_eq!((asked.told, asked.token), (false, holder.token));
}

#[tokio::test]
async fn callers_of_etcds_services_are_listed_with_address_and_times() {
    let cluster = cluster(1, &[]).await;
    let (node, channel) = (cluster[0].node(), cluster[0].connect().await);
    let mut locks = LocksClient::new(channel.clone());
    let mut lock = LockClient::new(channel.clone());
    let held = lock.lock(LockRequest { name: "jobs".into(), lease: 0 }).await.unwrap();
    let mut election = ElectionClient::new(channel);
    let (name, value) = ("jobs".into(), "me".into());
    let campaign = v3electionpb::CampaignRequest { name, lease: 0, value };
    let waits = tokio::spawn(async move { election.campaign(campaign).await });
    eventually(node, "a candidate", || (node.inspect().queue(b"jobs", 2).1 == 2).then_some(()))
        .await;

    let known = |place: &holdfast_messages::pb::holdfastpb::Place| {
        assert!(!place.inferred && place.owner.is_empty(), "{place:?}");
        assert!(place.client.starts_with("127.0.0.1:"), "{place:?}");
        place.held_since_unix_ms > 1_600_000_000_000
    };
    let shown = get(&mut locks, "jobs").await;
    assert!(known(&shown.holder.unwrap()));
    assert!(!known(&shown.waiters[0]), "it is still waiting");
    lock.unlock(UnlockRequest { key: held.into_inner().key }).await.unwrap();
    within("its turn", waits).await.unwrap().unwrap();
    assert!(known(&get(&mut locks, "jobs").await.holder.unwrap()));
}

#[tokio::test]
async fn a_holder_is_notified_when_it_loses_the_lock() {
    let cluster = cluster(1, &[]).await;
    let mut locks = client(&cluster[0]).await;
    let mut session = Stream::open_as(&cluster[0], "").await;

    // Another client that has seen the token releases the lock.
    let token = session.take(1, &[("jobs", WRITE)]).await.token;
    let release = ReleaseRequest { name: "jobs".into(), token, ..Default::default() };
    assert!(locks.release(release).await.unwrap().into_inner().released);
    let Response::Lost(told) = session.next().await else { panic!("the lock is not lost") };
    assert_eq!(told.cause(), Cause::Released);
    assert!(told.reason.starts_with("released by another client, at 127.0.0.1:"), "{told:?}");
    let forced = get(&mut locks, "jobs").await.forced.remove(0);
    assert!(forced.released && forced.by_client.starts_with("127.0.0.1:"), "{forced:?}");
    assert_eq!((forced.token, forced.owner.as_str()), (token, "me"));

    let token = session.take(2, &[("jobs", WRITE)]).await.token;
    let (by, reason) = ("an operator".into(), "stuck".into());
    locks
        .force_release(ForceReleaseRequest { name: "jobs".into(), token, by, reason })
        .await
        .unwrap();
    let Response::Lost(told) = session.next().await else { panic!("the lock is not lost") };
    assert_eq!(
        (told.cause(), told.reason.as_str()),
        (Cause::Forced, "taken by an operator: stuck")
    );
    let forced = get(&mut locks, "jobs").await.forced.remove(0);
    assert_eq!(
        (forced.token, forced.by.as_str(), forced.reason.as_str()),
        (token, "an operator", "stuck")
    );

    // An application overwrites the key without its lease, while the holder is idle.
    session.take(3, &[("jobs", WRITE)]).await;
    let key = get(&mut locks, "jobs").await.holder.unwrap().key;
    let mut kv = KvClient::new(cluster[0].connect().await);
    kv.put(PutRequest { key, ..Default::default() }).await.unwrap();
    let Response::Lost(told) = session.next().await else { panic!("the lock is not lost") };
    assert_eq!(told.cause(), Cause::Detached);
}

#[tokio::test]
async fn any_member_forwards_release_requests_and_reports_changes() {
    let cluster = cluster(3, &[]).await;
    let mut clients = Vec::new();
    for member in &cluster {
        clients.push(client(member).await);
    }
    let [_, second, third] = &mut clients[..] else { panic!("three members") };
    let watch = WatchRequest { name: "jo".into(), prefix: true, ..Default::default() };
    let mut seen = third.watch(watch).await.unwrap().into_inner();
    let mut next = async || within("a change", seen.message()).await.unwrap().unwrap();
    assert!(next().await.synced);

    let mut alice = Stream::open_as(&cluster[0], "").await;
    let held = alice.take(1, &[("jobs", WRITE)]).await;
    let told = next().await.lock.unwrap();
    assert_eq!((&told.name[..], told.holder.unwrap().token), (&b"jobs"[..], held.token));
    let ask = RequestReleaseRequest {
        name: "jobs".into(),
        token: held.token,
        by: "bob".into(),
        reason: "maintenance".into(),
    };
    let asking = second.request_release(ask.clone());
    let (asked, notification) = tokio::join!(asking, alice.next());
    let Response::Asked(wish) = notification else { panic!("{notification:?}") };
    assert_eq!((wish.by.as_str(), wish.reason.as_str()), ("bob", "maintenance"));
    let asked = asked.unwrap().into_inner();
    assert_eq!(
        (asked.told, asked.token, asked.holder.unwrap().owner.as_str()),
        (true, held.token, "me")
    );
    let stale = RequestReleaseRequest { token: held.token + 1, ..ask };
    let refused = second.request_release(stale).await.unwrap_err();
    assert_eq!(code_and_message(&refused), (Code::FailedPrecondition, "holdfast: stale token"));

    // The next client waits on another member, and gets the lock there.
    let mut bob = Stream::open_as(&cluster[1], "").await;
    let token = bob.queue(1, &[("jobs", WRITE)]).await;
    assert_eq!(next().await.lock.unwrap().waiting, 1);
    alice.leave(1).await;
    assert_eq!(bob.granted().await.token, token);
    let told = next().await.lock.unwrap();
    assert_eq!((told.holder.unwrap().token, told.waiting), (token, 0));
    drop(bob);
    let release = ReleaseRequest { name: "jobs".into(), token, ..Default::default() };
    third.release(release).await.unwrap();
    assert_eq!(next().await.lock.unwrap(), Lock { name: "jobs".into(), ..Default::default() });
    for member in cluster {
        member.kill().await;
    }
}

#[tokio::test]
async fn a_watch_that_accepts_changes_gets_whole_states_only_around_waiters() {
    let cluster = cluster(1, &[]).await;
    latest(&cluster[0]).await;
    let mut session = Stream::open_as(&cluster[0], "").await;
    let first = session.take(1, &[("group", READ)]).await;
    let watch = WatchRequest { name: "group".into(), prefix: false, accept_changes: true };
    let mut seen = client(&cluster[0]).await.watch(watch).await.unwrap().into_inner();
    let mut next = async || within("a change", seen.message()).await.unwrap().unwrap();
    let tokens = |places: &[Place]| Vec::from_iter(places.iter().map(|place| place.token));
    assert_eq!(tokens(&next().await.lock.unwrap().holders), [first.token]);
    assert!(next().await.synced);

    session.take(2, &[("group/nested", READ)]).await;
    let second = session.take(3, &[("group", READ)]).await;
    let joined = next().await;
    assert_eq!((tokens(&joined.joined), joined.lock), (vec![second.token], None));
    session.leave(3).await;
    let left = next().await;
    assert_eq!((&left.left[0].key, left.lock), (&joined.joined[0].key, None));

    // The reader behind a writer is granted without a change of its key.
    session.queue(4, &[("group", WRITE)]).await;
    assert_eq!(next().await.lock.unwrap().waiting, 1);
    let third = session.queue(5, &[("group", READ)]).await;
    assert_eq!(next().await.lock.unwrap().waiting, 2);
    session
        .send(session_request::Request::Leave(session_request::Leave { id: 4, exit_code: None }));
    assert_eq!(tokens(&next().await.lock.unwrap().holders), [first.token, third]);
}
