//! Locks on etcd: the commands and the library refuse to take them, and `locks` infers them from their keys.

use holdfast_client::{Config, Reason};
use holdfast_harness::Cluster;
use holdfast_harness::program::etcd;
use serde_json::{Value, json};

use crate::{Running, code, run};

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
async fn locks_are_inferred_from_their_keys_and_cannot_be_taken_by_force() {
    let (_cluster, at) = member().await;
    let [granted, _] = outputs(&at, &["lease", "grant", "600"], 0).await;
    let lease = granted.split_whitespace().nth(1).expect("the id").trim_start_matches('0');
    let key = format!("jobs/a/{lease}");
    outputs(&at, &["put", &key, "v", "--lease", lease], 0).await;
    for arguments in [&["locks", "ls", "jobs/"][..], &["locks", "show", "jobs/a"]] {
        let [text, note] = outputs(&at, arguments, 0).await;
        let row: Vec<&str> = text.lines().nth(1).expect("a lock").split_whitespace().collect();
        assert_eq!((row[0], row[1], row[3]), ("jobs/a", "(inferred)", lease), "{text}");
        assert!(row[4].ends_with('s'), "the lease has seconds left: {text}");
        assert!(note.contains("inferred from keys"), "{note}");
    }
    let release = ["locks", "release", "jobs/a", "--token", "1", "--reason", "test"];
    let [_, error] = outputs(&at, &release, 1).await;
    assert!(error.contains("is not available") && error.lines().count() == 1, "{error}");

    let mut watching = Running::spawn(&at, &["locks", "watch", "jobs/a", "--json"]);
    let first = watching.line().await.expect("the present state");
    let first: Value = serde_json::from_str(&first).expect("one object");
    let holder = &first["holder"];
    assert_eq!((&holder["key"], &holder["slot"]), (&json!(key), &json!(0)));
    assert_eq!([&first["holding"], &first["held_weight"], &holder["weight"]], [1, 1, 1]);
    outputs(&at, &["lease", "revoke", lease], 0).await;
    let then = watching.line().await.expect("what has changed");
    assert!(then.contains("\"holder\":null"), "{then}");
}
