//! Founders that have lost their data, and the one that still has it.

use std::time::Duration;

use holdfast_e2e::check::{AFTER_ELECTION, SOON, eventually, within};
use holdfast_e2e::{Cluster, Exit};

/// Longer than founders need to bootstrap a cluster.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const WAIT_FLAG: &str = "--holdfast-wait-for-founders";
const BEGIN_AT_ONCE: [&str; 2] = [WAIT_FLAG, "0s"];

async fn put(cluster: &Cluster, member: usize, prefix: &str, count: usize) {
    let mut client = cluster.client(member).await;
    for n in 1..=count {
        let put = client.put(format!("{prefix}{n}"), "", None);
        within(SOON, "a put", put).await.expect("a put");
    }
}

/// How many keys with this prefix `member` has itself.
async fn count(cluster: &Cluster, member: usize, prefix: &str) -> i64 {
    let mut client = cluster.client(member).await;
    let options = etcd_client::GetOptions::new().with_prefix().with_serializable();
    let found = within(SOON, "a range", client.get(prefix, Some(options))).await;
    found.expect("a range").count()
}

/// Makes m3 record that all writes so far are committed, so that it shows them even after a crash and without a quorum.
/// It records that with its next entry. m2 must be down, so that a put waits for the disk of m3.
async fn settle_third(cluster: &mut Cluster) {
    cluster.wait_until_serving(2).await;
    put(cluster, 2, "settled", 1).await;
}

fn lose_data(cluster: &Cluster, member: usize) {
    std::fs::remove_dir_all(cluster.data_dir(member)).expect("it had data");
}

/// m2 has never run, m1 has lost its data, and m3 boots more slowly than they do.
#[tokio::test]
async fn founders_without_data_wait_for_the_one_that_has_it() {
    let mut cluster = Cluster::prepare(3, &BEGIN_AT_ONCE);
    for member in [0, 2] {
        cluster.spawn(member);
    }
    for member in [0, 2] {
        cluster.wait_until_serving(member).await;
    }
    put(&cluster, 0, "old", 30).await;
    settle_third(&mut cluster).await;
    cluster.kill_all();
    lose_data(&cluster, 0);
    for member in 0..3 {
        cluster.set_flag(member, WAIT_FLAG, "5m");
    }

    cluster.spawn(0);
    cluster.spawn(1);
    eventually(SOON, "it names the missing founder and the flag", || async {
        let log = cluster.log(1);
        let line = log.lines().find(|line| line.contains("waits for the missing ones"))?;
        let named = ["m3 at", "connection refused", "wait_left_s", WAIT_FLAG];
        named.iter().all(|text| line.contains(text)).then_some(())
    })
    .await;
    tokio::time::sleep(QUIET_PERIOD).await;
    assert!(!cluster.serves(1).await, "a new cluster without the data");

    cluster.spawn(2);
    let exit = cluster.wait_for_exit(0, AFTER_ELECTION).await;
    assert!(matches!(exit, Exit::Code(1..)), "{exit:?}");
    assert!(cluster.log(0).contains("it has lost its data"));
    eventually(AFTER_ELECTION, "m3 shows what it has", || async {
        let counted = tokio::time::timeout(Duration::from_secs(1), count(&cluster, 2, "old"));
        (counted.await.ok()? == 30).then_some(())
    })
    .await;
}

/// m1 and m2 have lost their data, and are configured to start without m3.
#[tokio::test]
async fn a_member_with_the_data_of_the_old_cluster_keeps_it() {
    let mut cluster = Cluster::start_with(3, &BEGIN_AT_ONCE).await;
    put(&cluster, 0, "old", 30).await;
    cluster.kill(1);
    settle_third(&mut cluster).await;
    cluster.kill_all();
    for member in [0, 1] {
        lose_data(&cluster, member);
        cluster.spawn(member);
    }
    for member in [0, 1] {
        cluster.wait_until_serving(member).await;
    }
    put(&cluster, 0, "new", 10).await;
    // After a restart, only a cluster with a quorum stops them as false founders.
    for member in [0, 1] {
        cluster.kill(member);
        cluster.restart(member).await;
    }

    cluster.spawn(2);
    for member in [0, 1, 2] {
        eventually(AFTER_ELECTION, "it reports the other cluster, and what to do", || async {
            cluster.log(member).contains("two clusters were bootstrapped").then_some(())
        })
        .await;
    }
    // The new cluster has more entries than the old one by now, and another leader.
    put(&cluster, 1, "more", 60).await;
    let leader = cluster.leader_among(&[0, 1]).await;
    cluster.terminate(leader, AFTER_ELECTION).await;
    cluster.restart(leader).await;
    put(&cluster, leader, "last", 1).await;

    for member in [0, 1] {
        assert_eq!(count(&cluster, member, "old").await, 0);
        assert_eq!(count(&cluster, member, "new").await, 10);
        assert_eq!(count(&cluster, member, "more").await, 60);
    }
    assert_eq!(count(&cluster, 2, "old").await, 30);
    assert_eq!(count(&cluster, 2, "new").await + count(&cluster, 2, "more").await, 0);
    for member in 0..3 {
        assert!(cluster.is_running(member), "none stops");
        let reports = cluster.log(member).matches("two clusters were bootstrapped").count();
        assert!(reports <= 2, "{reports} reports of one thing");
    }
}
