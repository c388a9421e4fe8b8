//! Shared locks, semaphores and several names at once.

use std::process::Output;

use bytes::Bytes;
use serde_json::Value;

use crate::{Running, WAITS, code, holdfast, member, program, queued, run};

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Starts `lock` with a job that prints `words` and waits for a line.
fn job(at: &str, arguments: &[&str], words: &str) -> Running {
    let script = format!("echo {words}; read -r line");
    Running::spawn(at, &[&["lock"], arguments, &["--", "sh", "-c", &script]].concat())
}

async fn finish(mut running: Running) {
    running.unblock().await;
    assert_eq!(running.code().await, Some(0));
}

async fn try_lock(at: &str, arguments: &[&str]) -> Option<i32> {
    code(&run(at, &[&["lock", "--try"], arguments, &["--", "true"]].concat()).await)
}

async fn shown(at: &str, name: &str) -> Value {
    serde_json::from_slice(&run(at, &["locks", "show", name, "--json"]).await.stdout).unwrap()
}

#[tokio::test]
async fn readers_share_a_lock_and_do_not_overtake_a_writer() {
    let (cluster, at) = member().await;
    let (mut readers, mut keys, mut tokens) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..2 {
        let words = "$ETCD_LOCK_KEY $HOLDFAST_TOKEN $HOLDFAST_FLOOR ${HOLDFAST_SLOT-none}";
        let mut reader = job(&at, &["doc", "--shared"], words);
        let line = reader.line().await.expect("both hold the lock");
        let words: Vec<&str> = line.split(' ').collect();
        keys.push(Bytes::from(words[0].to_owned()));
        tokens.push(words[1].to_owned());
        assert_eq!(words[2..], [&tokens[0], "none"], "the floor is the first reader's token");
        readers.push(reader);
    }
    let mut writer = job(&at, &["doc"], "$((HOLDFAST_TOKEN - HOLDFAST_FLOOR))");
    queued(&cluster.channel(0), "doc", &keys).await;
    assert_eq!(try_lock(&at, &["doc", "--shared"]).await, Some(75));
    finish(readers.remove(0)).await;
    let lock = shown(&at, "doc").await;
    assert_eq!([&lock["holding"], &lock["waiting"]], [1, 1], "the writer still waits");
    finish(readers.remove(0)).await;
    writer.expect_line("0").await;
    assert_eq!(try_lock(&at, &["doc", "--shared"]).await, Some(75));
}

#[tokio::test]
async fn a_semaphore_counts_weights_and_passes_slots_on() {
    let (_cluster, at) = member().await;
    let mut heavy = job(&at, &["s", "--limit=3", "--weight=2", "--owner=heavy"], "$HOLDFAST_SLOT");
    heavy.expect_line("0").await;
    assert_eq!(try_lock(&at, &["s", "--limit=3", "--weight=2"]).await, Some(75));
    let mut light = job(&at, &["s", "--limit=3", "--owner=light"], "$HOLDFAST_SLOT");
    light.expect_line("1").await;
    assert_eq!(try_lock(&at, &["s", "--limit=3"]).await, Some(75));

    for arguments in [&["locks"][..], &["locks", "show", "s"]] {
        let table = String::from_utf8(run(&at, arguments).await.stdout).unwrap();
        let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let rows: Vec<_> = rows.map(|row| [row[1], row[8], row[9]].join(" ")).collect();
        assert_eq!(rows, ["HOLDER WEIGHT SLOT", "heavy 2/3 0", "light 1/3 1"], "{table}");
    }
    let lock = shown(&at, "s").await;
    let second = &lock["holders"][1];
    assert_eq!([&lock["held_weight"], &second["limit"], &second["slot"]], [3, 3, 1]);

    let mut next = job(&at, &["s", "--limit=3"], "$HOLDFAST_SLOT");
    let token = second["token"].to_string();
    let taken = run(&at, &["locks", "release", "s", "--token", &token, "--reason=test"]).await;
    assert_eq!(String::from_utf8_lossy(&taken.stdout), "taken from light\n");
    assert_eq!(light.code().await, Some(74));
    next.expect_line("1").await;
    finish(heavy).await;
}

