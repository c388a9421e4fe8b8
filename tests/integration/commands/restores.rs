//! `restore` replaces data that has served only with consent, and the pause after it stores only what waits.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

use bytes::Bytes;
use futures::FutureExt;
use holdfast_harness::Cluster;
use holdfast_harness::wait::eventually;
use holdfast_messages::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest,
};
use holdfast_messages::pb::holdfastpb::AcquireRequest;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::v3lockpb::LockRequest;
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use crate::terminal::Terminal;
use crate::{LIMIT, code, program, revoke, run};

/// Runs in the folder of `cluster`, without a terminal.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(program());
    command.args(line.split_whitespace()).current_dir(cluster.dir());
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

fn restore(cluster: &Cluster, member: usize, line: &str) -> Command {
    let mut command = command(cluster, &format!("restore {line}"));
    command.args(cluster.arguments(member));
    command
}

async fn finish(command: &mut Command) -> Output {
    timeout(LIMIT, command.output()).await.expect("the process exits").expect("the program runs")
}

/// Returns all that it has printed.
async fn exits_with(expected: i32, mut command: Command) -> String {
    let output = finish(&mut command).await;
    assert_eq!(code(&output), Some(expected), "{command:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("it is text")
}

async fn is_refused(cluster: &Cluster, line: &str, reason: &str) {
    let text = exits_with(1, restore(cluster, 0, line)).await;
    assert!(text.contains(reason) && text.contains("--replace-data"), "{text}");
}

async fn save(cluster: &Cluster) -> String {
    let line = format!("snapshot save saved --endpoints {}", cluster.endpoint(0));
    exits_with(0, command(cluster, &line)).await
}

async fn read(cluster: &Cluster, prefix: &'static str) -> RangeResponse {
    let (key, range_end) = (format!("{prefix}\0").into(), format!("{prefix}~").into());
    let request = RangeRequest { key, range_end, ..Default::default() };
    KvClient::new(cluster.channel(0)).range(request).await.expect("a read").into_inner()
}

/// A stopped cluster, and its backup `saved`.
async fn stopped(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(size, flags).await;
    save(&cluster).await;
    cluster.kill_all();
    cluster
}

#[tokio::test]
async fn a_start_script_restores_once_and_rolls_nothing_back() {
    for flags in [&[][..], &["--wal-dir", "wal"]] {
        let mut cluster = stopped(1, flags).await;
        is_refused(&cluster, "saved", "has served").await;
        exits_with(0, restore(&cluster, 0, "saved --replace-data")).await;
        assert!(cluster.data_dir(0).join("before-restore-1/state").exists());
        exits_with(0, restore(&cluster, 0, "saved")).await;

        cluster.start_all().await;
        assert_eq!(code(&run(&cluster.endpoint(0), &["put", "key", "new"]).await), Some(0));
        assert!(exits_with(1, restore(&cluster, 0, "saved")).await.contains("is in use"));
        cluster.kill_all();
        for line in ["saved", "--empty"] {
            is_refused(&cluster, line, "has served").await;
        }
        cluster.start_all().await;
        assert_eq!(read(&cluster, "").await.count, 1);
    }
}

#[tokio::test]
async fn a_member_that_has_only_waited_for_the_others_is_restored_without_consent() {
    let mut cluster = Cluster::prepare(3, &[]);
    // First as an initial member, and then as a restored one.
    for _ in 0..2 {
        let earlier = cluster.log(0).len();
        cluster.spawn(0);
        let waits = || async { cluster.log(0)[earlier..].contains("waits for").then_some(()) };
        eventually(LIMIT, "its wait", waits).await;
        cluster.kill(0);
        exits_with(0, restore(&cluster, 0, "--empty")).await;
    }
}

#[tokio::test]
async fn damaged_data_counts_as_data_that_has_served() {
    let cluster = stopped(1, &["--wal-dir", "wal"]).await;
    let (data, wal) = (cluster.data_dir(0), cluster.dir().join("wal"));
    let segment = fs::read_dir(&wal).unwrap().map(|entry| entry.unwrap().path());
    let segment = segment.into_iter().find(|it| it.extension() == Some("log".as_ref())).unwrap();
    for file in [data.join("member.json"), segment] {
        let whole = fs::read(&file).unwrap();
        for damaged in [&[][..], &whole[..20], &vec![0; whole.len()]] {
            fs::write(&file, damaged).unwrap();
            is_refused(&cluster, "saved", "cannot be read").await;
        }
        fs::remove_file(&file).unwrap();
        is_refused(&cluster, "saved", "cannot be read").await;
        fs::write(&file, whole).unwrap();
    }
    fs::remove_dir_all(&data).unwrap();
    is_refused(&cluster, "saved", "--wal-dir").await;
    exits_with(0, restore(&cluster, 0, "saved --replace-data")).await;
}

#[tokio::test]
async fn at_a_terminal_only_a_yes_after_the_question_is_consent() {
    let cluster = stopped(1, &[]).await;
    for (answer, expected) in [("\n", 1), ("y\n", 1), ("\x04", 1), ("yes\n", 0)] {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"read -r first; exec "$0" restore saved "$@""#]).arg(program());
        shell.args(cluster.arguments(0)).current_dir(cluster.dir());
        let mut terminal = Terminal::spawn(shell);
        terminal.type_keys(b"go\nyes\n");
        terminal.shows("has served").await;
        terminal.type_keys(answer.as_bytes());
        assert_eq!(terminal.code().await, Some(expected), "{answer:?}");
        assert_eq!(cluster.data_dir(0).join("before-restore-1").exists(), expected == 0);
    }
}

/// Acquires and releases the lock `name`, as a pipeline does.
async fn run_pipeline(cluster: &Cluster, name: &str, ttl: &str) {
    let at = cluster.endpoint(0);
    let handle = run(&at, &["locks", "acquire", name, "--ttl", ttl]).await.stdout;
    let handle = String::from_utf8(handle).expect("it is text");
    assert_eq!(code(&run(&at, &["locks", "release", "--handle", handle.trim()]).await), Some(0));
}

#[tokio::test]
async fn the_pause_covers_a_lock_that_was_released_before_the_backup() {
    let mut cluster = Cluster::start(1).await;
    let status = async |cluster: &Cluster, line| {
        exits_with(0, command(cluster, &format!("snapshot status {line}"))).await
    };
    run_pipeline(&cluster, "build", "5m").await;
    assert!(!save(&cluster).await.contains("pause"));
    assert!(status(&cluster, "saved").await.contains("no lock for 300s, because the lock build"));
    fs::rename(cluster.dir().join("saved"), cluster.dir().join("ordinary")).unwrap();

    run_pipeline(&cluster, "deploy", "30m").await;
    let mut texts = vec![save(&cluster).await, status(&cluster, "saved").await];
    let json: Value = serde_json::from_str(&status(&cluster, "saved --json").await).unwrap();
    let fields = ["restorePauseSeconds", "restoreNeedsPauseFlag", "longestTtlLock"];
    assert_eq!(fields.map(|it| json[it].clone()), [json!(1_800), json!(true), json!("deploy")]);
    cluster.kill_all();
    let offline = format!("snapshot save offline --data-dir {}", cluster.data_dir(0).display());
    texts.push(exits_with(0, command(&cluster, &offline)).await);
    for source in ["saved", "offline", "--empty"] {
        texts.push(exits_with(1, restore(&cluster, 0, &format!("{source} --replace-data"))).await);
    }
    let mut forced = command(&cluster, "--force-new-cluster");
    forced.args(cluster.arguments(0));
    texts.push(exits_with(2, forced).await);
    for text in texts {
        assert!(text.contains("the lock deploy was requested with a TTL of 1800s"), "{text}");
        assert!(text.contains("--holdfast-restore-pause"), "{text}");
    }
    for (line, pause) in [
        ("saved --replace-data --holdfast-restore-pause 30m", "first 1800s"),
        ("ordinary", "first 300s"),
        ("--empty", "first 300s"),
    ] {
        assert!(exits_with(0, restore(&cluster, 0, line)).await.contains(pause), "{line}");
    }
}

#[tokio::test]
async fn no_command_waits_for_the_other_file_systems_of_the_machine() {
    let cluster = stopped(1, &[]).await;
    let sync = cluster.dir().join("sync");
    fs::write(&sync, "#!/bin/sh\n: > synced\n").unwrap();
    fs::set_permissions(&sync, fs::Permissions::from_mode(0o755)).unwrap();
    for line in ["restore saved", "snapshot save offline"] {
        let mut command = command(&cluster, &format!("{line} --data-dir restored"));
        command.env("PATH", cluster.dir());
        exits_with(0, command).await;
        assert!(!cluster.dir().join("synced").exists(), "{line}");
    }
}

#[tokio::test]
async fn during_the_pause_tries_store_nothing_and_guards_leave_with_their_waiters() {
    let mut cluster = stopped(3, &[]).await;
    for member in 0..3 {
        let line = "saved --replace-data --holdfast-restore-pause 1h";
        exits_with(0, restore(&cluster, member, line)).await;
    }
    cluster.start_all().await;
    let at = cluster.endpoint(0);
    let until_count = async |prefix, count| {
        let has_count = || async { (read(&cluster, prefix).await.count == count).then_some(()) };
        eventually(LIMIT, &format!("{count} keys in {prefix:?}"), has_count).await;
    };
    let revision = async || read(&cluster, "").await.header.expect("a header").revision;

    let before = revision().await;
    for line in [
        &["lock", "a", "--try", "--", "true"][..],
        &["locks", "acquire", "b", "--try", "--ttl", "1m"],
    ] {
        assert_eq!(code(&run(&at, line).await), Some(75), "{line:?}");
    }
    let request = AcquireRequest { name: "c".into(), wait_ms: Some(0), ..Default::default() };
    let tried = LocksClient::new(cluster.channel(1)).acquire(request).await.expect("a response");
    assert!(!tried.into_inner().granted);
    assert_eq!(revision().await, before);

    // The second waiter must not get the lock when the guard of the first member leaves.
    let mut leases = LeaseClient::new(cluster.channel(1));
    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    leases.lease_grant(grant).await.expect("a lease");
    let lock = |member, lease| {
        let mut client = LockClient::new(cluster.channel(member));
        async move { client.lock(LockRequest { name: "d".into(), lease }).await }.boxed()
    };
    let (mut leaving, mut staying) = (lock(0, 0), lock(1, 7));
    tokio::select! {
        granted = &mut leaving => panic!("{granted:?}"),
        () = until_count("d/", 2) => {}
    }
    tokio::select! {
        granted = &mut staying => panic!("{granted:?}"),
        () = until_count("d/", 4) => {}
    }
    drop(leaving);
    until_count("d/", 2).await;
    assert!(staying.as_mut().now_or_never().is_none());
    drop(staying);

    let key = Bytes::from("e/7");
    let absent = Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let put = Request::RequestPut(PutRequest { key, lease: 7, ..Default::default() });
    let success = vec![RequestOp { request: Some(put) }];
    let recipe = TxnRequest { compare: vec![absent], success, failure: Vec::new() };
    KvClient::new(cluster.channel(0)).txn(recipe).await.expect("a queue entry");
    let waits = ["lock", "f", "--and", "g", "--wait", "300ms", "--", "true"];
    assert_eq!(code(&run(&at, &waits).await), Some(75));
    until_count("", 2).await;
    assert_eq!(read(&cluster, "e/").await.count, 2, "the recipe still waits for its guard");
    revoke(&cluster.channel(0), "e/7").await;
    until_count("", 0).await;
    let left = LeaseClient::new(cluster.channel(0)).lease_leases(LeaseLeasesRequest {}).await;
    assert_eq!(left.expect("a list").into_inner().leases, []);
}
