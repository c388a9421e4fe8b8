//! Locks in unusual situations: queues shared with lock recipes of other languages, and grants near a
//! caller's deadline.

use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use super::*;
use holdfast_messages::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request as Op;
use holdfast_messages::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp,
    TxnRequest,
};
use holdfast_messages::pb::v3electionpb::election_client::ElectionClient;
use holdfast_messages::pb::v3electionpb::{CampaignRequest, LeaderRequest};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};

async fn lease(channel: &Channel) -> i64 {
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap().into_inner().id
}

/// Creates a queue key like a lock recipe: in a transaction, if it does not exist.
async fn recipe(channel: &Channel, key: &str, lease: i64) {
    let put = PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
    let absent = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(Op::RequestPut(put)) }];
    let txn = TxnRequest { compare: vec![absent], success, failure: vec![] };
    assert!(KvClient::new(channel.clone()).txn(txn).await.unwrap().into_inner().succeeded);
}

async fn delete(channel: &Channel, key: &str) {
    let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    assert_eq!(
        KvClient::new(channel.clone()).delete_range(delete).await.unwrap().into_inner().deleted,
        1
    );
}

#[tokio::test]
async fn an_election_with_clients_of_every_kind_has_one_leader() {
    let cluster = cluster(1, &[]).await;
    latest(&cluster[0]).await;
    let (node, channel) = (cluster[0].node(), cluster[0].connect().await);
    let (npm, java, go) = (lease(&channel).await, lease(&channel).await, lease(&channel).await);
    let leaders = [format!("e/{npm}"), format!("e/{java:x}"), format!("e/{go:x}")];
    let mut elections = ElectionClient::new(channel.clone());
    let observe = LeaderRequest { name: "e".into() };
    recipe(&channel, &leaders[0], npm).await;
    let mut seen = elections.observe(observe).await.unwrap().into_inner();
    let mut leads = async || {
        let answer = within("a leader", seen.message()).await.unwrap().unwrap();
        String::from_utf8(answer.kv.unwrap().key.to_vec()).unwrap()
    };
    assert_eq!(leads().await, leaders[0]);
    let campaign = CampaignRequest { name: "e".into(), lease: java, value: "java".into() };
    let waits = tokio::spawn(async move { elections.campaign(campaign).await });
    let queued = |length| move || (node.inspect().queue(b"e", 1).1 == length).then_some(());
    eventually(node, "a candidate", queued(2)).await;
    recipe(&channel, &leaders[2], go).await;
    assert!(!waits.is_finished(), "there are two leaders");
    delete(&channel, &leaders[0]).await;
    let elected = within("the election", waits).await.unwrap().unwrap().into_inner();
    assert_eq!(elected.leader.unwrap().key, leaders[1]);
    assert_eq!(leads().await, leaders[1]);
    delete(&channel, &leaders[1]).await;
    assert_eq!(leads().await, leaders[2]);
}

#[tokio::test]
async fn an_observer_sees_the_next_leader_when_a_leader_without_its_lease_is_removed() {
    observe_a_leader_without_its_lease(true).await;
    observe_a_leader_without_its_lease(false).await;
}

/// Before cluster version 7, such a leader leaves the queue when its first lease ends.
async fn observe_a_leader_without_its_lease(is_latest: bool) {
    let cluster = cluster(1, if is_latest { &[] } else { &["--holdfast-hold-version"] }).await;
    if is_latest {
        latest(&cluster[0]).await;
    }
    let channel = cluster[0].connect().await;
    let (first, next) = (lease(&channel).await, lease(&channel).await);
    recipe(&channel, &format!("e/{first:x}"), first).await;
    recipe(&channel, &format!("e/{next:x}"), next).await;
    let detached = PutRequest { key: format!("e/{first:x}").into(), ..Default::default() };
    KvClient::new(channel.clone()).put(detached).await.unwrap();
    let observe = LeaderRequest { name: "e".into() };
    let mut seen =
        ElectionClient::new(channel.clone()).observe(observe).await.unwrap().into_inner();
    let mut leads = async || {
        let answer = within("a leader", seen.message()).await.unwrap().unwrap();
        String::from_utf8(answer.kv.unwrap().key.to_vec()).unwrap()
    };
    assert_eq!(leads().await, format!("e/{first:x}"));
    // The leader's key is not attached to the lease any more, so it is not deleted.
    let revoke = LeaseRevokeRequest { id: first };
    LeaseClient::new(channel.clone()).lease_revoke(revoke).await.unwrap();
    if is_latest {
        let head = cluster[0].node().first_in_queue(b"e").unwrap();
        assert_eq!(head.record.key(), format!("e/{first:x}").as_bytes());
        delete(&channel, &format!("e/{first:x}")).await;
    }
    assert_eq!(leads().await, format!("e/{next:x}"));
}

