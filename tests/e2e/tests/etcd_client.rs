//! A client library in another process, the etcd-client crate: KV, leases, watches, locks, elections.
//!
//! `tests/compat/scripts` has the details of each call.

use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, LockOptions, ProclaimOptions,
    PutOptions, ResignOptions, Txn, TxnOp, TxnOpResponse, WatchOptions, WatchResponse, WatchStream,
};
use holdfast_e2e::calls::{grant_lease, keys, wait_for_queue};
use holdfast_e2e::check::{SOON, assert_pending};
use holdfast_e2e::{Cluster, within};

/// How long a test waits to show that something does not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

async fn put(client: &mut Client, key: &str, value: &str) -> i64 {
    let answer = client.put(key, value, None).await.expect("a put");
    answer.header().expect("a header").revision()
}

#[tokio::test]
async fn a_key_has_revisions_and_a_version() {
    let (_cluster, mut client) = Cluster::single().await;
    let first = put(&mut client, "k", "a").await;
    let options = PutOptions::new().with_prev_key();
    let answer = client.put("k", "b", Some(options)).await.expect("a put");
    assert_eq!(answer.prev_key().expect("the pair before").value(), b"a");
    let answer = client.get("k", None).await.expect("a range");
    let kv = &answer.kvs()[0];
    assert_eq!((kv.key(), kv.value()), (&b"k"[..], &b"b"[..]));
    let facts = (kv.create_revision(), kv.mod_revision(), kv.version(), kv.lease());
    assert_eq!(facts, (first, first + 1, 2, 0));
    let header = answer.header().expect("a header");
    assert!(header.cluster_id() != 0 && header.member_id() != 0 && header.raft_term() >= 2);

    let options = DeleteOptions::new().with_prev_key();
    let answer = client.delete("k", Some(options)).await.expect("a delete");
    assert_eq!((answer.deleted(), answer.prev_kvs()[0].value()), (1, &b"b"[..]));
    assert_eq!(put(&mut client, "k", "c").await, first + 3);
    let kv = client.get("k", None).await.expect("a range").take_kvs().remove(0);
    assert_eq!((kv.create_revision(), kv.version()), (first + 3, 1));
    let past = GetOptions::new().with_revision(first);
    let kv = client.get("k", Some(past)).await.expect("a range").take_kvs().remove(0);
    assert_eq!((kv.value(), kv.version()), (&b"a"[..], 1));
}

