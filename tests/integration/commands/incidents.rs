//! From an alert or a rotation to the client that is behind it, in one command.

use serde_json::{Value, json};

use crate::LIMIT;
use crate::browsers::http1;
use crate::users::{Shell, assert_has};

/// Repeats `step` until it returns true.
async fn until(what: &str, step: impl AsyncFn() -> bool) {
    let repeated = async { while !step().await {} };
    tokio::time::timeout(LIMIT, repeated).await.expect(what);
}

#[tokio::test]
async fn the_longest_waits_name_their_holders_but_no_standby_and_no_lock_of_another_team() {
    let (_cluster, root) = Shell::with_teams().await;
    let mut running = Vec::new();
    for (name, line) in [
        ("red/vote", "elect red/vote here"),
        ("red/z", "lock red/z --label=order-1"),
        ("blue/b", "lock blue/b --label=secret"),
        ("red/a", "lock red/a"),
    ] {
        running.push(root.holder(line).await.0);
        running.push(root.job(line));
        until("a waiter", async || root.json(&format!("locks show {name}")).await["waiting"] == 1)
            .await;
    }
    let table = root.of("red:pw").out("locks waits").await;
    let ends = table
        .lines()
        .map(|line| (line.split(' ').next().unwrap(), line.rsplit(' ').next().unwrap()));
    assert_eq!(Vec::from_iter(ends), [("NAME", "LABEL"), ("red/z", "order-1"), ("red/a", "-")]);
    assert_eq!(root.json("locks waits blue/").await["holder"]["label"], "secret");
    assert_eq!(root.json("elections").await["holder"]["kind"], "election");
}

#[tokio::test]
async fn a_loss_is_listed_with_its_label_as_text_and_a_release_is_not() {
    let (_cluster, root) = Shell::with_teams().await;
    let red = root.of("red:pw");
    red.out("lock red/fine -- true").await;
    let _holder = red.holder("lock red/job --label=a\x1b[31mb").await;
    let token = &red.json("locks show red/job").await["holder"]["token"];
    root.out(&format!("locks release red/job --token {token} --reason stuck")).await;
    let lost = red.json("locks losses").await;
    assert_eq!([&lost["name"], &lost["label"], &lost["loss"]], ["red/job", "a\x1b[31mb", "forced"]);
    for line in ["locks losses red/", "locks history red/job", "locks show red/job"] {
        let table = red.out(line).await;
        assert!(table.contains("[31mb") && !table.contains('\x1b'), "{table}");
    }
    assert_eq!(root.of("blue:pw").out("locks losses --json").await, "");
}

async fn post(root: &Shell, path: &str, header: (&str, &str), body: Value) -> Value {
    let headers = [("Content-Type", "application/json"), header];
    let (status, text) =
        http1(&root.at, &format!("POST {path}"), &headers, &body.to_string()).await;
    assert_eq!(status, 200, "{text}");
    serde_json::from_str(&text[text.find('{').unwrap()..=text.rfind('}').unwrap()]).unwrap()
}

#[tokio::test]
async fn a_client_without_a_session_is_listed_by_each_use_of_its_old_token() {
    let (_cluster, root) = Shell::with_teams().await;
    let login = json!({"name": "red", "password": "pw"});
    let token =
        post(&root, "/v3/auth/authenticate", ("Accept", "*/*"), login).await["token"].take();
    root.out("user passwd red:new --keep-old 1h").await;
    let host = async || root.json("user get red").await["hosts_with_old_password"][0].take();
    let first = host().await;
    assert_eq!(
        (&first["address"], &first["new_password_unix_seconds"]),
        (&json!("127.0.0.1"), &Value::Null)
    );
    assert_has(&root.out("user get red").await, "used by 0 sessions and 1 host\n");
    until("a later use", async || {
        let read = json!({"key": "cmVkL2s="});
        post(&root, "/v3/kv/range", ("Authorization", token.as_str().unwrap()), read).await;
        host().await != first
    })
    .await;
    until("the host has the new password", async || {
        root.of("red:new").out("get red/k").await;
        root.json("user get red").await["outdated_hosts"] == 0
    })
    .await;
}
