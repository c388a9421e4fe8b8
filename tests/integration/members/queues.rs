//! The cases in which Lock and Election calls differ from etcd's.

use std::pin::pin;

use tonic::{Code, Response};

use super::http::ask_at;
use super::*;
use holdfast_base::types::LeaseId;
use holdfast_lock::etcd::leader::{self, WaitResult};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use holdfast_messages::pb::holdfastpb::AcquireRequest;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{
    CampaignRequest, LeaderKey, ProclaimRequest, ResignRequest,
};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_state_machine::testing::unlock;
use holdfast_state_machine::{Command, Join, Reply};

fn number<T>(response: &Response<T>, name: &str) -> i64 {
    response.metadata().get(name).expect(name).to_str().unwrap().parse().unwrap()
}

async fn lease(channel: &Channel, ttl: i64) -> i64 {
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await.unwrap().into_inner().id
}

fn plain_put(key: impl Into<bytes::Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: "an application's".into(), ..Default::default() }
}

#[tokio::test]
async fn every_answer_contains_the_lease_its_ttl_and_the_fencing_token() {
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let mine = lease(&channel, 30).await;
    let mut locks = LockClient::new(channel.clone());
    for (lease, ttl) in [(mine, 30), (0, 60)] {
        let name = format!("lock/{ttl}");
        let held = locks.lock(LockRequest { name: name.into(), lease }).await.unwrap();
        assert_eq!(number(&held, "holdfast-lease-ttl"), ttl);
        assert_eq!(number(&held, "holdfast-fence"), held.get_ref().header.unwrap().revision);
        if lease != 0 {
            assert_eq!(number(&held, "holdfast-lease-id"), lease);
        }
    }
    let campaign = CampaignRequest { name: "e".into(), lease: mine, value: "me".into() };
    let elected = ElectionClient::new(channel).campaign(campaign).await.unwrap();
    assert_eq!(number(&elected, "holdfast-lease-ttl"), 30);
    assert_eq!(number(&elected, "holdfast-lease-id"), mine);
    assert_eq!(number(&elected, "holdfast-fence"), elected.into_inner().leader.unwrap().rev);
}

#[tokio::test]
async fn a_key_that_lost_its_lease_is_not_granted_and_a_waiter_cannot_proclaim() {
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let (alice, bob) = (lease(&channel, 60).await, lease(&channel, 60).await);
    let mut elections = ElectionClient::new(channel.clone());
    let campaign = |lease, value: &'static str| CampaignRequest {
        name: "e".into(),
        lease,
        value: value.into(),
    };
    let led = elections.campaign(campaign(alice, "alice")).await.unwrap().into_inner();
    let mut waiting = elections.clone();
    let waits = tokio::spawn(async move { waiting.campaign(campaign(bob, "bob")).await });
    let key = format!("e/{bob:x}");
    let node = cluster[0].node();
    let queued =
        eventually(node, "the candidate", || node.replica.view().get(key.as_bytes())).await;
    let rev = queued.create_revision();
    let leader = LeaderKey { name: "e".into(), key: key.clone().into(), rev, lease: bob };
    let proclaim = |leader| ProclaimRequest { leader: Some(leader), value: "said".into() };
    let refused = elections.proclaim(proclaim(leader)).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, "election: not leader"));
    elections.proclaim(proclaim(led.leader.clone().unwrap())).await.expect("alice leads");

    // An application overwrites both keys, which detaches them from their leases.
    let mut kv = KvClient::new(channel.clone());
    let leads = led.leader.unwrap();
    kv.put(plain_put(leads.key.clone())).await.unwrap();
    kv.put(plain_put(key)).await.unwrap();
    for attempt in [
        elections.proclaim(proclaim(leads.clone())).await.map(drop),
        elections.campaign(campaign(alice, "again")).await.map(drop),
    ] {
        let refused = attempt.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::Unknown, "election: not leader"));
    }
    let lock = LockRequest { name: "e".into(), lease: alice };
    let refused = LockClient::new(channel.clone()).lock(lock).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, "mutex: session is expired"));
    // The waiting candidate is not elected either when it becomes the first.
    elections
        .resign(holdfast_messages::pb::v3electionpb::ResignRequest { leader: Some(leads) })
        .await
        .unwrap();
    let refused = within("its turn", waits).await.unwrap().unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, "election: not leader"));
}

/// Before the call checks again, its key is deleted, another key with the same name is created, and that key
/// becomes the first.
#[tokio::test]
async fn a_call_whose_key_was_replaced_ends() {
    let cluster = cluster(1, &[]).await;
    let node = cluster[0].node();
    let propose =
        async |command| node.proposer.propose(None, command).await.expect("applied").reply;
    let join = async |lease| {
        let (name, lease, value) = ("m".into(), LeaseId(lease), "".into());
        let enqueue = Join { value, ..Join::new(name, lease) };
        let Reply::Enqueued(queued) = propose(Command::Join(enqueue)).await else {
            panic!("not queued")
        };
        (queued.key, queued.create_revision)
    };
    for id in [1, 2] {
        propose(Command::grant(LeaseId(id), 60)).await;
    }
    let (first, _) = join(1).await;
    let (key, create_revision) = join(2).await;
    let place = leader::QueuedKey {
        key: key.clone(),
        create_revision,
        index: node.replica.applied_index(),
    };
    let mut waits = pin!(leader::wait(node, &place));
    assert!(futures::poll!(&mut waits).is_pending());
    propose(unlock(key)).await;
    assert_ne!(join(2).await.1, create_revision);
    propose(unlock(first)).await;
    assert_eq!(within("its end", waits).await, WaitResult::Gone);
}

