//! Locks on etcd: the commands and the library refuse to take them, and `locks` refuses to list them.

use holdfast_client::{Config, Reason};
use holdfast_harness::Cluster;
use holdfast_harness::program::etcd;

use crate::{code, run};

async fn member() -> (Cluster, String) {
    let cluster = Cluster::start_program(etcd(), 1, &[]).await;
    let endpoint = format!("127.0.0.1:{}", cluster.client_port(0));
    (cluster, endpoint)
}

/// The standard output and the standard error of a command that ends with `expected`.
async fn outputs(at: &str, arguments: &[&str], expected: i32) -> [String; 2] {
    let output = run(at, arguments).await;
    assert_eq!(code(&output), Some(expected), "{arguments:?}");
    [output.stdout, output.stderr].map(|it| String::from_utf8(it).expect("it is text"))
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn commands_refuse_to_lock_and_name_etcdctl() {
    let (_cluster, at) = member().await;
    for command in [&["lock", "a"][..], &["lock", "a", "--once=1"], &["elect", "a", "v"]] {
        let [out, error] = outputs(&at, &[command, &["--", "echo", "ran"]].concat(), 1).await;
        assert!(out.is_empty() && error.contains("`etcdctl lock`"), "{out}{error}");
    }
    assert_eq!(outputs(&at, &["lease", "list"], 0).await[0], "found 0 leases\n");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_library_refuses_locks_and_elections_but_keeps_keys() {
    let (_cluster, at) = member().await;
    let client = Config::default().endpoints([at]).build().unwrap();
    let lock = client.lock("a").acquire().await.unwrap_err();
    let observer = client.observe("a").unwrap().next().await.unwrap_err();
    for refusal in [lock, observer] {
        assert_eq!(refusal.reason(), Reason::ClusterVersion);
        assert!(refusal.to_string().contains("`etcdctl lock`"), "{refusal}");
    }
    let mut watch = client.watch("k").unwrap();
    watch.next().await.unwrap();
    client.put("k", "v").await.unwrap();
    watch.next().await.unwrap();
    assert_eq!(watch.get("k"), Some(&b"v"[..]));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn commands_that_read_locks_say_that_they_need_holdfast() {
    let (_cluster, at) = member().await;
    for arguments in [
        &["locks"][..],
        &["locks", "show", "a"],
        &["locks", "watch", "a"],
        &["locks", "history", "a"],
        &["locks", "release", "a", "--token", "1", "--reason", "test"],
        &["elections"],
        &["elections", "transfer", "a", "--to", "b"],
        &["runs"],
    ] {
        let [out, error] = outputs(&at, arguments, 1).await;
        assert!(out.is_empty() && error.lines().count() == 1, "{out}{error}");
        assert!(error.contains("connect to members of Holdfast"), "{arguments:?}: {error}");
    }
}