/// A connection to a member that delays all data by `delay` in each direction, and the proxy that does so.
async fn distant(member: &Running, delay: Duration) -> (Channel, Proxy) {
    let proxy = Proxy::start(member.endpoint.strip_prefix("http://").unwrap()).await;
    proxy.delay(delay);
    let endpoint = Endpoint::from_shared(proxy.url()).unwrap();
    (within("a connection", endpoint.connect()).await.unwrap(), proxy)
}

async fn lock(channel: &Channel, name: String, lease: i64, limit: Duration) -> Result<(), Status> {
    let mut call = Request::new(LockRequest { name: name.into(), lease });
    call.set_timeout(limit);
    // Some clients also measure the time themselves.
    let answer = tokio::time::timeout(limit, LockClient::new(channel.clone()).lock(call)).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))).map(drop)
}

/// The locks are released at different moments around the deadline of the calls that wait for them.
#[tokio::test]
async fn a_caller_with_an_expired_deadline_has_no_lock() {
    const CALL_TIMEOUT: Duration = Duration::from_secs(3);
    const HAND_OVERS: u32 = 75;
    let cluster = cluster(1, &[]).await;
    let (node, near) = (cluster[0].node(), cluster[0].connect().await);
    let (far, _proxy) = distant(&cluster[0], Duration::from_millis(25)).await;
    let (holder, waiter) = (lease(&near).await, lease(&far).await);
    let hand_over = async |nth: u32| {
        let name = format!("m/{nth}");
        lock(&near, name.clone(), holder, TEST_TIMEOUT).await.unwrap();
        let began = Instant::now();
        let waits = lock(&far, name.clone(), waiter, CALL_TIMEOUT);
        let hands_over = async {
            // Dense near the deadline. The earliest leave seconds, so a slow sync cannot make all grants late.
            let early = Duration::from_micros(500) * nth * nth;
            tokio::time::sleep_until(began + CALL_TIMEOUT - early).await;
            let key = format!("{name}/{holder:x}").into();
            LockClient::new(near.clone()).unlock(UnlockRequest { key }).await.unwrap();
        };
        let (waited, ()) = tokio::join!(waits, hands_over);
        let queue = || node.inspect().queue(name.as_bytes(), 1).1;
        match &waited {
            Ok(()) => assert_eq!(queue(), 1, "{name}"),
            Err(status) => {
                // tonic's own timer reports a cancelled call.
                let is_late = [Code::DeadlineExceeded, Code::Cancelled].contains(&status.code());
                assert!(is_late, "{status}");
                eventually(node, "the lock is free", || (queue() == 0).then_some(())).await;
            }
        }
        waited.is_ok()
    };
    let ended = futures::future::join_all((0..HAND_OVERS).map(hand_over)).await;
    assert!(ended.contains(&true) && ended.contains(&false), "{ended:?}");
}

/// Calls over a link that is slower than their deadlines. Each asks for a different lock and has a different
/// deadline.
struct LateGrants {
    cluster: Vec<Running>,
    far: Channel,
    lease: i64,
    _proxy: Proxy,
}

impl LateGrants {
    const COUNT: u32 = 20;

    async fn new() -> LateGrants {
        let cluster = cluster(1, &[]).await;
        let (far, _proxy) = distant(&cluster[0], Duration::from_millis(500)).await;
        let lease = lease(&far).await;
        LateGrants { cluster, far, lease, _proxy }
    }

    async fn call(&self, nth: u32) {
        let timeout = Duration::from_millis(20) * (nth + 1);
        self.lock(nth, timeout).await.expect_err("the answer is still on its way");
    }

    async fn lock(&self, nth: u32, limit: Duration) -> Result<(), Status> {
        lock(&self.far, format!("m/{nth}"), self.lease, limit).await
    }

    /// The number of locks that are held after all grants that arrived too late were undone.
    async fn taken(&self) -> usize {
        let node = self.cluster[0].node();
        within("late grants are undone", async {
            while !node.background().is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        (0..=Self::COUNT).map(|nth| node.inspect().queue(format!("m/{nth}").as_bytes(), 1).1).sum()
    }
}

#[tokio::test]
async fn a_lock_is_free_again_when_its_grant_arrives_after_the_deadline() {
    let calls = LateGrants::new().await;
    futures::future::join_all((0..LateGrants::COUNT).map(|nth| calls.call(nth))).await;
    // This call arrives after the others and their cancellations.
    calls.lock(LateGrants::COUNT, TEST_TIMEOUT).await.unwrap();
    assert_eq!(calls.taken().await, 1, "only the last call has a lock");
}

#[tokio::test]
async fn a_caller_that_repeats_its_call_after_the_deadline_keeps_the_lock() {
    let calls = LateGrants::new().await;
    let call_again = async |nth| {
        calls.call(nth).await;
        calls.lock(nth, TEST_TIMEOUT).await.unwrap();
    };
    futures::future::join_all((0..LateGrants::COUNT).map(call_again)).await;
    assert_eq!(calls.taken().await, LateGrants::COUNT as usize);
}
