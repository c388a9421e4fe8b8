//! Locks across a leader failure, with timings.
//!
//! The tests assert that no waiter is granted the lock before a dead holder's lease could have
//! expired, and that every waiter is granted it eventually. They print the durations.
//! `LOCK_FAILOVERS` sets the number of repetitions, and `LOCK_LEADER_KILLS` that of kills while calls wait.
//! The same is measured against etcd.

use std::time::{Duration, Instant};

use etcd_client::{Client, LockOptions, ProclaimOptions};
use holdfast_e2e::Cluster;
use holdfast_e2e::addresses::connect;
use holdfast_e2e::calls::{grant_lease, keys, wait_for_queue};
use holdfast_e2e::check::{
    AFTER_ELECTION, SOON, assert_pending, eventually, min_median_max, report, within,
};
use holdfast_e2e::variables::size;

/// The TTL of the holder that dies.
const LEASE: Duration = Duration::from_secs(5);

async fn lease(client: &mut Client, ttl: Duration) -> i64 {
    let ttl = i64::try_from(ttl.as_secs()).expect("a TTL");
    client.lease_grant(ttl, None).await.expect("a lease").id()
}

async fn wait_until_queued(client: &Client, name: &str, length: i64) {
    eventually(SOON, "the waiter is queued", || {
        let (mut client, prefix) = (client.clone(), format!("{name}/"));
        async move {
            let options = etcd_client::GetOptions::new().with_prefix().with_count_only();
            (client.get(prefix, Some(options)).await.ok()?.count() == length).then_some(())
        }
    })
    .await;
}

