//! Where Holdfast's locks and elections differ from etcd's on purpose.
//!
//! Each test shows the absence of a defect that etcd has. Those that need a minute run only before a release, and also
//! have a short form.

use std::time::{Duration, Instant};

use etcd_client::{Client, LockOptions, PutOptions};
use holdfast_e2e::calls::{grant_lease, wait_for_queue};
use holdfast_e2e::check::{Code, SOON, eventually, refused};
use holdfast_e2e::pb::holdfast::v1;
use holdfast_e2e::raw::{
    self, AnyResponse, LockRequest, LockResponse, UnlockRequest, UnlockResponse,
};
use holdfast_e2e::{Cluster, within};

async fn lock(mut client: Client, name: &str, lease: i64) -> Result<Vec<u8>, etcd_client::Error> {
    let options = LockOptions::new().with_lease(lease);
    Ok(client.lock(name, Some(options)).await?.key().to_vec())
}

#[tokio::test]
async fn a_candidate_without_a_lease_is_never_elected() {
    let (_cluster, mut client) = Cluster::single().await;
    let (alice, bob) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    client.campaign("job", "alice", alice).await.expect("elected");
    let mut candidate = client.clone();
    let waits = tokio::spawn(async move { candidate.campaign("job", "bob", bob).await });
    wait_for_queue(&client, "job/", 2).await;
    client.lease_revoke(bob).await.expect("a revoke");
    let answer = within(SOON, "the candidate fails when its lease ends", waits).await;
    refused(answer.expect("no panic"), Code::Unknown, "election: not leader");
}

#[tokio::test]
async fn a_waiter_fails_at_once_when_its_lease_ends() {
    let (_cluster, mut client) = Cluster::single().await;
    let (holder, waiter) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    lock(client.clone(), "m", holder).await.expect("the lock");
    let waiting = client.clone();
    let waits = tokio::spawn(async move { lock(waiting, "m", waiter).await });
    wait_for_queue(&client, "m/", 2).await;
    client.lease_revoke(waiter).await.expect("a revoke");
    let answer =
        within(SOON, "the waiter fails when its lease ends", waits).await.expect("no panic");
    refused(answer, Code::Unknown, "mutex: session is expired");
}

#[tokio::test]
async fn a_lock_without_a_lease_reports_the_one_it_got() {
    let (cluster, mut client) = Cluster::single().await;
    let channel = raw::channel(&cluster.endpoint(0)).await;
    let request = LockRequest { name: b"m".to_vec(), lease: 0 };
    let path = "/v3lockpb.Lock/Lock";
    let answer = raw::unary::<_, LockResponse>(&channel, path, request).await.expect("the lock");
    let kv = client.get(answer.get_ref().key.clone(), None).await.expect("a range");
    let kv = kv.kvs()[0].clone();
    assert_eq!(answer.get_ref().key, format!("m/{:x}", kv.lease()).into_bytes());
    let left = client.lease_time_to_live(kv.lease(), None).await.expect("an answer");
    assert_eq!(left.granted_ttl(), 60);
    let reported = ["holdfast-lease-id", "holdfast-lease-ttl", "holdfast-fence"]
        .map(|name| raw::metadata(&answer, name));
    let fence = kv.create_revision().to_string();
    assert_eq!(reported, [Some(kv.lease().to_string()), Some("60".to_owned()), Some(fence)]);
}

#[tokio::test]
async fn cancelling_a_waiter_revokes_its_server_made_lease() {
    let (_cluster, mut client) = Cluster::single().await;
    let holder = grant_lease(&mut client, 60).await;
    lock(client.clone(), "m", holder).await.expect("the lock");
    let waiting = client.clone();
    let waits = tokio::spawn(async move { lock(waiting, "m", 0).await });
    wait_for_queue(&client, "m/", 2).await;
    assert_eq!(client.leases().await.expect("an answer").leases().len(), 2);
    waits.abort();
    wait_for_queue(&client, "m/", 1).await;
    eventually(SOON, "the server's own lease is revoked", || {
        let mut client = client.clone();
        async move {
            let leases = client.leases().await.expect("an answer");
            let left: Vec<i64> = leases.leases().iter().map(|l| l.id()).collect();
            (left == [holder]).then_some(())
        }
    })
    .await;
}

#[tokio::test]
async fn unlock_deletes_only_lock_keys() {
    let (cluster, mut client) = Cluster::single().await;
    let channel = raw::channel(&cluster.endpoint(0)).await;
    let unlock = async |key: &str| {
        let request = UnlockRequest { key: key.as_bytes().to_vec() };
        let path = "/v3lockpb.Lock/Unlock";
        let answer = raw::unary::<_, UnlockResponse>(&channel, path, request).await;
        raw::metadata(&answer.expect("never an error"), "holdfast-released")
    };
    let id = grant_lease(&mut client, 60).await;
    let foreign = format!("config/{:x}", id + 1);
    let attached = Some(PutOptions::new().with_lease(id));
    client.put("config/settings", "precious", None).await.expect("a put");
    client.put(foreign.as_str(), "another's lease", attached).await.expect("a put");
    for key in ["config/settings", &foreign] {
        let reported = unlock(key).await;
        let left = client.get(key, None).await.expect("a range").count();
        let expected = (Some("false".to_owned()), 1);
        assert_eq!((reported, left), expected, "{key}");
    }
    let key = lock(client.clone(), "m", id).await.expect("the lock");
    let key = String::from_utf8(key).expect("text");
    let reported = unlock(&key).await;
    assert_eq!(reported, Some("true".to_owned()));
    assert_eq!(client.get(key, None).await.expect("a range").count(), 0);
}

