//! Followers distinguish a dead leader from a slow one.

use std::time::{Duration, Instant};

use holdfast_e2e::check::{AFTER_ELECTION, min_median_max, report};
use holdfast_e2e::load::Load;
use holdfast_e2e::{Cluster, within};

/// Writes before each fault.
const WRITES: usize = 100;

/// The kernel closes a dead leader's connections, so no member has to wait for a timeout. Both
/// followers notice at the same time, and one of them becomes leader.
#[tokio::test]
async fn a_killed_leader_is_replaced_before_any_timeout() {
    /// No election timeout fires within nine seconds of the last heartbeat.
    const TIMEOUT: Duration = Duration::from_secs(8);
    const KILLS: usize = 5;
    let flags = ["--heartbeat-interval=100", "--election-timeout=10000"];
    let mut cluster = Cluster::start_with(3, &flags).await;
    let mut load = Load::start(&cluster);
    let (mut times, mut hung) = (Vec::new(), Vec::new());
    for _ in 0..KILLS {
        cluster.extend_deadline(Duration::from_secs(120));
        load.wait_for_writes(WRITES).await;
        let leader = cluster.leader().await;
        let others = cluster.others(leader);
        let before = cluster.term(others[0]).await;
        let at_kill = Instant::now();
        cluster.kill(leader);
        let killed = Instant::now();
        let time = load.time_to_next_write(&cluster, &others, killed);
        times.push(within(TIMEOUT, "a write without the old leader", time).await);
        assert!(cluster.term(others[0]).await > before, "the kill changed nothing");
        load.wait_for_writes(WRITES).await;
        hung.push(load.longest_open_at(&others, at_kill));
        cluster.restart(leader).await;
    }
    report(&format!("{:?}", load.finish(&cluster).await));
    report(&format!(
        "leader killed, time to the next acknowledged write: {}",
        min_median_max(&times)
    ));
    report(&format!(
        "calls open at that moment, the longest of each kill: {}",
        min_median_max(&hung)
    ));
    assert!(hung.iter().all(|time| *time < TIMEOUT), "{hung:?}");
}

/// A paused leader's connections stay open, and it may resume at any moment.
#[tokio::test]
async fn a_paused_leader_is_replaced_only_after_a_timeout() {
    /// Followers wait at least 900 ms from the last message they had, some of it before the fault.
    const MIN_FAILOVER_TIME: Duration = Duration::from_millis(300);
    let mut cluster = Cluster::start(3).await;
    let mut load = Load::start(&cluster);
    load.wait_for_writes(WRITES).await;
    let leader = cluster.leader().await;
    let others = cluster.others(leader);
    let before = cluster.term(others[0]).await;
    cluster.pause(leader);
    let stopped = Instant::now();
    let time = load.time_to_next_write(&cluster, &others, stopped);
    let time = within(AFTER_ELECTION, "a write without the old leader", time).await;
    report(&format!("leader stopped, time to the next acknowledged write: {time:?}"));
    assert!(time > MIN_FAILOVER_TIME, "succeeded after {time:?}");
    assert!(cluster.term(others[0]).await > before, "the term did not change");
    cluster.resume(leader);
    cluster.wait_until_serving(leader).await;
    load.wait_for_writes(WRITES).await;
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
