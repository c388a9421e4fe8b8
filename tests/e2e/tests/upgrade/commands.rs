//! The commands of the latest release work with members of this build.

use std::collections::HashSet;
use std::time::Duration;

use etcd_client::GetOptions;
use holdfast_client::Config;
use holdfast_e2e::check::SOON;
use holdfast_e2e::lock_command::LockCommand;
use holdfast_e2e::process::Exit;
use holdfast_e2e::program::program;
use holdfast_e2e::{Cluster, eventually};
use holdfast_harness::Release;
use tokio::task::block_in_place;

use super::run;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn released_commands_work_with_members_of_this_build() {
    let released = &Release::latest().program();
    let cluster = Cluster::start(1).await;
    cluster.wait_for_supported_version().await;
    let endpoint = cluster.endpoint(0);
    let at = ["--endpoints", &endpoint];
    for what in [&["lock", "jobs"][..], &["elect", "jobs", "me"]] {
        let command = [what, &at, &["--", "sh", "-c", "echo $HOLDFAST_FENCE; exit 7"]].concat();
        let finished = run(released, &cluster, &command).await;
        assert_eq!(finished.exit, Exit::Code(7), "{finished:?}");
        assert!(finished.stdout.starts_with("jobs="), "{finished:?}");
    }
    let mut holder = LockCommand::start(released, &cluster, &["lock", "held", "--owner", "me"]);
    let (key, token) = block_in_place(|| holder.granted()).expect("the lock");
    let busy = run(released, &cluster, &[&["lock", "held", "--try"][..], &at].concat()).await;
    assert_eq!(busy.exit, Exit::Code(75), "{busy:?}");
    for what in [&["locks", "ls"][..], &["locks", "show", "held"]] {
        let listed = run(released, &cluster, &[what, &["--json"], &at].concat()).await;
        assert_eq!(listed.exit, Exit::Code(0), "{listed:?}");
        assert!(listed.stdout.contains(&token.to_string()), "{key}: {listed:?}");
    }
    let token = token.to_string();
    let taken = ["locks", "release", "held", "--token", &token, "--reason", "a test"];
    let taken = run(released, &cluster, &[&taken[..], &at].concat()).await;
    assert_eq!(taken.exit, Exit::Code(0), "{taken:?}");
    assert_eq!(block_in_place(|| holder.release()), Some(74), "it lost the lock");
    let health = run(released, &cluster, &[&["health"][..], &at].concat()).await;
    assert_eq!(health.exit, Exit::Code(0), "{health:?}");
    for what in [&["snapshot", "save", "saved"][..], &["version"]] {
        let finished = run(released, &cluster, &[what, &at].concat()).await;
        assert_eq!(finished.exit, Exit::Code(0), "{finished:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn released_holders_keep_their_locks_while_the_majority_is_away() {
    let mut cluster = Cluster::start(2).await;
    cluster.extend_deadline(Duration::from_secs(120));
    let (at, released, name) = (cluster.only(&[0]), &Release::latest().program(), "jobs");
    let mut holder = LockCommand::start(released, &at, &["lock", name, "--ttl", "60s"]);
    block_in_place(|| holder.granted()).expect("the lock");
    let mut waiter = LockCommand::start(released, &at, &["lock", name]);
    eventually(SOON, "the waiter is in the queue", || async {
        let options = GetOptions::new().with_prefix().with_count_only();
        let queue = at.client(0).await.get(name, Some(options)).await.expect("a range");
        (queue.count() == 2).then_some(())
    })
    .await;
    cluster.kill(1);
    // Longer than the member waits for a leader.
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert!(!cluster.serves(0).await, "the member still has a majority");
    cluster.restart(1).await;
    assert_eq!(block_in_place(|| holder.release()), Some(0), "the lock was lost");
    let expected = if block_in_place(|| waiter.granted()).is_some() { 0 } else { 76 };
    assert_eq!(block_in_place(|| waiter.release()), Some(expected));
}

/// A backup job may keep its program long after the members were upgraded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn the_latest_release_saves_and_restores_a_backup_of_the_newest_cluster_version() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.start_all().await;
    cluster.wait_for_supported_version().await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let added = run(program(), &cluster, &["user", "add", "saver:secret", "--backups", &at]).await;
    assert_eq!(added.exit, Exit::Code(0), "{added:?}");
    let client = Config::default().endpoints(cluster.endpoints()).build().expect("a client");
    let _held = client.lock("held").acquire().await.expect("the lock");
    let released = Release::latest().program();
    let file = cluster.dir().join("backup").display().to_string();
    let saved = run(&released, &cluster, &["snapshot", "save", &file, &at]).await;
    assert_eq!(saved.exit, Exit::Code(0), "{saved:?}");
    let mut ids = HashSet::new();
    for (number, restorer) in [&released, program()].into_iter().enumerate() {
        let data = format!("--data-dir={file}.{number}");
        let restored = run(restorer, &cluster, &["restore", &file, &data]).await;
        assert_eq!(restored.exit, Exit::Code(0), "{restored:?}");
        let (_, rest) = restored.stdout.split_once("in the new cluster ").expect("its id");
        ids.insert(rest.lines().next().map(str::to_owned));
    }
    assert_eq!(ids.len(), 1, "both releases make the same state, so their members may meet");
}