#[tokio::test]
async fn unlock_deletes_any_key_only_if_configured_like_etcd() {
    for (flags, deleted) in [(&["--holdfast-unlock=etcd"][..], "true"), (&[][..], "false")] {
        let cluster = cluster(1, flags).await;
        let channel = cluster[0].connect().await;
        KvClient::new(channel.clone()).put(plain_put("a")).await.unwrap();
        let mut locks = LockClient::new(channel);
        let answer = locks.unlock(UnlockRequest { key: "a".into() }).await.unwrap();
        assert_eq!(answer.metadata().get("holdfast-released").unwrap(), deleted);
        assert_eq!(cluster[0].node().replica.view().get(b"a").is_none(), deleted == "true");
    }
}

#[tokio::test]
async fn a_lease_that_the_server_made_is_left_to_its_caller_and_ends_with_the_release() {
    for flags in [&[][..], &["--holdfast-unlock=etcd"]] {
        let cluster = cluster(1, flags).await;
        latest(&cluster[0]).await;
        let (node, channel) = (cluster[0].node(), cluster[0].connect().await);
        let (mut locks, mut elections) =
            (LockClient::new(channel.clone()), ElectionClient::new(channel));
        let held = locks.lock(LockRequest { name: "m".into(), lease: 0 }).await.unwrap();
        let campaign = CampaignRequest { name: "e".into(), lease: 0, value: "v".into() };
        let elected = elections.campaign(campaign).await.unwrap();
        let leases = [number(&held, "holdfast-lease-id"), number(&elected, "holdfast-lease-id")];
        within("no task renews them, although the connection is open", async {
            while !node.background().is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        let ttls = || leases.map(|id| node.granted_ttl_seconds(LeaseId(id)));
        assert_eq!(ttls(), [Some(60); 2]);
        locks.unlock(UnlockRequest { key: held.into_inner().key }).await.unwrap();
        assert_eq!(ttls(), [None, Some(60)]);
        elections.resign(ResignRequest { leader: elected.into_inner().leader }).await.unwrap();
        assert_eq!(ttls(), [None; 2]);
    }
}

#[tokio::test]
async fn unlock_with_the_name_of_a_held_lock_names_the_mistake() {
    let cluster = cluster(1, &[]).await;
    let mut locks = LockClient::new(cluster[0].connect().await);
    let held = locks.lock(LockRequest { name: "m".into(), lease: 0 }).await.unwrap().into_inner();
    let refused = locks.unlock(UnlockRequest { key: "m".into() }).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("the key that Lock returned"), "{refused}");
    // A repetition stays harmless.
    for key in [held.key.clone(), held.key, "m".into()] {
        locks.unlock(UnlockRequest { key }).await.unwrap();
    }
}

#[tokio::test]
async fn a_caller_names_its_owner_in_metadata() {
    fn by<T>(owner: &str, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("holdfast-owner", owner.parse().unwrap());
        request
    }
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let (mut locks, lock) =
        (LockClient::new(channel.clone()), LockRequest { name: "m".into(), lease: 0 });
    let refused = locks.lock(by(&"x".repeat(257), lock.clone())).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let key = locks.lock(by("alice", lock)).await.unwrap().into_inner().key;
    let campaign =
        CampaignRequest { name: "e".into(), lease: lease(&channel, 60).await, value: "v".into() };
    let elected = ElectionClient::new(channel).campaign(by("bob", campaign)).await.unwrap();
    let owner = |key: &[u8]| cluster[0].node().replica.machine().place_info(key).unwrap().owner;
    assert_eq!([owner(&key), owner(&elected.into_inner().leader.unwrap().key)], ["alice", "bob"]);
}

#[tokio::test]
async fn a_lock_waits_for_the_users_of_rw_mutex_that_came_before() {
    let cluster = cluster(1, &[]).await;
    let (channel, node) = (cluster[0].connect().await, cluster[0].node());
    let put = async |key: &str, lease| {
        let put = PutRequest { lease, ..plain_put(key.to_owned()) };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    };
    let [reader, writer, later] =
        [lease(&channel, 60).await, lease(&channel, 60).await, lease(&channel, 60).await];
    put("m/read/1800000000000000000", 0).await;
    put("m/read/settings", later).await;
    put("m/read/1800000000000000001", reader).await;
    put("m/write/1800000000000000002", writer).await;
    let mut locks = LockClient::new(channel.clone());
    let call =
        tokio::spawn(async move { locks.lock(LockRequest { name: "m".into(), lease: 0 }).await });
    eventually(node, "the call is queued", || node.first_in_queue(b"m")).await;
    let acquire = AcquireRequest { name: "m".into(), ..Default::default() };
    let refused = LocksClient::new(channel.clone()).acquire(acquire).await.unwrap_err();
    assert!(refused.message().contains("RWMutex"), "{refused}");
    // This one waits for the call.
    put("m/write/1800000000000000003", later).await;
    for id in [reader, writer] {
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!call.is_finished());
        LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }
    within("the grant", call).await.unwrap().unwrap();
}

#[tokio::test]
async fn leases_made_by_the_server_are_counted() {
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let mine = lease(&channel, 60).await;
    for (name, lease, made) in [("a", mine, 0), ("b", 0, 1), ("c", 0, 2)] {
        let lock = LockRequest { name: name.into(), lease };
        within("a lock", LockClient::new(channel.clone()).lock(lock)).await.unwrap();
        let page = ask_at(&cluster[0].endpoint, "GET /metrics").await.body;
        let line = format!("holdfast_server_made_leases_total {made}");
        assert!(page.lines().any(|it| it == line), "no {line} in:\n{page}");
    }
}