#[tokio::test]
async fn a_lock_does_not_wait_for_the_locks_below_its_name() {
    let (_cluster, mut client) = Cluster::single().await;
    let (below, above) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    lock(client.clone(), "jobs/1", below).await.expect("the lock");
    let asking = client.clone();
    let waits = tokio::spawn(async move { lock(asking, "jobs", above).await });
    let key = within(SOON, "the lock on jobs", waits).await.expect("no panic").expect("granted");
    assert_eq!(key, format!("jobs/{above:x}").into_bytes());
}

/// Grants a lease of 20 seconds and waits until at most 15 are left.
async fn partly_used_lease(client: &mut Client) -> (i64, i64) {
    let id = client.lease_grant(20, None).await.expect("a lease").id();
    let left = eventually(SOON, "a few seconds of the lease have passed", || {
        let mut client = client.clone();
        async move {
            let left = client.lease_time_to_live(id, None).await.expect("an answer").ttl();
            (left <= 15).then_some(left)
        }
    })
    .await;
    (id, left)
}

async fn assert_remaining_ttl(mut client: Client, id: i64, left: i64) {
    let now = client.lease_time_to_live(id, None).await.expect("an answer").ttl();
    // The time without a leader does not count, and a tick's worth may be forgotten.
    assert!((left - 5..=left + 2).contains(&now), "{left} s before, {now} after");
}

#[tokio::test]
async fn a_leases_remaining_time_survives_a_restart() {
    let (mut cluster, mut client) = Cluster::single().await;
    let (id, left) = partly_used_lease(&mut client).await;
    cluster.kill(0);
    cluster.restart(0).await;
    assert_remaining_ttl(cluster.client(0).await, id, left).await;
}

#[tokio::test]
async fn a_leases_remaining_time_survives_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    let (id, left) = partly_used_lease(&mut client).await;
    cluster.kill(leader);
    let next = cluster.leader().await;
    // It serves, so it has taken the leases over.
    cluster.wait_until_serving(next).await;
    assert_remaining_ttl(cluster.client(next).await, id, left).await;
}

/// The short form of a wait of more than a minute, which is the lease's whole life: see
/// [`a_server_made_lease_lasts_for_the_wait_and_a_minute_after_the_grant`].
#[tokio::test]
async fn the_time_of_a_server_made_lease_starts_at_the_grant() {
    let (_cluster, mut client) = Cluster::single().await;
    let holder = grant_lease(&mut client, 60).await;
    let held = lock(client.clone(), "m", holder).await.expect("the lock");
    let waits = tokio::spawn(lock(client.clone(), "m", 0));
    wait_for_queue(&client, "m/", 2).await;
    let other = eventually(SOON, "seconds of the waiter's lease have passed", || {
        let mut client = client.clone();
        async move {
            let leases = client.leases().await.expect("an answer");
            let other = leases.leases().iter().map(|l| l.id()).find(|id| *id != holder)?;
            let left = client.lease_time_to_live(other, None).await.expect("an answer").ttl();
            (left <= 56).then_some(other)
        }
    })
    .await;
    client.unlock(held).await.expect("unlocked");
    let key = within(SOON, "the waiter's turn", waits).await.expect("no panic").expect("granted");
    assert_eq!(key, format!("m/{other:x}").into_bytes());
    let left = client.lease_time_to_live(other, None).await.expect("an answer").ttl();
    assert!((58..=60).contains(&left), "{left} s at the grant");
}

