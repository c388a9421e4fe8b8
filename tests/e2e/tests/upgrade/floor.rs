//! Every cluster that serves has all features of the latest release.

use holdfast_client::Config;
use holdfast_e2e::check::AFTER_ELECTION;
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, within};
use holdfast_harness::Release;

use super::{CLUSTER_VERSION, check_agreement, hold_version};

async fn assert_locks(cluster: &Cluster, member: usize) {
    let client = Config::default().endpoints([cluster.endpoint(member)]).build().expect("a client");
    drop(within(AFTER_ELECTION, "a lock", client.read("job").acquire()).await.expect("a session"));
    client.close().await.expect("the session closes");
}

#[tokio::test]
async fn a_cluster_with_a_missing_founder_has_sessions() {
    let mut cluster = Cluster::prepare(3, &["--holdfast-wait-for-founders=0s"]);
    cluster.spawn(0);
    cluster.spawn(1);
    for member in 0..2 {
        cluster.wait_until_serving(member).await;
        assert_eq!(cluster.metric(member, CLUSTER_VERSION).await, Some(6.0));
        assert_locks(&cluster, member).await;
    }
    cluster.restart(2).await;
    cluster.wait_for_supported_version().await;
}

#[tokio::test]
#[ignore = "needs latest_release"]
async fn a_member_serves_beside_a_leader_of_the_latest_release_that_holds_version_5() {
    let mut cluster = Cluster::prepare(3, &[]);
    hold_version(&mut cluster, true);
    (0..3).for_each(|member| cluster.set_program(member, &Release::latest().program()));
    cluster.start_all().await;
    let follower = (cluster.leader().await + 1) % 3;
    assert_eq!(cluster.metric(follower, CLUSTER_VERSION).await, Some(5.0));
    cluster.kill(follower);
    cluster.set_program(follower, program());
    cluster.restart(follower).await;
    assert_locks(&cluster, follower).await;
    assert_eq!(cluster.metric(follower, CLUSTER_VERSION).await, Some(6.0));
    check_agreement(&mut cluster).await;
}