#[tokio::test]
async fn a_transaction_takes_one_branch_in_one_revision() {
    let (_cluster, mut client) = Cluster::single().await;
    let start = put(&mut client, "t/a", "1").await;
    let inner = Txn::new()
        .when([Compare::version("t/new", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("t/inner", "then", None)])
        .or_else([TxnOp::put("t/inner", "else", None)]);
    let txn = Txn::new()
        .when([
            Compare::value("t/a", CompareOp::Equal, "1"),
            Compare::mod_revision("t/a", CompareOp::Equal, start),
            Compare::create_revision("t/absent", CompareOp::Equal, 0),
            Compare::lease("t/a", CompareOp::Equal, 0),
            Compare::version("t/", CompareOp::Greater, 0).with_prefix(),
        ])
        .and_then([
            TxnOp::put("t/new", "2", None),
            TxnOp::get("t/", Some(GetOptions::new().with_prefix())),
            TxnOp::delete("t/a", None),
            TxnOp::txn(inner),
        ])
        .or_else([TxnOp::put("t/wrong", "x", None)]);
    let answer = client.txn(txn.clone()).await.expect("a transaction");
    assert!(answer.succeeded());
    assert_eq!(answer.header().expect("a header").revision(), start + 1);
    let responses = answer.op_responses();
    assert_eq!(responses.len(), 4);
    match &responses[1] {
        // The range sees the put before it.
        TxnOpResponse::Get(range) => assert_eq!(range.count(), 2),
        other => panic!("expected a range, got {other:?}"),
    }
    // The nested compare sees the state before the whole transaction.
    let inner = client.get("t/inner", None).await.expect("a range").take_kvs().remove(0);
    assert_eq!((inner.value(), inner.mod_revision()), (&b"then"[..], start + 1));

    let answer = client.txn(txn).await.expect("a transaction");
    assert!(!answer.succeeded());
    assert_eq!(keys(&mut client, "t/").await, ["t/inner", "t/new", "t/wrong"]);
}

#[tokio::test]
async fn a_lease_lives_as_long_as_it_is_kept_alive_and_not_much_longer() {
    let (_cluster, mut client) = Cluster::single().await;
    let kept = client.lease_grant(1, None).await.expect("a lease");
    let unrenewed = client.lease_grant(1, None).await.expect("a lease").id();
    assert_eq!(kept.ttl(), 2, "raised to the smallest TTL");
    for (key, id) in [("kept", kept.id()), ("alone", unrenewed)] {
        let options = PutOptions::new().with_lease(id);
        client.put(key, "v", Some(options)).await.expect("a put");
    }
    let mut watch = client.watch("alone", None).await.expect("a watch");
    let (mut keeper, mut answers) = client.lease_keep_alive(kept.id()).await.expect("kept alive");
    let began = std::time::Instant::now();
    // Kept alive until the other one is gone, and its TTL once more.
    let mut other_expired = None;
    while other_expired.is_none_or(|at: std::time::Instant| at.elapsed() < Duration::from_secs(3)) {
        keeper.keep_alive().await.expect("the stream is up");
        let answer = within(SOON, "an answer", answers.message()).await;
        let answer = answer.expect("no error").expect("the stream stays open");
        assert_eq!((answer.id(), answer.ttl()), (kept.id(), 2));
        let step = tokio::time::timeout(Duration::from_millis(500), watch.message()).await;
        if let Ok(message) = step {
            let message = message.expect("no error").expect("the stream stays open");
            if !message.events().is_empty() {
                other_expired = Some(std::time::Instant::now());
            }
        }
        assert!(began.elapsed() < Duration::from_secs(30), "a lease of 2 s never ended");
    }
    let lived = other_expired.expect("it went").duration_since(began);
    assert!(lived > Duration::from_millis(1_500), "ended early, after {lived:?}");
    assert!(lived < Duration::from_secs(5), "ended late, after {lived:?}");
    assert_eq!(keys(&mut client, "kept").await, ["kept"]);
}

/// Type, key, value and mod revision of an event, and the value before it.
type Seen = (EventType, String, String, i64, Option<String>);

fn seen(response: &WatchResponse) -> Vec<Seen> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    let one = |event: &etcd_client::Event| {
        let kv = event.kv().expect("an event has a pair");
        let before = event.prev_kv().map(|kv| text(kv.value()));
        (event.event_type(), text(kv.key()), text(kv.value()), kv.mod_revision(), before)
    };
    response.events().iter().map(one).collect()
}

/// The next answer of a watch stream, whatever it is.
async fn answer(watch: &mut WatchStream) -> WatchResponse {
    let message = within(SOON, "an answer of the watch", watch.message()).await;
    message.expect("no error").expect("the stream stays open")
}

/// The events of the next `revisions` revisions, each in a list of its own.
async fn events(watch: &mut WatchStream, revisions: usize) -> Vec<Vec<Seen>> {
    let mut by_revision: Vec<Vec<Seen>> = Vec::new();
    while by_revision.len() < revisions {
        for event in seen(&answer(watch).await) {
            match by_revision.last_mut() {
                Some(last) if last[0].3 == event.3 => last.push(event),
                _ => by_revision.push(vec![event]),
            }
        }
    }
    by_revision
}