#[tokio::test]
async fn releasing_a_waiter_does_not_say_that_it_had_the_lock() {
    let (cluster, at) = member().await;
    let mut holder = job(&at, &["doc"], "$ETCD_LOCK_KEY");
    let keys = [Bytes::from(holder.line().await.expect("the key"))];
    let waiter = job(&at, &["doc", "--owner=second"], "");
    queued(&cluster.channel(0), "doc", &keys).await;
    let token = shown(&at, "doc").await["waiters"][0]["token"].to_string();
    let removed = run(&at, &["locks", "release", "doc", "--token", &token, "--reason=test"]).await;
    assert_eq!(String::from_utf8_lossy(&removed.stdout), "removed second from the queue\n");
    assert_eq!(waiter.code().await, Some(75));
    finish(holder).await;
}

#[tokio::test]
async fn several_names_are_taken_all_or_none_and_the_loss_of_one_stops_the_job() {
    let (_cluster, at) = member().await;
    let mut single = Running::spawn(&at, &["lock", "b", "--owner=one", "--", "sh", "-c", WAITS]);
    single.line().await.expect("the key");
    for limit in ["--try", "--wait=300ms"] {
        let busy = run(&at, &["lock", "a", "--and", "b", limit, "--", "true"]).await;
        assert_eq!(code(&busy), Some(75));
        assert!(stderr(&busy).starts_with("holdfast: b not acquired: held by one"), "{limit}");
        assert_eq!(shown(&at, "a").await["holder"], Value::Null);
    }
    let words = "$HOLDFAST_TOKEN $HOLDFAST_FENCE $HOLDFAST_FENCE_2 $HOLDFAST_FENCE_3";
    let mut all = job(&at, &["c", "--and", "a", "--and", "b"], words);
    finish(single).await;
    let line = all.line().await.expect("it has all three");
    let (token, fences) = line.split_once(' ').unwrap();
    assert_eq!(fences, format!("c={token} a={token} b={token}"));
    assert_eq!(try_lock(&at, &["a"]).await, Some(75));
    let release = ["locks", "release", "b", "--token", token, "--reason=test"];
    assert_eq!(code(&run(&at, &release).await), Some(0));
    assert_eq!(all.code().await, Some(74));
    assert_eq!(try_lock(&at, &["a", "--and", "b", "--and", "c"]).await, Some(0));
}

/// Sends a put with the line of a header, as `curl -H` does. Returns the answer in lower case.
async fn fenced_put(at: &str, header: &str) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let body = r#"{"key": "aw=="}"#;
    let request = format!(
        "POST /v3/kv/put HTTP/1.1\r\nhost: {at}\r\nconnection: close\r\n{header}\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut connection = tokio::net::TcpStream::connect(at).await.unwrap();
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await.unwrap();
    answer.to_lowercase()
}

#[tokio::test]
async fn one_header_fences_all_names_in_every_mode() {
    let (_cluster, at) = member().await;
    for (arguments, names) in [
        (&["a"][..], 1),
        (&[" größe,\n"], 1),
        (&["a", "--shared"], 1),
        (&["a", "--limit=1"], 1),
        (&["a", "--and", "b"], 2),
        (&["a", "--limit=2", "--weight=2", "--and", "größe"], 2),
    ] {
        let mut running = job(&at, arguments, "$HOLDFAST_FENCE_HEADER");
        let header = running.line().await.expect("the header");
        let answer = fenced_put(&at, &header).await;
        assert!(answer.contains(&format!("fence-checked: {names}\r\n")), "{header}: {answer}");
        finish(running).await;
        let answer = fenced_put(&at, &header).await;
        assert!(answer.contains("stale fencing token"), "{header}: {answer}");
    }
}

#[tokio::test]
async fn a_nested_job_has_no_variable_of_the_outer_lock() {
    let (_cluster, at) = member().await;
    let outer = ["lock", "outer", "--and=outer2", "--limit=2", "--", program().to_str().unwrap()];
    let inner = ["lock", "inner", "--endpoints", &at, "--", "env"];
    let mut command = holdfast(&at, &[outer, inner].concat());
    let output = command.env_clear().env("PATH", "/usr/bin:/bin").output().await.unwrap();
    assert_eq!(code(&output), Some(0));
    let text = String::from_utf8(output.stdout).unwrap();
    let mut names: Vec<_> = text.lines().filter_map(|it| it.strip_prefix("HOLDFAST_")).collect();
    names.sort();
    let names: Vec<_> = names.iter().map(|it| it.split('=').next().unwrap()).collect();
    assert_eq!(names, ["FENCE", "FENCE_HEADER", "FLOOR", "TOKEN"]);
    assert!(!text.contains("outer"), "{text}");
}
