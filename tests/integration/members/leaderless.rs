//! Long calls of our own API at a member that is out of the cluster.

use tonic::{Code, Status};

use super::*;
use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::elections_client::ElectionsClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{
    AcquireRequest, CampaignRequest, ObserveRequest, WatchRequest,
};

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
#[ignore = "real clock"]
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
