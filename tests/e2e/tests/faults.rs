//! Members are killed: no acknowledged write is lost or applied twice, and waiters keep their order.
//!
//! `LOCK_LEADER_KILLS` sets how often the leader is killed while calls wait on each member, 4 times by default.

use std::time::{Duration, Instant};

use etcd_client::{Client, LockOptions, ProclaimOptions, PutOptions};
use holdfast_e2e::addresses::connect;
use holdfast_e2e::calls::{grant_lease, keys, wait_for_queue};
use holdfast_e2e::check::{AFTER_ELECTION, SOON, assert_pending, report};
use holdfast_e2e::load::Load;
use holdfast_e2e::process::Exit;
use holdfast_e2e::variables::size;
use holdfast_e2e::{Cluster, within};

/// Much longer than promised; it only distinguishes slow from broken on a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

/// Writes between two kills. With fewer, the run would not have tested anything.
const WRITES_PER_ROUND: usize = 100;

#[tokio::test]
async fn after_a_kill_all_members_have_the_same_hash_of_every_revision() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster);
    load.wait_for_writes(WRITES_PER_ROUND).await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.restart(leader).await;
    load.wait_for_writes(WRITES_PER_ROUND).await;
    // The members reach the same revision only after the load has stopped.
    load.finish(&cluster).await;
    let mut clients = Vec::new();
    for member in 0..cluster.size() {
        clients.push(cluster.client(member).await);
    }
    let answer = clients[0].get("x", None).await.expect("a range");
    let last = answer.header().expect("a header").revision();
    for revision in [last, last - 1, last / 2, 2] {
        let mut hashes = Vec::new();
        for client in &mut clients {
            hashes.push(client.hash_kv(revision).await.expect("a hash").hash());
        }
        assert!(hashes.iter().all(|h| *h == hashes[0]), "at revision {revision}: {hashes:?}");
    }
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

#[tokio::test]
async fn killing_everything_at_once_keeps_writes_leases_and_locks() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(0).await;
    let id = grant_lease(&mut client, 120).await;
    for key in ["kept/a", "kept/b"] {
        let options = PutOptions::new().with_lease(id);
        client.put(key, "v", Some(options)).await.expect("a put");
    }
    let options = LockOptions::new().with_lease(id);
    let held = client.lock("crash", Some(options)).await.expect("the lock").key().to_vec();
    let load = Load::start(&cluster);
    load.wait_for_writes(500).await;

    cluster.kill_all();
    for member in 0..cluster.size() {
        cluster.spawn(member);
    }
    let restarted = Instant::now();
    for member in 0..cluster.size() {
        cluster.wait_until_serving(member).await;
    }
    report(&format!("all killed, restarted and serving after {:?}", restarted.elapsed()));
    load.wait_for_writes(100).await;
    let summary = load.finish(&cluster).await;
    report(&format!("{summary:?}"));

    let mut client = cluster.client(1).await;
    let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
    let left = client.lease_time_to_live(id, Some(options)).await.expect("an answer");
    assert!(left.ttl() > 0 && left.granted_ttl() == 120, "{left:?}");
    let mut attached = left.keys().to_vec();
    attached.sort();
    assert_eq!(attached, [held.clone(), b"kept/a".to_vec(), b"kept/b".to_vec()]);
    let mut contender = cluster.client(2).await;
    let other = grant_lease(&mut contender, 120).await;
    let waits = tokio::spawn(async move {
        contender.lock("crash", Some(LockOptions::new().with_lease(other))).await
    });
    wait_for_queue(&client, "crash/", 2).await;
    assert!(!waits.is_finished(), "the lock is still held");
    client.unlock(held).await.expect("unlocked");
    let granted = within(SOON, "the contender's turn", waits).await.expect("no panic");
    assert_eq!(granted.expect("granted").key(), format!("crash/{other:x}").as_bytes());
    client.lease_revoke(id).await.expect("a revoke");
    assert_eq!(keys(&mut client, "kept/").await, [""; 0]);
}

#[tokio::test]
async fn a_leader_shuts_down_gracefully_and_writes_continue() {
    let mut cluster = Cluster::start(3).await;
    let mut load = Load::start(&cluster);
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    load.probe(&cluster, &others).await;
    load.wait_for_writes(WRITES_PER_ROUND).await;
    let signalled = Instant::now();
    let exit = cluster.terminate(leader, Duration::from_secs(10)).await;
    report(&format!("SIGTERM to the leader: {exit:?} after {:?}", signalled.elapsed()));
    assert_eq!(exit, Exit::Code(0));
    load.wait_for_writes(3 * WRITES_PER_ROUND).await;
    let gap = load.longest_gap(&others, signalled);
    report(&format!("longest time without an acknowledged write on the others: {gap:?}"));
    assert!(gap < MAX_OUTAGE);
    cluster.restart(leader).await;
    report(&format!("{:?}", load.finish(&cluster).await));
}

/// The leader is paused long enough for its leader lease to expire, but not for an election. It must briefly refuse
/// proposals afterwards, and no call may hang.
#[tokio::test]
async fn a_briefly_paused_leader_leaves_no_write_waiting() {
    let mut cluster = Cluster::start(3).await;
    for round in 0..5 {
        let leader = cluster.leader().await;
        cluster.pause(leader);
        let mut writes = tokio::task::JoinSet::new();
        for member in 0..cluster.size() {
            let mut client = cluster.client(member).await;
            writes.spawn(async move {
                for n in 0..20 {
                    client.put(format!("{round}/{member}/{n}"), "v", None).await?;
                }
                Ok::<_, etcd_client::Error>(())
            });
        }
        // Long enough for the lease, too short for an election.
        tokio::time::sleep(Duration::from_millis(750)).await;
        while let Some(done) = writes.try_join_next() {
            done.expect("no panic").expect("a put");
        }
        assert!(!writes.is_empty(), "the pause has delayed no write");
        cluster.resume(leader);
        let all = async {
            while let Some(done) = writes.join_next().await {
                done.expect("no panic").expect("a put");
            }
        };
        within(Duration::from_secs(4), "writes after a pause of the leader", all).await;
    }
}
