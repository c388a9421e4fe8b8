//! A member with its own flags starts on its old data after `member replace`.

use holdfast_e2e::check::AFTER_ELECTION;
use holdfast_e2e::process::run_to_end;
use holdfast_e2e::{Cluster, Exit};

async fn member(cluster: &Cluster, words: &str) {
    let line = format!("member {words} --command-timeout=30s --endpoints {}", cluster.endpoint(0));
    let words = Vec::from_iter(line.split(' ').map(str::to_owned));
    let done = run_to_end(cluster.dir(), &words, 3 * AFTER_ELECTION).await.expect("it ends");
    assert!(done.stdout.starts_with("Member "), "{done:?}");
}

#[tokio::test]
async fn old_data_and_their_separate_log_are_set_aside_only_once_a_new_member_is_expected() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.add_flags(2, &["--wal-dir", "wal"]);
    (0..3).for_each(|member| cluster.spawn(member));
    cluster.wait_until_serving(2).await;
    cluster.client(2).await.put("key", "kept", None).await.expect("a put");
    let aside = cluster.data_dir(2).join("before-replace-1");

    cluster.kill(2);
    member(&cluster, "remove m3").await;
    cluster.spawn(2);
    assert_eq!(cluster.wait_for_exit(2, AFTER_ELECTION).await, Exit::Code(2));
    assert!(!aside.exists());

    member(&cluster, &format!("add m3 --peer-urls http://127.0.0.1:{}", cluster.peer_port(2)))
        .await;
    cluster.restart(2).await;
    assert_eq!(cluster.client(2).await.get("key", None).await.expect("a read").count(), 1);
    assert!(aside.join("state").exists() && cluster.dir().join("wal/earlier-1").exists());
}
