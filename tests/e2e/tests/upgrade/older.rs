//! Members of releases before the latest never run beside this build's, and every cluster that serves has all features of
//! the latest.

use holdfast_client::Config;
use holdfast_e2e::check::{AFTER_ELECTION, SOON};
use holdfast_e2e::process::Exit;
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, within};
use holdfast_harness::Release;

use super::{CLUSTER_VERSION, ask, check_agreement, hold_version, released_cluster};

const THE_WAY: &str = "upgrade every member to 0.8.0 first, or stop all members";

fn older_releases() -> impl Iterator<Item = Release> {
    Release::all().into_iter().rev().skip(1)
}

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
        assert_eq!(cluster.metric(member, CLUSTER_VERSION).await, Some(5.0));
        assert_locks(&cluster, member).await;
    }
    cluster.restart(2).await;
    cluster.wait_for_supported_version().await;
}

#[tokio::test]
#[ignore = "needs latest_release"]
async fn a_member_serves_beside_a_leader_of_the_latest_release_that_holds_version_0() {
    let mut cluster = Cluster::prepare(3, &[]);
    hold_version(&mut cluster, true);
    (0..3).for_each(|member| cluster.set_program(member, &Release::latest().program()));
    cluster.start_all().await;
    let follower = (cluster.leader().await + 1) % 3;
    assert_eq!(cluster.metric(follower, CLUSTER_VERSION).await, Some(0.0));
    cluster.kill(follower);
    cluster.set_program(follower, program());
    cluster.restart(follower).await;
    assert_locks(&cluster, follower).await;
    check_agreement(&mut cluster).await;
}

#[tokio::test]
#[ignore = "needs releases"]
async fn a_rolling_upgrade_from_an_older_release_is_refused_and_a_stopped_one_works() {
    for release in older_releases() {
        let mut cluster = released_cluster(release, 3).await;
        cluster.client(0).await.put("kept", "", None).await.expect("a put");
        // To these commands, the first release looks like etcd.
        for check in ["status", "version"].into_iter().filter(|_| release.cluster_version > 0) {
            let asked = ask(&cluster, &[check]).await;
            assert_eq!(asked.exit, Exit::Code(1), "{release:?}: {asked:?}");
            assert!(asked.stdout.contains(THE_WAY), "{release:?}: {asked:?}");
        }
        assert_eq!(cluster.terminate(0, SOON).await, Exit::Code(0));
        cluster.set_program(0, program());
        cluster.spawn(0);
        assert_eq!(cluster.wait_for_exit(0, AFTER_ELECTION).await, Exit::Code(2), "{release:?}");
        assert!(cluster.log(0).contains(THE_WAY), "{release:?}: {}", cluster.log(0));
        cluster.set_program(0, &release.program());
        cluster.restart(0).await;

        cluster.kill_all();
        (0..3).for_each(|member| cluster.set_program(member, program()));
        cluster.start_all().await;
        cluster.wait_for_supported_version().await;
        let kept = cluster.client(1).await.get("kept", None).await.expect("a read");
        assert_eq!(kept.count(), 1, "{release:?}");
        assert_locks(&cluster, 2).await;
        check_agreement(&mut cluster).await;
    }
}

#[tokio::test]
#[ignore = "needs releases"]
async fn a_member_that_a_stopped_upgrade_has_left_out_stops() {
    let mut cluster = released_cluster(Release::named("0.7.0"), 3).await;
    cluster.kill_all();
    for member in 0..2 {
        cluster.set_program(member, program());
        cluster.spawn(member);
    }
    for member in 0..2 {
        cluster.wait_until_serving(member).await;
    }
    // Longer than the members wait for the answers of their own check.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    cluster.spawn(2);
    assert_ne!(cluster.wait_for_exit(2, AFTER_ELECTION).await, Exit::Code(0));
    assert!(cluster.log(2).contains("start release 0.9.0"), "{}", cluster.log(2));
    cluster.set_program(2, program());
    cluster.restart(2).await;
    check_agreement(&mut cluster).await;
}
