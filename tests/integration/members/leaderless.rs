//! Long calls at a member that is out of the cluster.

use std::sync::atomic::{AtomicUsize, Ordering};

use tonic::{Code, Status};

use super::*;
use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::elections_client::ElectionsClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    AcquireRequest, CampaignRequest, ObserveRequest, WatchRequest,
};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_raft::dial::DialFuture;

fn assert_no_leader(status: Status) {
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "holdfast: no leader"));
}

pub(super) async fn end_of<T>(stream: &mut tonic::Streaming<T>) -> Status {
    loop {
        match within("the end", stream.message()).await {
            Ok(message) => assert!(message.is_some(), "it ends with an error"),
            Err(status) => return status,
        }
    }
}

#[tokio::test]
async fn calls_that_wait_or_watch_end() {
    let mut cluster = cluster(2, &["--election-timeout=500", "--heartbeat-interval=50"]).await;
    let (node, channel) = (cluster[0].node().clone(), cluster[0].connect().await);
    for id in 1..=3 {
        LeaseClient::new(channel.clone())
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    let (mut locks, mut elections) =
        (LocksClient::new(channel.clone()), ElectionsClient::new(channel));
    locks
        .acquire(AcquireRequest { name: "m".into(), lease: 1, ..Default::default() })
        .await
        .unwrap();
    let mut watch = locks
        .watch(WatchRequest { name: "m".into(), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    let observe = ObserveRequest { name: "m".into(), ..Default::default() };
    let mut observer = elections.observe(observe).await.unwrap().into_inner();
    let acquire = AcquireRequest { name: "m".into(), lease: 2, ..Default::default() };
    let campaign = CampaignRequest { name: "m".into(), lease: 3, ..Default::default() };
    let cut_off = async {
        eventually(&node, "all wait", || (node.queue_front(b"m", 0).length == 3).then_some(()))
            .await;
        cluster.pop().unwrap().kill().await;
    };
    let calls = async {
        tokio::join!(locks.acquire(acquire.clone()), elections.campaign(campaign), cut_off)
    };
    let (acquired, elected, ()) = within("the calls end", calls).await;

    assert_no_leader(acquired.unwrap_err());
    assert_no_leader(elected.unwrap_err());
    assert_no_leader(end_of(&mut watch).await);
    assert_no_leader(end_of(&mut observer).await);
    assert_no_leader(within("a new call ends", locks.acquire(acquire)).await.unwrap_err());
}

/// Counts a member's attempts to connect, and refuses them during an outage.
#[derive(Default)]
struct Network {
    is_down: std::sync::atomic::AtomicBool,
    refused: AtomicUsize,
}

impl Dial for Network {
    fn dial(&self, url: &::http::Uri) -> DialFuture {
        if !self.is_down.load(Ordering::Relaxed) {
            return Dialer(None).dial(url);
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) })
    }
}

#[tokio::test]
async fn etcds_waiters_share_their_retries_and_continue_when_the_same_leader_is_back() {
    const WAITERS: usize = 300;
    let (network, mut proxies) = (Arc::new(Network::default()), Vec::new());
    // No election ends this outage.
    let cluster = cluster_of(2, &["--election-timeout=5000"], async |setup| {
        let proxy = Proxy::start(setup.peer).await;
        (setup.peer_url, setup.dial) = (proxy.url(), network.clone());
        proxies.push(proxy);
    })
    .await;
    let leader = cluster.iter().position(|it| it.node().replica.role().leading.is_some()).unwrap();
    let (node, mut locks) =
        (cluster[1 - leader].node(), LockClient::new(cluster[1 - leader].connect().await));
    let request = LockRequest { name: "m".into(), lease: 0 };
    let mut key = locks.lock(request.clone()).await.unwrap().into_inner().key;
    let mut waiters = JoinSet::new();
    for _ in 0..WAITERS {
        let (mut locks, request) = (locks.clone(), request.clone());
        waiters.spawn(async move { locks.lock(request).await.unwrap().into_inner().key });
    }
    let is_queued = || (node.queue_front(b"m", 0).length == WAITERS + 1).then_some(());
    eventually(node, "all wait", is_queued).await;

    network.is_down.store(true, Ordering::Relaxed);
    proxies[leader].close_connections();
    tokio::time::sleep(Duration::from_secs(1)).await;
    network.is_down.store(false, Ordering::Relaxed);
    // With retries of their own, each waiter would connect 20 times.
    let refused = network.refused.load(Ordering::Relaxed);
    assert!((1..2 * WAITERS).contains(&refused), "{refused} attempts");
    for _ in 0..3 {
        locks.unlock(UnlockRequest { key }).await.unwrap();
        key = within("the next grant", waiters.join_next()).await.unwrap().unwrap();
    }
}
