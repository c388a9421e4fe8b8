//! Locks that are granted while messages between the leader and the client are delayed, or a member stops.

use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::failover::leader_of;
use super::*;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest};

async fn lease(channel: &Channel, ttl: i64) -> i64 {
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await.unwrap().into_inner().id
}

async fn lock(channel: Channel, lease: i64) -> Result<LockResponse, Status> {
    let call = LockRequest { name: "m".into(), lease };
    LockClient::new(channel).lock(call).await.map(|answer| answer.into_inner())
}

/// Starts a lock call that has to wait. Returns when it is the `nth` in the queue.
async fn waits(on: &Running, lease: i64, nth: usize) -> JoinHandle<Result<LockResponse, Status>> {
    let call = tokio::spawn(lock(on.connect().await, lease));
    let node = on.node();
    eventually(node, "the call is queued", || {
        (node.inspect().queue(b"m", 1).1 == nth).then_some(())
    })
    .await;
    call
}

async fn unlock(channel: &Channel, lease: i64) {
    let key = format!("m/{lease:x}").into();
    LockClient::new(channel.clone()).unlock(UnlockRequest { key }).await.unwrap();
}

/// The leader's answer arrives after the lease has ended and the next caller has the lock.
#[tokio::test]
async fn a_grant_that_arrives_late_is_not_passed_to_the_client() {
    const TTL: i64 = 6;
    let (members, proxies) = proxied(&[]).await;
    let leader = leader_of(&members).await;
    let (proxy, follower, leader) =
        (&proxies[leader], &members[(leader + 1) % 3], &members[leader]);
    let channel = leader.connect().await;
    // Waits until the leader has `count` waiting calls.
    let await_waiters = async |count| {
        within("the leader's waiters", async {
            while leader.node().waiters().keys() != count {
                tokio::task::yield_now().await;
            }
        })
        .await;
    };
    // The second time is long enough that the follower's own state may be too old as well.
    for held_back in [Duration::ZERO, Duration::from_secs(TTL as u64) / 3] {
        let (first, late, next) =
            (lease(&channel, 60).await, lease(&channel, TTL).await, lease(&channel, 60).await);
        lock(channel.clone(), first).await.unwrap();
        let call = waits(follower, late, 2).await;
        let joined = tokio::time::Instant::now();
        await_waiters(1).await;
        proxy.hold_answers(true);
        unlock(&channel, first).await;
        await_waiters(0).await;
        let mut leases = LeaseClient::new(channel.clone());
        leases.lease_revoke(LeaseRevokeRequest { id: late }).await.unwrap();
        lock(channel.clone(), next).await.unwrap();
        let (node, key) = (follower.node(), format!("m/{next:x}"));
        eventually(node, "the next holder", || node.replica.view().get(key.as_bytes())).await;
        tokio::time::sleep_until(joined + held_back).await;
        proxy.hold_answers(false);
        let refused = within("an answer", call).await.unwrap().unwrap_err();
        let text = "mutex: session is expired";
        assert_eq!((refused.code(), refused.message()), (Code::Unknown, text));
        unlock(&channel, next).await;
    }
}

#[tokio::test]
async fn a_member_that_stops_keeps_only_the_places_of_calls_that_are_repeated() {
    let mut members = cluster(3, &[]).await;
    let stops = members.remove(0);
    let channel = members[0].connect().await;
    let (first, mine) = (lease(&channel, 60).await, lease(&channel, 60).await);
    lock(channel.clone(), first).await.unwrap();
    let given_up = waits(&stops, lease(&channel, 60).await, 2).await;
    let call = waits(&stops, mine, 3).await;
    // The member creates a lease for this call. No other member can use it.
    let leaseless = waits(&stops, 0, 4).await;
    let after = waits(&members[1], lease(&channel, 60).await, 5).await;
    let key = format!("m/{mine:x}");
    let place = members[0].node().replica.view().get(key.as_bytes()).expect("its place");

    let (other, mut again) = (members[1].connect().await, None);
    let repeating = async {
        for call in [call, given_up, leaseless] {
            let refused = call.await.unwrap().unwrap_err();
            assert_eq!(
                (refused.code(), refused.message()),
                (Code::Unavailable, "etcdserver: server stopped")
            );
        }
        // As a client does that pauses before it tries the next member.
        tokio::time::sleep(Duration::from_millis(200)).await;
        again = Some(tokio::spawn(lock(other, mine)));
    };
    tokio::join!(within("the member stops", stops.terminate()), repeating);
    let node = members[0].node();
    eventually(node, "the other two places are gone", || {
        (node.inspect().queue(b"m", 1).1 == 3).then_some(())
    })
    .await;
    assert_eq!(node.replica.view().get(key.as_bytes()), Some(place), "the key is kept");
    unlock(&channel, first).await;
    assert_eq!(within("its turn", again.unwrap()).await.unwrap().unwrap().key, key);
    assert!(!after.is_finished());
}
