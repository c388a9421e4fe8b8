//! The code and the text of every refusal that Lock and Election make. `tests/compat/scripts` has those of the
//! other services.
//!
//! Clients compare these texts literally. Lock and Election answer every failure with UNKNOWN.

use std::time::Duration;

use etcd_client::{
    Client, LeaderKey, LeaseGrantOptions, LockOptions, ProclaimOptions, ResignOptions,
};
use holdfast_e2e::check::{Code, SOON, assert_pending, refused};
use holdfast_e2e::raw::{self, RawConnection};
use holdfast_e2e::{Cluster, within};
use prost::Message;

const NO_KEY: &str = "etcdserver: key is not provided";
const NO_LEASE: &str = "etcdserver: requested lease not found";
const NOT_ELECTED: &str = "election: not leader";

/// A lease that was never granted.
const UNKNOWN_LEASE: i64 = 0x1234_5678;

/// The store's revision, which a refused request must leave as it was.
async fn revision(client: &mut Client) -> i64 {
    let answer = client.get("x", None).await.expect("a range");
    answer.header().expect("a header").revision()
}

#[tokio::test]
async fn a_keep_alive_stream_that_the_client_closes_ends_without_an_error() {
    let cluster = Cluster::start(1).await;
    let request = tokio_stream::once(raw::LeaseKeepAliveRequest { id: UNKNOWN_LEASE });
    let (channel, path) = (cluster.channel(0), "/etcdserverpb.Lease/LeaseKeepAlive");
    let mut answers = raw::streaming::<_, raw::LeaseKeepAliveResponse>(&channel, path, request)
        .await
        .expect("a stream");
    let answer = within(SOON, "an answer", answers.message()).await.expect("no error");
    assert_eq!(answer.map(|answer| (answer.id, answer.ttl)), Some((UNKNOWN_LEASE, 0)));
    assert_eq!(within(SOON, "the end", answers.message()).await.expect("a clean end"), None);
}

#[tokio::test]
async fn lock() {
    let (_cluster, mut client) = Cluster::single().await;
    let options = LockOptions::new().with_lease(UNKNOWN_LEASE);
    refused(client.lock("name", Some(options)).await, Code::Unknown, NO_LEASE);
    refused(client.unlock("").await, Code::Unknown, NO_KEY);
    let before = revision(&mut client).await;
    client.unlock("name/absent").await.expect("an unknown key is no error");
    assert_eq!(revision(&mut client).await, before);
    let id = client.lease_grant(60, None).await.expect("a lease").id();
    let key = client.lock("", Some(LockOptions::new().with_lease(id))).await.expect("no name");
    assert_eq!(key.key(), format!("/{id:x}").as_bytes());
    let options = LeaseGrantOptions::new().with_id(-77);
    client.lease_grant(60, Some(options)).await.expect("a lease");
    let key = client.lock("n", Some(LockOptions::new().with_lease(-77))).await.expect("a lock");
    assert_eq!(key.key(), b"n/-4d");
}

#[tokio::test]
async fn a_lock_past_its_deadline_leaves_no_key() {
    let (cluster, mut client) = Cluster::single().await;
    let (first, second) = (client.lease_grant(60, None).await, client.lease_grant(60, None).await);
    let (first, second) = (first.expect("a lease").id(), second.expect("a lease").id());
    client.lock("name", Some(LockOptions::new().with_lease(first))).await.expect("the lock");
    // A client with its own timer might report the deadline before the server does.
    let mut connection = RawConnection::open(cluster.client_port(0)).await;
    let request = raw::LockRequest { name: b"name".to_vec(), lease: second };
    let (path, timeout) = ("/v3lockpb.Lock/Lock", [("grpc-timeout", "500m")]);
    let call = connection.call_with(path, &timeout, raw::grpc_frame(&request.encode_to_vec()));
    let status = within(SOON, "the deadline", call).await.expect("a status");
    assert_eq!(
        (status.code, status.message.as_str()),
        (Code::DeadlineExceeded as i32, "context deadline exceeded")
    );
    let key = format!("name/{second:x}");
    holdfast_e2e::eventually(SOON, "the waiter's key is gone", || {
        let (mut client, key) = (client.clone(), key.clone());
        async move { (client.get(key, None).await.expect("a range").count() == 0).then_some(()) }
    })
    .await;
}

#[tokio::test]
async fn election() {
    let (_cluster, mut client) = Cluster::single().await;
    refused(client.campaign("job", "v", UNKNOWN_LEASE).await, Code::Unknown, NO_LEASE);
    refused(client.leader("job").await, Code::Unknown, "election: no leader");
    let no_field = "\"leader\" field must be provided";
    refused(client.proclaim("v", None).await, Code::Unknown, no_field);
    refused(client.resign(None).await, Code::Unknown, no_field);
    let proclaim = |key: LeaderKey| Some(ProclaimOptions::new().with_leader(key));
    let resign = |key: LeaderKey| Some(ResignOptions::new().with_leader(key));
    refused(client.proclaim("v", proclaim(LeaderKey::new())).await, Code::Unknown, NO_KEY);
    refused(client.resign(resign(LeaderKey::new())).await, Code::Unknown, NO_KEY);

    let id = client.lease_grant(60, None).await.expect("a lease").id();
    let won = client.campaign("job", "v", id).await.expect("elected");
    let leader = won.leader().expect("a leader key").clone();
    let before = revision(&mut client).await;
    // The same candidate with the same value: the same answer, and nothing written.
    let again = client.campaign("job", "v", id).await.expect("elected");
    assert_eq!(again.leader().expect("a leader key").rev(), leader.rev());
    assert_eq!(revision(&mut client).await, before);
    // With another value the key is rewritten. The header has that revision, in etcd 3.5.30 the key's.
    let other = client.campaign("job", "w", id).await.expect("elected");
    assert_eq!(revision(&mut client).await, before + 1);
    assert_eq!(other.header().expect("a header").revision(), before + 1);

    let wrong = leader.clone().with_rev(leader.rev() + 1);
    refused(client.proclaim("x", proclaim(wrong.clone())).await, Code::Unknown, NOT_ELECTED);
    client.resign(resign(wrong)).await.expect("a wrong revision is no error");
    assert_eq!(client.leader("job").await.expect("still").kv().expect("a pair").value(), b"w");
    let stale = leader.clone().with_lease(UNKNOWN_LEASE);
    refused(client.proclaim("x", proclaim(stale)).await, Code::Unknown, NO_LEASE);
    client.resign(resign(leader.clone())).await.expect("resigned");
    refused(client.proclaim("x", proclaim(leader)).await, Code::Unknown, NOT_ELECTED);
    // Without a leader no message is sent, and etcd does not even send headers.
    let first_leader = async {
        let mut observer = client.observe("job").await.expect("a stream");
        observer.message().await
    };
    assert_pending(Duration::from_millis(300), "there is no leader", first_leader).await;
}