#[tokio::test]
async fn a_watch_sends_past_and_new_events_until_it_is_cancelled() {
    let (_cluster, mut client) = Cluster::single().await;
    let start = put(&mut client, "w/a", "1").await;
    put(&mut client, "w/a", "2").await;
    put(&mut client, "x", "not watched").await;
    let options = WatchOptions::new().with_prefix().with_prev_key().with_start_revision(start);
    let mut watch = client.watch("w/", Some(options)).await.expect("a watch");
    let created = answer(&mut watch).await;
    assert!(created.created() && created.events().is_empty() && created.watch_id() == 0);
    assert_eq!(created.header().expect("a header").revision(), start + 2);
    let event = |kind, key: &str, value: &str, at, before: Option<&str>| {
        vec![(kind, key.to_owned(), value.to_owned(), at, before.map(str::to_owned))]
    };
    assert_eq!(
        events(&mut watch, 2).await,
        [
            event(EventType::Put, "w/a", "1", start, None),
            event(EventType::Put, "w/a", "2", start + 1, Some("1")),
        ]
    );
    client.delete("w/a", None).await.expect("a delete");
    let deleted = event(EventType::Delete, "w/a", "", start + 3, Some("2"));
    assert_eq!(events(&mut watch, 1).await, [deleted]);

    // A second watch on the same stream gets the next id, and its events carry it.
    watch.watch("x", None).await.expect("asked");
    let created = answer(&mut watch).await;
    assert!(created.created() && created.watch_id() == 1);
    put(&mut client, "x", "watched").await;
    let response = answer(&mut watch).await;
    assert_eq!((response.watch_id(), response.events().len()), (1, 1));
    watch.cancel(0).await.expect("asked");
    let cancelled = answer(&mut watch).await;
    assert!(cancelled.canceled() && cancelled.watch_id() == 0);
    assert_eq!(cancelled.cancel_reason(), "");
    put(&mut client, "w/a", "unseen").await;
    put(&mut client, "x", "seen").await;
    assert_eq!(answer(&mut watch).await.watch_id(), 1);
}

async fn locked(client: &mut Client, name: &str, lease: i64) -> (String, i64) {
    let options = LockOptions::new().with_lease(lease);
    let answer = client.lock(name, Some(options)).await.expect("the lock");
    let key = String::from_utf8(answer.key().to_vec()).expect("text");
    (key, answer.header().expect("a header").revision())
}

#[tokio::test]
async fn a_lock_is_one_key_bound_to_its_lease() {
    let (_cluster, mut client) = Cluster::single().await;
    let id = grant_lease(&mut client, 60).await;
    let (key, revision) = locked(&mut client, "jobs", id).await;
    assert_eq!(key, format!("jobs/{id:x}"));
    let kv = client.get(key.as_str(), None).await.expect("a range").take_kvs().remove(0);
    assert_eq!((kv.value(), kv.lease(), kv.create_revision()), (&b""[..], id, revision));
    // The same lease again: the same key, and nothing written.
    assert_eq!(locked(&mut client, "jobs", id).await, (key.clone(), revision));
    client.unlock(key.as_str()).await.expect("unlocked");
    assert_eq!(keys(&mut client, "jobs").await, [""; 0]);
    let before = put(&mut client, "x", "").await;
    client.unlock(key.as_str()).await.expect("again is no error");
    assert_eq!(put(&mut client, "x", "").await, before + 1);
}

#[tokio::test]
async fn a_lock_is_granted_in_request_order() {
    let (_cluster, mut client) = Cluster::single().await;
    let holder = grant_lease(&mut client, 60).await;
    let (mut held, _) = locked(&mut client, "fifo", holder).await;
    let (granted, mut grants) = tokio::sync::mpsc::unbounded_channel();
    for waiter in 0..5 {
        let (mut waiting, granted) = (client.clone(), granted.clone());
        let id = grant_lease(&mut client, 60).await;
        tokio::spawn(async move {
            let (key, revision) = locked(&mut waiting, "fifo", id).await;
            granted.send((waiter, key, revision)).expect("the receiver exists");
        });
        // In the queue before the next one asks.
        wait_for_queue(&client, "fifo/", waiter + 2).await;
    }
    assert_pending(QUIET_PERIOD, "the lock is held", grants.recv()).await;
    for waiter in 0..5 {
        let released = client.unlock(held.as_str()).await.expect("unlocked");
        let (who, key, revision) =
            within(SOON, "the next grant", grants.recv()).await.expect("one");
        assert_eq!(who, waiter);
        // The grant reports the revision at which the last older key was deleted.
        assert_eq!(revision, released.header().expect("a header").revision());
        held = key;
    }
}

#[tokio::test]
async fn a_waiting_lock_that_is_cancelled_leaves_no_key() {
    let (_cluster, mut client) = Cluster::single().await;
    let holder = grant_lease(&mut client, 60).await;
    let (held, _) = locked(&mut client, "quit", holder).await;
    let (first, second) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    let spawn = |id| {
        let mut client = client.clone();
        tokio::spawn(async move { locked(&mut client, "quit", id).await })
    };
    let quits = spawn(first);
    wait_for_queue(&client, "quit/", 2).await;
    let stays = spawn(second);
    wait_for_queue(&client, "quit/", 3).await;
    quits.abort();
    wait_for_queue(&client, "quit/", 2).await;
    let queue = keys(&mut client, "quit/").await;
    assert!(!queue.contains(&format!("quit/{first:x}")), "{queue:?}");
    client.unlock(held).await.expect("unlocked");
    let (key, _) = within(SOON, "the other waiter's turn", stays).await.expect("no panic");
    assert_eq!(key, format!("quit/{second:x}"));
}

