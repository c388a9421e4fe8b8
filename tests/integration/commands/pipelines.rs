//! The lock of a pipeline, whose steps share only an id.

use std::path::Path;

use holdfast_harness::wait::eventually;
use serde_json::{Value, json};

use super::*;
use crate::browsers::metric;
use crate::users::Shell;

const ACQUIRE: &str = "locks acquire deploy --ttl 1h";

/// A step with the guide's line for `verb`. It prints the token that the line may store.
fn step(at: &str, verb: &str, id: &str) -> Running {
    let guide = include_str!("../../../docs/guide/shell.md");
    let line =
        guide.lines().find(|line| line.contains(&format!("holdfast locks {verb} deploy --id")));
    let folder = program().parent().map(Path::display).expect("the program is in a folder");
    let script = format!("PATH='{folder}':$PATH\n{}\nprintf %s \"$token\"", line.expect("a line"));
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).env("ETCDCTL_ENDPOINTS", at).env("RUN_ID", id);
    // Pipelines set it for etcdctl.
    Running::start(command.env("ETCDCTL_WRITE_OUT", "json").env_remove("token").kill_on_drop(true))
}

async fn result(mut command: Running) -> (Option<i32>, String) {
    let line = command.line().await.unwrap_or_default();
    (command.code().await, line)
}

fn start(at: &str, flags: &str) -> Running {
    Running::spawn(at, &Vec::from_iter(ACQUIRE.split(' ').chain(flags.split(' '))))
}

async fn await_entries(channel: &Channel, count: i64) {
    let has_count = async || {
        let queue = lock(channel, "deploy").await;
        (queue.holding + queue.waiting == count).then_some(())
    };
    eventually(LIMIT, &format!("the queue has {count} entries"), has_count).await;
}

fn signal(command: &Running, signal: Signal) {
    kill_process(Pid::from_raw(command.child.id().unwrap().cast_signed()).unwrap(), signal)
        .unwrap();
}

#[tokio::test]
async fn the_guides_steps_work_at_any_member_and_free_only_their_own_run() {
    let cluster = cluster_of(3, &[]).await;
    let [first, second, third] = [0, 1, 2].map(|member| cluster.endpoint(member));
    let (channel, nothing) = (cluster.channel(0), (Some(0), String::new()));
    // The second round is a re-run.
    for _ in 0..2 {
        let granted = result(step(&first, "acquire", "1")).await;
        assert_eq!(granted, (Some(0), holder(&channel, "deploy").await.token.to_string()));
        let orphan = step(&first, "acquire", "11");
        await_entries(&channel, 2).await;
        assert_eq!(result(step(&second, "renew", "11")).await.0, Some(74), "it only waits");
        for _ in 0..2 {
            assert_eq!(result(step(&third, "release", "11")).await, nothing);
        }
        assert_eq!(result(step(&second, "renew", "1")).await, granted);
        assert_eq!(result(step(&third, "release", "1")).await, nothing);
        assert_eq!(result(orphan).await, (Some(75), String::new()));
        await_entries(&channel, 0).await;
        assert_eq!(result(step(&second, "renew", "1")).await.0, Some(74));
    }
    let history = Shell::new(first).out("locks history deploy --limit 1 --json").await;
    assert_eq!(serde_json::from_str::<Value>(&history).unwrap()["end"], "released");
    for id in ["", " ", "-", "$RUN", "{{ run }}", "%RUN_ID%", "deploy-", "/eu", &"1".repeat(201)] {
        for verb in ["acquire", "renew", "release"] {
            assert_eq!(result(step(&second, verb, id)).await.0, Some(2), "{verb} {id:?}");
        }
    }
}

#[tokio::test]
async fn two_calls_with_one_id_never_share_a_hold_and_one_release_ends_both() {
    let (cluster, at) = member().await;
    let (shell, channel) = (Shell::new(at.clone()), cluster.channel(0));
    shell.out(&format!("{ACQUIRE} --id 1 --owner ci")).await;
    shell.exits(75, &format!("{ACQUIRE} --id 1 --owner ci --try")).await;
    let twin = start(&at, "--id 1 --owner ci");
    await_entries(&channel, 2).await;
    let other = start(&at, "--id 2 --owner ci");
    await_entries(&channel, 3).await;
    shell.out("locks release deploy --id 1").await;
    assert_eq!((twin.code().await, other.code().await), (Some(75), Some(0)));
    shell.out("locks release deploy --id 1").await;
    shell.out("locks renew deploy --id 2").await;
}