/// A waiter on `member` that asks again, as clients do, until it is granted.
fn waiter(
    cluster: &Cluster,
    member: usize,
    name: &str,
    lease: i64,
) -> tokio::task::JoinHandle<Instant> {
    let (addresses, name) = ((**cluster).clone(), name.to_owned());
    tokio::spawn(async move {
        loop {
            let mut client = addresses.client(member).await;
            let options = LockOptions::new().with_lease(lease);
            if client.lock(name.as_str(), Some(options)).await.is_ok() {
                return Instant::now();
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
}

/// The holder dies silently, and the leader right after it.
#[tokio::test]
async fn the_lock_of_a_dead_holder_is_granted_after_its_lease_though_the_leader_dies_too() {
    let mut cluster = Cluster::start(3).await;
    let mut took = Vec::new();
    for round in 0..size("LOCK_FAILOVERS", 2) {
        cluster.extend_deadline(Duration::from_secs(120));
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        let name = format!("dead/{round}");
        let mut client = cluster.client(follower).await;
        let waiter_lease = lease(&mut client, Duration::from_secs(60)).await;
        let holder_lease = lease(&mut client, LEASE).await;
        // The holder never renews its lease from here on.
        let granted = Instant::now();
        let options = LockOptions::new().with_lease(holder_lease);
        client.lock(name.as_str(), Some(options)).await.expect("the lock");
        let waiter = waiter(&cluster, follower, &name, waiter_lease);
        wait_until_queued(&client, &name, 2).await;

        assert!(!waiter.is_finished(), "the lease has ended before the kill");
        cluster.kill(leader);
        let next = within(LEASE + AFTER_ELECTION, "the next grant", waiter).await;
        let after = next.expect("no panic").duration_since(granted);
        assert!(after >= LEASE, "granted {after:?} after a lease of {LEASE:?} was granted");
        took.push(after);
        cluster.restart(leader).await;
        client.lease_revoke(waiter_lease).await.expect("a revoke");
    }
    report(&format!(
        "holder and leader dead, lease of {LEASE:?}: next grant {}",
        min_median_max(&took)
    ));
}

/// An Unlock races with the leader's death.
#[tokio::test]
async fn a_lock_that_is_handed_over_while_the_leader_dies_is_granted_once() {
    let mut cluster = Cluster::start(3).await;
    let mut took = Vec::new();
    for round in 0..size("LOCK_FAILOVERS", 2) {
        cluster.extend_deadline(Duration::from_secs(120));
        let leader = cluster.leader().await;
        let follower = cluster.others(leader)[0];
        let name = format!("over/{round}");
        let mut client = cluster.client(follower).await;
        let (first, second) = (
            lease(&mut client, Duration::from_secs(60)).await,
            lease(&mut client, Duration::from_secs(60)).await,
        );
        let options = LockOptions::new().with_lease(first);
        let held = client.lock(name.as_str(), Some(options)).await.expect("the lock");
        let key = held.key().to_vec();
        let waiter = waiter(&cluster, follower, &name, second);
        wait_until_queued(&client, &name, 2).await;
        // Sent first and not awaited, so that the two race.
        let mut unlocker = client.clone();
        let sent = Instant::now();
        let unlocking = tokio::spawn(async move { unlocker.unlock(key).await });
        tokio::task::yield_now().await;
        assert!(!unlocking.is_finished(), "the unlock has ended before the kill");
        cluster.kill(leader);
        let unlocked = within(AFTER_ELECTION, "the unlock ends", unlocking).await;
        if unlocked.expect("no panic").is_err() {
            // Its outcome is unknown: an Unlock may be sent again.
            eventually(AFTER_ELECTION, "an unlock", || {
                let (mut client, key) = (client.clone(), held.key().to_vec());
                async move { client.unlock(key).await.ok() }
            })
            .await;
        }
        let next = within(AFTER_ELECTION, "the next grant", waiter).await;
        took.push(next.expect("no panic").duration_since(sent));
        wait_until_queued(&client, &name, 1).await;
        cluster.restart(leader).await;
        client.lease_revoke(second).await.expect("a revoke");
        client.lease_revoke(first).await.expect("a revoke");
    }
    report(&format!("handed over while the leader dies: next grant {}", min_median_max(&took)));
}

/// Two calls wait on each member while successive leaders are killed. A client whose member dies retries on another
/// with the same lease, and keeps its position.
#[tokio::test]
async fn blocked_locks_on_each_member_outlive_several_leaders_and_are_granted_once() {
    let kills = size("LOCK_LEADER_KILLS", 4);
    let waiters = kills + 2;
    let mut cluster = Cluster::start(3).await;
    cluster.extend_deadline(Duration::from_secs(60 + 10 * kills as u64));
    let endpoints = cluster.endpoints();
    let mut client = cluster.client(0).await;
    let holder = grant_lease(&mut client, 120).await;
    let options = LockOptions::new().with_lease(holder);
    let mut held = client.lock("many", Some(options)).await.expect("the lock").key().to_vec();
    let (reported, mut grants) = tokio::sync::mpsc::unbounded_channel();
    let (failed, mut failures) = tokio::sync::mpsc::unbounded_channel();
    for waiter in 0..waiters {
        let id = grant_lease(&mut client, 120).await;
        let (reported, failed, endpoints) = (reported.clone(), failed.clone(), endpoints.clone());
        tokio::spawn(async move {
            for member in (waiter..).map(|n| n % 3) {
                let mut caller = connect(&endpoints[member]).await;
                let options = LockOptions::new().with_lease(id);
                match caller.lock("many", Some(options)).await {
                    Ok(answer) => {
                        reported
                            .send((waiter, answer.key().to_vec()))
                            .expect("the receiver exists");
                        return;
                    }
                    Err(error) => {
                        failed.send((member, error)).expect("the receiver exists");
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                }
            }
        });
        wait_for_queue(&client, "many/", waiter + 2).await;
    }
    let mut order = Vec::new();
    let mut interrupted = 0;
    let mut newest = 0;
    for round in 0..waiters {
        if round < kills {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            cluster.leader().await;
            assert_pending(Duration::from_millis(50), "the lock is held", grants.recv()).await;
            while let Ok((member, error)) = failures.try_recv() {
                assert!(member == leader, "on {member}, which lives: {error}");
                interrupted += 1;
            }
            cluster.restart(leader).await;
            client = cluster.client(0).await;
            // All waiters are in the queue again, or never left it.
            wait_for_queue(&client, "many/", waiters + 1 - round).await;
        }
        client.unlock(held.as_slice()).await.expect("unlocked");
        let next = within(AFTER_ELECTION, "the next grant", grants.recv()).await;
        let (waiter, key) = next.expect("the waiters are queued");
        let kv = client.get(key.clone(), None).await.expect("a range").take_kvs().remove(0);
        assert!(kv.create_revision() > newest, "tokens go up");
        newest = kv.create_revision();
        held = key;
        order.push(waiter);
    }
    client.unlock(held).await.expect("unlocked");
    assert_eq!(keys(&mut client, "many/").await, [""; 0]);
    drop((reported, failed));
    assert_eq!(grants.recv().await, None, "each was granted once");
    assert_eq!(order, Vec::from_iter(0..waiters));
    assert!(interrupted > 0, "no kill has interrupted a waiting call");
}

#[tokio::test]
async fn an_observer_on_a_follower_outlives_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let followers = cluster.others(leader);
    let mut candidate = cluster.client(followers[0]).await;
    let mut observer = cluster.client(followers[1]).await;
    let id = grant_lease(&mut candidate, 120).await;
    let won = candidate.campaign("job", "first", id).await.expect("elected");
    let key = won.leader().expect("a leader key").clone();
    let mut stream = observer.observe("job").await.expect("a stream");
    let mut newest = 0;
    let mut observed = async |what: &str| {
        let next = within(AFTER_ELECTION, what, stream.message()).await;
        let next = next.expect("the stream has no error").expect("the stream does not end");
        let kv = next.kv().expect("a pair").clone();
        assert!(kv.mod_revision() > newest, "never backward: {kv:?} after {newest}");
        newest = kv.mod_revision();
        kv.value_str().expect("text").to_owned()
    };
    assert_eq!(observed("the leader").await, "first");
    cluster.kill(leader);
    cluster.leader().await;
    let proclaim = async |client: &mut Client, value: &str| {
        let options = ProclaimOptions::new().with_leader(key.clone());
        client.proclaim(value, Some(options)).await.expect("proclaimed");
    };
    proclaim(&mut candidate, "second").await;
    assert_eq!(observed("the proclaim after the kill").await, "second");
    cluster.restart(leader).await;
    proclaim(&mut candidate, "third").await;
    assert_eq!(observed("the proclaim after the restart").await, "third");
    let now = cluster.client(leader).await.leader("job").await.expect("a leader");
    assert_eq!(now.kv().expect("a pair").value(), b"third");
}