#[tokio::test]
async fn a_lock_is_free_when_its_holders_lease_ends() {
    let (_cluster, mut client) = Cluster::single().await;
    let holder = grant_lease(&mut client, 2).await;
    locked(&mut client, "dies", holder).await;
    let next = grant_lease(&mut client, 60).await;
    let began = std::time::Instant::now();
    let waits = locked(&mut client, "dies", next);
    let (key, _) = within(SOON, "the next holder", waits).await;
    assert_eq!(key, format!("dies/{next:x}"));
    assert!(began.elapsed() > Duration::from_secs(1), "the lease lived for its TTL");
}

#[tokio::test]
async fn an_election_has_one_leader_at_a_time() {
    let (_cluster, mut client) = Cluster::single().await;
    let (alice, bob) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    let won = client.campaign("job", "alice", alice).await.expect("elected");
    let leader = won.leader().expect("a leader key").clone();
    assert_eq!(leader.name(), b"job");
    assert_eq!(leader.key(), format!("job/{alice:x}").as_bytes());
    assert_eq!((leader.rev(), leader.lease()), (won.header().expect("a header").revision(), alice));

    let mut observer = client.observe("job").await.expect("a stream");
    let mut observed = async |what: &str| {
        let next = within(SOON, what, observer.message())
            .await
            .expect("no error")
            .expect("the stream stays open");
        let kv = next.kv().expect("a pair").clone();
        (kv.value_str().expect("text").to_owned(), kv.create_revision(), kv.mod_revision())
    };
    assert_eq!(observed("alice").await, ("alice".to_owned(), leader.rev(), leader.rev()));
    let mut candidate = client.clone();
    let waits = tokio::spawn(async move { candidate.campaign("job", "bob", bob).await });
    wait_for_queue(&client, "job/", 2).await;
    let options = ProclaimOptions::new().with_leader(leader.clone());
    let proclaimed =
        client.proclaim("still alice", Some(options.clone())).await.expect("proclaimed");
    let at = proclaimed.header().expect("a header").revision();
    assert_eq!(observed("the proclaim").await, ("still alice".to_owned(), leader.rev(), at));
    let now = client.leader("job").await.expect("a leader");
    assert_eq!(now.kv().expect("a pair").value(), b"still alice");
    assert!(!waits.is_finished());

    let resign = ResignOptions::new().with_leader(leader.clone());
    client.resign(Some(resign.clone())).await.expect("resigned");
    let won = within(SOON, "bob's turn", waits).await.expect("no panic").expect("elected");
    let bobs = won.leader().expect("a leader key").clone();
    assert_eq!(bobs.key(), format!("job/{bob:x}").as_bytes());
    // Unlike for a lock, the header has the candidate's own create revision.
    assert_eq!(won.header().expect("a header").revision(), bobs.rev());
    assert_eq!(observed("bob").await, ("bob".to_owned(), bobs.rev(), bobs.rev()));
    client.proclaim("too late", Some(options)).await.expect_err("alice leads no more");
    client.resign(Some(resign)).await.expect("resigning again is no error");
    let kept = client.lease_time_to_live(alice, None).await.expect("an answer");
    assert!(kept.ttl() > 0, "resigning keeps the lease");
}

#[tokio::test]
async fn a_candidate_that_gives_up_leaves_no_key() {
    let (_cluster, mut client) = Cluster::single().await;
    let (alice, bob) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    client.campaign("give", "alice", alice).await.expect("elected");
    let mut candidate = client.clone();
    let waits = tokio::spawn(async move { candidate.campaign("give", "bob", bob).await });
    wait_for_queue(&client, "give/", 2).await;
    waits.abort();
    wait_for_queue(&client, "give/", 1).await;
    assert_eq!(keys(&mut client, "give/").await, [format!("give/{alice:x}")]);
}