/// Waits for longer than the 60 s that a server-made lease lives.
///
/// etcd 3.5 refuses the waiter when its turn comes, and silently releases the lock.
#[tokio::test]
#[ignore = "slow: waits for more than a minute"]
async fn a_server_made_lease_lasts_for_the_wait_and_a_minute_after_the_grant() {
    let cluster = Cluster::start_with(1, &[]).await;
    cluster.extend_deadline(Duration::from_secs(240));
    let mut client = cluster.client(0).await;
    let holder = client.lease_grant(300, None).await.expect("a lease").id();
    let held = lock(client.clone(), "m", holder).await.expect("the lock");
    let asked = Instant::now();
    let waits = tokio::spawn(lock(client.clone(), "m", 0));
    wait_for_queue(&client, "m/", 2).await;
    let forgotten = lock(client.clone(), "forgotten", 0).await.expect("the lock");
    let renewed = lock(client.clone(), "renewed", 0).await.expect("the lock");
    let pairs = async |key: &[u8]| client.clone().get(key, None).await.expect("a range").take_kvs();
    tokio::time::sleep_until((asked + Duration::from_secs(55)).into()).await;
    assert_eq!(pairs(&forgotten).await.len(), 1, "it ended early");
    let lease = pairs(&renewed).await[0].lease();
    client.clone().lease_keep_alive(lease).await.expect("a renewal");
    tokio::time::sleep_until((asked + Duration::from_secs(64)).into()).await;
    assert_eq!(pairs(&forgotten).await.len(), 0, "an open connection has kept it");
    assert_eq!(pairs(&renewed).await.len(), 1);
    cluster.wait_for_log(0, "the caller passed no lease").await;
    let history = crate::upgrade::ask(&cluster, &["locks", "history", "forgotten"]).await;
    assert!(history.stdout.contains("expired: the caller passed no lease"), "{history:?}");
    client.clone().unlock(held).await.expect("unlocked");
    let answer = within(SOON, "the waiter's turn", waits).await.expect("no panic");
    assert_eq!(pairs(&answer.expect("granted")).await.len(), 1, "it holds what it was given");
}

#[tokio::test]
async fn a_candidacy_without_a_lease_reports_the_one_it_got() {
    let (cluster, mut client) = Cluster::single().await;
    let channel = raw::channel(&cluster.endpoint(0)).await;
    // Name and lease have the same tags in both requests.
    let request = LockRequest { name: b"job".to_vec(), lease: 0 };
    let path = "/v3electionpb.Election/Campaign";
    let answer = raw::unary::<_, AnyResponse>(&channel, path, request).await.expect("elected");
    let leader = client.leader("job").await.expect("a leader").take_kv().expect("a pair");
    assert_eq!(leader.key(), format!("job/{:x}", leader.lease()).into_bytes());
    let reported = ["holdfast-lease-id", "holdfast-lease-ttl", "holdfast-fence"]
        .map(|name| raw::metadata(&answer, name));
    let fence = leader.create_revision().to_string();
    assert_eq!(reported, [Some(leader.lease().to_string()), Some("60".to_owned()), Some(fence)]);
}

/// As in etcd: holds are counted in our own service only, and there only if they are named.
#[tokio::test]
async fn a_lock_taken_twice_with_one_lease_is_released_once() {
    let (_cluster, mut client) = Cluster::single().await;
    let (twice, next) = (grant_lease(&mut client, 60).await, grant_lease(&mut client, 60).await);
    let token = async |key: &[u8]| {
        client.clone().get(key, None).await.expect("a range").kvs()[0].create_revision()
    };
    let first = lock(client.clone(), "m", twice).await.expect("the lock");
    let first_token = token(&first).await;
    let waits = tokio::spawn(lock(client.clone(), "m", next));
    wait_for_queue(&client, "m/", 2).await;
    let again = lock(client.clone(), "m", twice).await.expect("the lock");
    assert_eq!(
        (&again, token(&again).await),
        (&first, first_token),
        "its place in the queue is its own"
    );
    client.clone().unlock(again).await.expect("unlocked");
    let key = within(SOON, "the waiter's turn", waits).await.expect("no panic").expect("granted");
    assert!(token(&key).await > first_token, "tokens go up");
    let gone = client.get(first, None).await.expect("a range").count();
    assert_eq!(gone, 0);
}

#[tokio::test]
async fn our_own_services_have_a_code_for_each_refusal() {
    let (cluster, mut client) = Cluster::single().await;
    // On etcd's service both have etcd's one code for everything.
    let key = etcd_client::LeaderKey::new().with_name("job").with_key("job/1267").with_rev(7);
    let options = etcd_client::ProclaimOptions::new().with_leader(key);
    refused(client.proclaim("v", Some(options)).await, Code::Unknown, "election: not leader");
    refused(client.leader("job").await, Code::Unknown, "election: no leader");
    let channel = raw::channel(&cluster.endpoint(0)).await;
    let acquire = LockRequest { name: b"m".to_vec(), lease: 4711 };
    let acquired: Result<_, _> =
        raw::unary::<_, AnyResponse>(&channel, "/holdfast.v1.Locks/Acquire", acquire).await;
    let proclaim = v1::ProclaimRequest { name: b"job".to_vec(), term: 7, value: Vec::new() };
    let path = "/holdfast.v1.Elections/Proclaim";
    let proclaimed = raw::unary::<_, AnyResponse>(&channel, path, proclaim).await;
    let reported = [acquired, proclaimed].map(|answer| {
        let status = answer.expect_err("refused");
        (status.code(), status.message().to_owned())
    });
    let text = |t: &str| t.to_owned();
    let expected = [
        (Code::NotFound, text("holdfast: lease not found")),
        (Code::FailedPrecondition, text("holdfast: stale token")),
    ];
    assert_eq!(reported, expected);
}