#[tokio::test]
async fn an_id_finds_its_entry_with_any_terms() {
    // The shortest lease is longer than the last TTL.
    let (_cluster, at) =
        member_with(&["--heartbeat-interval=100", "--election-timeout=5000"]).await;
    let shell = Shell::new(at);
    for terms in ["1h --shared", "2h --limit 3 --weight 2", "1h --owner #é#", "1s"] {
        let token = shell.out(&format!("locks acquire a --id größe/1 --try --ttl {terms}")).await;
        assert_eq!(shell.out("locks renew a --id größe/1").await, token, "{terms}");
        assert_eq!(shell.notes("locks release a --id größe/1").await, "");
        shell.exits(74, "locks renew a --id größe/1").await;
    }
}

#[tokio::test]
async fn an_id_belongs_to_one_user_and_one_lock() {
    let (_cluster, root) = Shell::with_teams().await;
    root.out("user grant-role blue red").await;
    let (red, blue) = (root.of("red:pw"), root.of("blue:pw"));
    let token = red.out("locks acquire red/a --id 1 --ttl 1h").await;
    for (user, name) in [(&blue, "red/a"), (&root, "red/a"), (&red, "red/b")] {
        user.exits(74, &format!("locks renew {name} --id 1")).await;
        let notes = user.notes(&format!("locks release {name} --id 1")).await;
        assert!(notes.contains("nothing to release"), "{notes}");
    }
    red.refusal("locks release blue/a --id 1").await;
    assert_eq!(red.out("locks renew red/a --id 1").await, token);
    red.out("locks release red/a --id 1").await;
    blue.out("locks acquire red/a --id 1 --ttl 1h --try").await;
}

#[tokio::test]
async fn an_orphan_that_has_missed_its_turn_does_not_take_the_lock_after_the_release() {
    let (cluster, at) = member().await;
    let (shell, channel) = (Shell::new(at.clone()), cluster.channel(0));
    shell.out(&format!("{ACQUIRE} --id 1")).await;
    let proxy = Proxy::start(&at).await;
    let orphan = start(&proxy.address(), "--id 2");
    // It reads the queue once it has received the first response.
    let is_queued = async || {
        let has_read = metric(&at, "grpc_server_started_total", "\"Get\"").await > 0;
        let has_polled = metric(&at, "holdfast_http_lock_requests_total", "\"busy\"").await > 0;
        (has_read && has_polled).then_some(())
    };
    eventually(LIMIT, "the orphan is queued", is_queued).await;
    signal(&orphan, Signal::STOP);
    proxy.close_connections();
    for id in [1, 2] {
        shell.out(&format!("locks release deploy --id {id}")).await;
    }
    signal(&orphan, Signal::CONT);
    assert_eq!(result(orphan).await, (Some(75), String::new()));
    await_entries(&channel, 0).await;
}

#[tokio::test]
async fn only_a_flag_turns_a_handle_or_token_into_json() {
    let (_cluster, at) = member().await;
    let output = async |line: &str| {
        let mut command = holdfast(&at, &Vec::from_iter(line.split(' ')));
        result(Running::start(command.env("ETCDCTL_WRITE_OUT", "json"))).await
    };
    let (_, handle) = output(ACQUIRE).await;
    let (_, token) = output(&format!("locks renew --handle {handle}")).await;
    let (_, grant) = output(&format!("locks renew --handle {handle} -w json")).await;
    assert_eq!(serde_json::from_str::<Value>(&grant).unwrap()["token"].to_string(), token);
    assert_eq!(output(&format!("locks release --handle {handle}")).await.0, Some(0));
}

#[tokio::test]
async fn a_waiter_has_its_whole_time_to_return_after_an_outage() {
    const KEEP: Duration = Duration::from_secs(3);
    let mut cluster = cluster_of(2, &[]).await;
    let (at, channel) = (cluster.endpoint(0), cluster.channel(0));
    let shell = Shell::new(at.clone());
    shell.out(ACQUIRE).await;
    let poll = json!({
        "name": "deploy", "request_id": "a long request id", "ttl_seconds": 3600,
        "wait_seconds": 3600, "keep_place_seconds": KEEP.as_secs(),
    });
    let (headers, poll) = ([("content-type", "application/json")], poll.to_string());
    let outage = async {
        await_entries(&channel, 2).await;
        cluster.kill(1);
    };
    let polled = browsers::http1(&at, "POST /v1/locks/acquire", &headers, &poll);
    assert_eq!(tokio::join!(polled, outage).0.0, 503);
    tokio::time::sleep(KEEP).await;
    let restarted_at = Instant::now();
    cluster.restart(1).await;
    await_entries(&channel, 1).await;
    assert!(restarted_at.elapsed() >= KEEP);
}
