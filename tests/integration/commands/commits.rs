//! How many commits a command costs the cluster.

use holdfast_harness::Cluster;
use serde_json::Value;

use crate::cluster_of;
use crate::users::Shell;

/// Runs `line`, whose job fails, at `member` until it has taken `expected` entries. The leader's own may fall into a round.
async fn assert_entries(
    cluster: &Cluster,
    member: usize,
    shell: &Shell,
    line: &str,
    expected: u32,
) {
    let applied = async || {
        // This read waits until the member has applied all that is committed.
        shell.out("get jobs").await;
        cluster.metric(member, "etcd_server_proposals_applied_total").await.unwrap() as u32
    };
    let mut entries = Vec::new();
    while entries.last() != Some(&expected) {
        assert!(entries.len() < 10, "{line}: {entries:?}");
        let before = applied().await;
        shell.exits(1, line).await;
        entries.push(applied().await - before);
    }
}

#[tokio::test]
async fn a_free_lock_takes_three_entries_with_its_release_and_exit_code_and_a_login_adds_one() {
    let cluster = cluster_of(3, &["--bcrypt-cost=4"]).await;
    let shell = |member| Shell::new(format!("127.0.0.1:{}", cluster.client_port(member)));
    for member in 0..3 {
        let line = "lock jobs --and other -- false";
        assert_entries(&cluster, member, &shell(member), line, 3).await;
    }
    for name in ["jobs", "other"] {
        let history = shell(0).out(&format!("locks history {name} --json")).await;
        let ends = history.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let ends = Vec::from_iter(ends.map(|it| (it["end"].clone(), it["exit_code"].clone())));
        assert_eq!(ends, vec![("released".into(), 1.into()); ends.len().max(3)]);
    }

    shell(0).out("user add root:pw").await;
    shell(0).out("auth enable").await;
    for member in 0..3 {
        let root = shell(member).of("root:pw");
        // The count includes the login of one read.
        assert_entries(&cluster, member, &root, "lock jobs -- false", 4 + 1).await;
    }
}
