//! `holdfast lock`, `elect`, `locks` and the other commands as processes, against a member that is a process too.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

mod accounts;
mod browsers;
mod commits;
mod conventions;
mod demo;
mod drains;
mod etcd;
mod incidents;
mod jobs;
mod labels;
mod listings;
mod machines;
mod modes;
mod once;
mod outages;
mod pipelines;
#[cfg(target_os = "linux")]
mod reap;
mod restores;
mod saves;
mod secrets;
#[cfg(target_os = "linux")]
mod services;
mod storage;
mod terminal;
mod transfers;
mod usage;
mod users;
mod waits;
mod warnings;

use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_harness::ports::Port;
use holdfast_harness::program::program;
use holdfast_harness::{Cluster, Proxy};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use holdfast_messages::pb::etcdserverpb::{LeaseRevokeRequest, RangeRequest};
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{GetRequest, Lock, Place};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tonic::transport::Channel;

/// How long anything here may take.
const LIMIT: Duration = Duration::from_secs(30);

/// A member of Holdfast; of etcd, found through `ETCD`, when `HOLDFAST_LOCK_CLUSTER` is `etcd`. That is
/// only for the modules that `.ci/stages.sh` names, because no command takes a lock on etcd.
async fn member() -> (Cluster, String) {
    member_with(&[]).await
}

async fn member_with(flags: &[&str]) -> (Cluster, String) {
    let cluster = cluster_of(1, flags).await;
    let endpoint = format!("127.0.0.1:{}", cluster.client_port(0));
    (cluster, endpoint)
}

async fn cluster_of(size: usize, flags: &[&str]) -> Cluster {
    let program = if is_etcd() { holdfast_harness::program::etcd() } else { program() };
    Cluster::start_program(program, size, flags).await
}

fn is_etcd() -> bool {
    std::env::var("HOLDFAST_LOCK_CLUSTER").is_ok_and(|program| program == "etcd")
}

/// Whether jobs have the guard for other systems than Linux. The commands inherit this variable.
fn is_portable() -> bool {
    let is_asked = std::env::var("HOLDFAST_TEST_GUARD").is_ok_and(|name| name == "portable");
    is_asked || !cfg!(target_os = "linux")
}

fn holdfast(endpoints: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    let split = arguments.iter().position(|argument| *argument == "--");
    let (own, rest) = arguments.split_at(split.unwrap_or(arguments.len()));
    command.args(own).arg("--endpoints").arg(endpoints).args(rest);
    // The tests put the endpoint that fails first.
    command.env("HOLDFAST_ENDPOINT_ORDER", "listed");
    command.stdin(Stdio::null()).kill_on_drop(true);
    // The wrapper keeps ignoring what its caller ignores, and the tests may run in the background.
    // SAFETY: `signal` is allowed between fork and exec.
    unsafe {
        command.pre_exec(|| {
            for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
                libc::signal(signal, libc::SIG_DFL);
            }
            Ok(())
        });
    }
    command
}

async fn run(endpoints: &str, arguments: &[&str]) -> Output {
    let output = holdfast(endpoints, arguments).output();
    let output = tokio::time::timeout(LIMIT, output).await.expect("the process exits");
    output.expect("the program runs")
}

fn code(output: &Output) -> Option<i32> {
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    output.status.code()
}

/// A running command and its output.
struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn spawn(endpoints: &str, arguments: &[&str]) -> Running {
        Running::start(&mut holdfast(endpoints, arguments))
    }

    fn start(command: &mut Command) -> Running {
        Running::without_input(command.stdin(Stdio::piped()))
    }

    /// Leaves the standard input as `command` has it. `--once` does not retry a job that has a pipe.
    fn without_input(command: &mut Command) -> Running {
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the program runs");
        let stdout = child.stdout.take().expect("it is piped");
        Running { child, lines: BufReader::new(stdout).lines() }
    }

    /// The next line that it prints; `None` at the end.
    async fn line(&mut self) -> Option<String> {
        let line = tokio::time::timeout(LIMIT, self.lines.next_line());
        line.await.expect("it prints or ends").expect("it is text")
    }

    async fn expect_line(&mut self, expected: &str) {
        assert_eq!(self.line().await.as_deref(), Some(expected));
    }

    /// Lets a command end that reads from its standard input.
    async fn unblock(&mut self) {
        let mut stdin = self.child.stdin.take().expect("it is piped");
        stdin.write_all(b"go\n").await.expect("it reads");
    }

    async fn code(mut self) -> Option<i32> {
        let status =
            tokio::time::timeout(LIMIT, self.child.wait()).await.expect("the process exits");
        shell_code(status.expect("it can be waited for"))
    }
}

/// The exit code. In the foreground of a terminal, where these tests may run, `lock` ends by SIGINT in place of 130.
fn shell_code(status: ExitStatus) -> Option<i32> {
    status.code().or((status.signal() == Some(libc::SIGINT)).then_some(128 + libc::SIGINT))
}

async fn lock(channel: &Channel, name: &str) -> Lock {
    let request = GetRequest { name: name.to_owned().into() };
    let answer = LocksClient::new(channel.clone()).get(request).await.expect("the member responds");
    answer.into_inner().lock.expect("a lock is always shown")
}

async fn holder(channel: &Channel, name: &str) -> Place {
    lock(channel, name).await.holder.expect("the lock has a holder")
}

async fn revoke(channel: &Channel, key: &str) {
    let (_, lease) = key.rsplit_once('/').expect("the key names its lease");
    let id = i64::from_str_radix(lease, 16).expect("in hexadecimal");
    let revoked = LeaseClient::new(channel.clone()).lease_revoke(LeaseRevokeRequest { id }).await;
    revoked.expect("the lease exists");
}

/// Prints its key, then TERM when it receives SIGTERM. Exits by itself if the test does not end it.
const PRINTS_TERM: &str = "trap 'echo TERM; exit 5' TERM; echo $ETCD_LOCK_KEY; \
    for i in $(seq 600); do sleep 0.05; done";
/// Ignores SIGTERM.
const IGNORES_TERM: &str = "trap '' TERM; echo $ETCD_LOCK_KEY; \
    for i in $(seq 600); do sleep 0.05; done";
const WAITS: &str = "echo $ETCD_LOCK_KEY; read -r line; echo done";

#[tokio::test]
async fn a_command_runs_with_the_lock_in_its_environment_and_its_code_is_passed_on() {
    let (_cluster, at) = member().await;
    let script = "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV $HOLDFAST_FENCE; exit 3";
    for arguments in [
        &["lock", "a=b", "--", "sh", "-c", script][..],
        &["elect", "a=b", "value", "--", "sh", "-c", script],
    ] {
        let output = run(&at, arguments).await;
        assert_eq!(code(&output), Some(3));
        let text = String::from_utf8(output.stdout).unwrap();
        let [key, revision, fence] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("three words were expected: {text:?}");
        };
        assert!(key.starts_with("a=b/"), "{key}");
        let token = fence.strip_prefix("a=b=").and_then(|token| token.parse::<i64>().ok());
        let token = token.unwrap_or_else(|| panic!("no fence: {fence}"));
        assert!(token > 0 && token <= revision.parse().unwrap(), "{fence} at {revision}");
    }
    let killed = run(&at, &["lock", "a=b", "--", "sh", "-c", "kill -9 $$"]).await;
    assert_eq!(code(&killed), Some(128 + 9));
    let missing = run(&at, &["lock", "a=b", "--", "/no/such/program"]).await;
    assert_eq!(code(&missing), Some(127));
}

#[tokio::test]
async fn a_failed_try_reports_the_holder_and_the_next_waiter_gets_the_lock() {
    let (_cluster, at) = member().await;
    for (first, second) in [
        (
            &["lock", "jobs", "--owner", "me", "--", "sh", "-c", WAITS][..],
            &["lock", "jobs", "--try", "--", "true"][..],
        ),
        (
            &["elect", "jobs", "v", "--owner", "me", "--", "sh", "-c", WAITS],
            &["elect", "jobs", "w", "--wait", "300ms", "--", "true"],
        ),
    ] {
        let mut holding = Running::spawn(&at, first);
        let key = holding.line().await.expect("the command prints its key");
        let output = run(&at, second).await;
        assert_eq!(code(&output), Some(75));
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(text.starts_with("holdfast: jobs not acquired: held by "), "{text}");
        assert!(text.contains("me") || text.contains(&key), "{text}");

        let waiting = ["lock", "jobs", "--wait", "20s", "--", "echo", "mine"];
        let mut waiting = Running::spawn(&at, &waiting);
        holding.unblock().await;
        holding.expect_line("done").await;
        assert_eq!(holding.code().await, Some(0));
        waiting.expect_line("mine").await;
        assert_eq!(waiting.code().await, Some(0));
    }
}

#[tokio::test]
async fn a_command_gets_sigterm_when_its_lease_is_revoked() {
    let (cluster, at) = member().await;
    for arguments in [
        &["lock", "jobs", "--", "sh", "-c", PRINTS_TERM][..],
        &["elect", "jobs", "v", "--", "sh", "-c", PRINTS_TERM],
    ] {
        let mut running = Running::spawn(&at, arguments);
        let key = running.line().await.expect("the command prints its key");
        let begun = Instant::now();
        revoke(&cluster.channel(0), &key).await;
        running.expect_line("TERM").await;
        assert!(begun.elapsed() < Duration::from_secs(5), "notified at once, not after the TTL");
        assert_eq!(running.code().await, Some(74));
    }
}

#[tokio::test]
async fn a_command_that_ignores_sigterm_is_killed_after_the_grace_period() {
    let (cluster, at) = member().await;
    for options in [&["--grace", "300ms"][..], &["--on-lost", "kill", "--grace", "1h"]] {
        let arguments = [&["lock", "jobs"], options, &["--", "sh", "-c", IGNORES_TERM]].concat();
        let mut running = Running::spawn(&at, &arguments);
        let key = running.line().await.expect("the command prints its key");
        revoke(&cluster.channel(0), &key).await;
        // Nothing of the group keeps the pipe open.
        assert_eq!(running.line().await, None);
        assert_eq!(running.code().await, Some(74));
    }
}

/// Another client may get the lock at once, but the guarantee is about time: after a loss the
/// command runs for at most the lease's remaining time, however long its grace period.
#[tokio::test]
async fn a_command_that_ignores_sigterm_does_not_outlive_a_revoked_lease() {
    let (cluster, at) = member().await;
    for arguments in [
        &["lock", "jobs", "--ttl", "3s", "--grace", "1h", "--", "sh", "-c", IGNORES_TERM][..],
        &["elect", "jobs", "v", "--ttl", "3s", "--grace", "1h", "--", "sh", "-c", IGNORES_TERM],
    ] {
        let mut running = Running::spawn(&at, arguments);
        let key = running.line().await.expect("the command prints its key");
        let begun = Instant::now();
        revoke(&cluster.channel(0), &key).await;
        assert_eq!(running.line().await, None);
        assert_eq!(running.code().await, Some(74));
        // By itself it would end after 30 s.
        assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    }
}

#[tokio::test]
async fn signals_are_passed_on_to_the_command() {
    let (_cluster, at) = member().await;
    let mut running = Running::spawn(&at, &["lock", "jobs", "--", "sh", "-c", PRINTS_TERM]);
    running.line().await.expect("the command prints its key");
    terminate(&running.child);
    running.expect_line("TERM").await;
    assert_eq!(running.code().await, Some(5));
    let next = run(&at, &["lock", "jobs", "--try", "--", "true"]).await;
    assert_eq!(code(&next), Some(0));
}

#[tokio::test]
async fn without_a_command_the_lock_is_held_until_a_signal() {
    let (_cluster, at) = member().await;
    let mut running = Running::spawn(&at, &["lock", "jobs"]);
    let key = running.line().await.expect("the key");
    assert!(key.starts_with("jobs/"), "{key}");
    let fence = running.line().await.expect("the fence");
    assert!(fence.starts_with("jobs="), "{fence}");
    let second = run(&at, &["lock", "jobs", "--try"]).await;
    assert_eq!(code(&second), Some(75));
    terminate(&running.child);
    assert_eq!(running.code().await, Some(0));
    let next = run(&at, &["lock", "jobs", "--try", "--", "true"]).await;
    assert_eq!(code(&next), Some(0));
}

#[tokio::test]
async fn without_a_command_the_exit_code_reports_the_end_of_the_lease() {
    let (cluster, at) = member().await;
    for arguments in [&["lock", "jobs"][..], &["elect", "jobs", "v"]] {
        let mut running = Running::spawn(&at, arguments);
        let key = running.line().await.expect("the key");
        revoke(&cluster.channel(0), &key).await;
        assert_eq!(running.code().await, Some(74));
    }
}

#[tokio::test]
async fn an_unreachable_cluster_has_its_own_exit_code() {
    let unused = (Port::reserve(), Port::reserve());
    let at = format!("127.0.0.1:{},127.0.0.1:{}", unused.0.number(), unused.1.number());
    for arguments in [
        &["lock", "jobs", "--try", "--", "true"][..],
        &["lock", "jobs", "--wait", "500ms", "--", "true"],
        &["elect", "jobs", "v", "--try", "--", "true"],
    ] {
        let output = run(&at, arguments).await;
        assert_eq!(code(&output), Some(76));
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(text.starts_with("holdfast: the cluster is unreachable: "), "{text}");
        assert!(at.split(',').all(|address| text.contains(address)), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
    }
}

/// In a network of its own, nothing serves port 80.
#[tokio::test]
#[ignore = "needs namespaces"]
async fn a_failure_names_the_port_that_an_endpoint_leaves_out() {
    for arguments in [&["lock", "a", "--try"][..], &["get", "a"], &["health"], &["status"]] {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net"]).arg(program()).args(arguments);
        command.args(["--endpoints=127.0.0.1", "--command-timeout=1s"]);
        let output = command.output().await.expect("the program runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("it is text");
        assert_eq!(text.matches("has no port, so 80 was tried").count(), 1, "{text}");
    }
}

/// Waits until `name` has a new waiter, and returns the last key in the queue.
async fn queued(channel: &Channel, name: &str, before: &[Bytes]) -> Bytes {
    let request = RangeRequest {
        key: format!("{name}/").into(),
        range_end: format!("{name}0").into(),
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    let looked = tokio::time::timeout(LIMIT, async {
        loop {
            let found = KvClient::new(channel.clone()).range(request.clone()).await;
            let found = found.expect("the member responds").into_inner().kvs;
            match found.first() {
                Some(last) if !before.contains(&last.key) => return last.key.clone(),
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    });
    looked.await.expect("it queues")
}

#[tokio::test]
async fn a_waiter_whose_lease_ends_queues_again() {
    let (cluster, at) = member().await;
    let channel = cluster.channel(0);
    for arguments in
        [&["lock", "jobs", "--", "echo", "mine"][..], &["elect", "jobs", "v", "--", "echo", "mine"]]
    {
        let mut holding = Running::spawn(&at, &["lock", "jobs", "--", "sh", "-c", WAITS]);
        let mut keys = vec![Bytes::from(holding.line().await.expect("the command prints its key"))];
        let mut waiting = Running::spawn(&at, arguments);
        keys.push(queued(&channel, "jobs", &keys).await);
        revoke(&channel, std::str::from_utf8(&keys[1]).expect("it is text")).await;
        queued(&channel, "jobs", &keys).await;
        holding.unblock().await;
        holding.expect_line("done").await;
        waiting.expect_line("mine").await;
        assert_eq!((holding.code().await, waiting.code().await), (Some(0), Some(0)));
    }
}

#[tokio::test]
async fn a_waiter_that_is_removed_by_force_ends_with_the_reason() {
    let (cluster, at) = member().await;
    let channel = cluster.channel(0);
    let mut holding = Running::spawn(&at, &["lock", "jobs", "--", "sh", "-c", WAITS]);
    let keys = [Bytes::from(holding.line().await.expect("the command prints its key"))];
    for call in [
        &["lock", "jobs", "--quiet", "--busy-exit-code=0", "--wait=1h"][..],
        &["lock", "jobs", "--once=1", "--retry-pause=1s"],
        &["elect", "jobs", "v"],
    ] {
        let arguments = [call, &["--", "echo", "mine"]].concat();
        let remove = async {
            queued(&channel, "jobs", &keys).await;
            let token = lock(&channel, "jobs").await.waiters[0].token.to_string();
            let release = ["locks", "release", "jobs", "--token", &token, "--reason=superseded"];
            assert_eq!(code(&run(&at, &release).await), Some(0));
        };
        let (waiter, ()) = tokio::join!(run(&at, &arguments), remove);
        assert_eq!(code(&waiter), Some(75), "{call:?}");
        let said = String::from_utf8_lossy(&waiter.stderr);
        assert!(said.contains("superseded") && waiter.stdout.is_empty(), "{waiter:?}");
    }
}

#[tokio::test]
async fn a_waiter_keeps_its_place_when_its_member_dies() {
    let mut cluster = Cluster::start(3).await;
    let at = [0, 1].map(|member| format!("127.0.0.1:{}", cluster.client_port(member)));
    let channel = cluster.channel(1);
    let mut holding = Running::spawn(&at[1], &["lock", "jobs", "--", "sh", "-c", WAITS]);
    let mut keys = vec![Bytes::from(holding.line().await.expect("the command prints its key"))];
    let mut first = Running::spawn(&at.join(","), &["lock", "jobs", "--", "sh", "-c", WAITS]);
    keys.push(queued(&channel, "jobs", &keys).await);
    let mut second = Running::spawn(&at[1], &["lock", "jobs", "--", "echo", "second"]);
    keys.push(queued(&channel, "jobs", &keys).await);
    cluster.kill(0);
    holding.unblock().await;
    holding.expect_line("done").await;
    assert_eq!(
        first.line().await.map(Bytes::from).as_ref(),
        Some(&keys[1]),
        "its place is the same"
    );
    let shown = lock(&channel, "jobs").await;
    assert_eq!((shown.waiting, &shown.waiters[0].key), (1, &keys[2]), "no key is left behind");
    first.unblock().await;
    first.expect_line("done").await;
    second.expect_line("second").await;
    assert_eq!((first.code().await, second.code().await), (Some(0), Some(0)));
    assert!(lock(&channel, "jobs").await.holder.is_none());
}

#[tokio::test]
async fn a_waiter_with_a_limit_reports_an_unreachable_cluster() {
    let (cluster, at) = member().await;
    let ends = async |name: &str, arguments: &[&str]| {
        let mut holding = Running::spawn(&at, &["lock", name, "--", "sh", "-c", WAITS]);
        let key = Bytes::from(holding.line().await.expect("the command prints its key"));
        let proxy = Proxy::start(&at).await;
        let waiting = Running::spawn(&proxy.address(), arguments);
        queued(&cluster.channel(0), name, &[key]).await;
        proxy.silence();
        assert_eq!(waiting.code().await, Some(76));
    };
    tokio::join!(
        ends("a", &["lock", "a", "--ttl", "2s", "--command-timeout", "5s", "--", "true"]),
        ends("b", &["elect", "b", "v", "--ttl", "2s", "--command-timeout", "5s", "--", "true"]),
        ends("c", &["lock", "c", "--ttl", "2s", "--wait", "10s", "--", "true"]),
    );
}

#[tokio::test]
async fn a_lock_is_given_up_through_another_member_when_one_is_silent() {
    let (_cluster, at) = member().await;
    let proxy = Proxy::start(&at).await;
    let endpoints = format!("{},{at}", proxy.address());
    // The TTL is so long that only the release can end the lock, or detect the silent member.
    let arguments = ["lock", "jobs", "--ttl", "1h", "--", "sh", "-c", WAITS];
    let mut running = Running::spawn(&endpoints, &arguments);
    running.line().await.expect("the command prints its key");
    proxy.silence();
    running.unblock().await;
    assert_eq!(running.code().await, Some(0));
    let next = run(&at, &["lock", "jobs", "--try", "--", "true"]).await;
    assert_eq!(code(&next), Some(0));
}

#[tokio::test]
async fn a_lock_outlives_the_endpoint_it_was_taken_through() {
    let (_cluster, at) = member().await;
    let outlives = async |arguments: &[&str]| {
        let proxy = Proxy::start(&at).await;
        let endpoints = format!("{},{at}", proxy.address());
        let mut running = Running::spawn(&endpoints, arguments);
        running.line().await.expect("the command prints its key");
        proxy.silence();
        // Longer than the lease would last without a renewal.
        tokio::time::sleep(Duration::from_secs(8)).await;
        running.unblock().await;
        running.expect_line("done").await;
        assert_eq!(running.code().await, Some(0));
    };
    tokio::join!(
        outlives(&["lock", "a", "--ttl", "6s", "--", "sh", "-c", WAITS]),
        outlives(&["elect", "b", "v", "--ttl", "6s", "--", "sh", "-c", WAITS]),
    );
}

#[tokio::test]
async fn a_partitioned_holder_ends_its_command_before_its_lease_expires() {
    let (_cluster, at) = member().await;
    let ends = async |name: &str, arguments: &[&str]| {
        let proxy = Proxy::start(&at).await;
        let mut running = Running::spawn(&proxy.address(), arguments);
        running.line().await.expect("the command prints its key");
        proxy.silence();
        // The next in the queue begins when the lease has ended, and not before the other's end.
        let mut next = Running::spawn(&at, &["lock", name, "--", "echo", "mine"]);
        tokio::select! {
            line = running.line() => assert_eq!(line.as_deref(), Some("TERM")),
            line = next.line() => panic!("two hold the lock: {line:?}"),
        }
        next.expect_line("mine").await;
        assert_eq!(running.code().await, Some(74));
        assert_eq!(next.code().await, Some(0));
    };
    tokio::join!(
        ends("a", &["lock", "a", "--ttl", "6s", "--", "sh", "-c", PRINTS_TERM]),
        ends("b", &["elect", "b", "v", "--ttl", "6s", "--", "sh", "-c", PRINTS_TERM]),
    );
}

#[tokio::test]
async fn a_holder_paused_for_too_long_reports_the_loss_when_it_resumes() {
    let (_cluster, at) = member().await;
    let ends = async |name: &str, arguments: &[&str]| {
        let mut running = Running::spawn(&at, arguments);
        running.line().await.expect("the command prints its key");
        signal(&running.child, Signal::STOP);
        let mut next = Running::spawn(&at, &["lock", name, "--", "echo", "mine"]);
        next.expect_line("mine").await;
        signal(&running.child, Signal::CONT);
        running.expect_line("TERM").await;
        assert_eq!(running.code().await, Some(74));
        assert_eq!(next.code().await, Some(0));
    };
    tokio::join!(
        ends("a", &["lock", "a", "--ttl", "3s", "--", "sh", "-c", PRINTS_TERM]),
        ends("b", &["elect", "b", "v", "--ttl", "3s", "--", "sh", "-c", PRINTS_TERM]),
    );
}

#[tokio::test]
async fn locks_are_listed_shown_watched_and_taken_by_force() {
    let (cluster, at) = member().await;
    let channel = cluster.channel(0);
    let begin = ["lock", "jobs/a", "--owner", "me", "--", "sh", "-c", PRINTS_TERM];
    let mut running = Running::spawn(&at, &begin);
    running.line().await.expect("the command prints its key");
    let token = holder(&channel, "jobs/a").await.token.to_string();

    for arguments in [&["locks", "ls", "jobs/"][..], &["locks", "show", "jobs/a"]] {
        let output = run(&at, arguments).await;
        assert_eq!(code(&output), Some(0));
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.starts_with("NAME "), "{text}");
        let row: Vec<&str> = text.lines().nth(1).expect("a lock").split_whitespace().collect();
        assert_eq!((row[0], row[1]), ("jobs/a", "me"), "{text}");
        assert!(row.contains(&token.as_str()), "{text}");
        let output = run(&at, &[arguments, &["--json"]].concat()).await;
        let shown: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one object");
        assert_eq!(shown["holder"]["owner"], "me");
        assert_eq!(shown["holder"]["token"].to_string(), token);
    }

    let mut watching = Running::spawn(&at, &["locks", "watch", "jobs/a", "--json"]);
    let first = watching.line().await.expect("the present state");
    assert!(first.contains("\"me\""), "{first}");
    let release = ["locks", "release", "jobs/a", "--token", &token, "--reason", "test"];
    let released = run(&at, &release).await;
    assert_eq!(code(&released), Some(0));
    assert_eq!(String::from_utf8_lossy(&released.stdout), "taken from me\n");
    running.expect_line("TERM").await;
    assert_eq!(running.code().await, Some(74));
    let then = watching.line().await.expect("what has changed");
    assert!(then.contains("\"holder\":null"), "{then}");
    let again = run(&at, &release).await;
    assert_eq!(code(&again), Some(1));
    let expected = format!("holdfast: stale token {token}: nobody holds jobs/a\n");
    assert_eq!(String::from_utf8_lossy(&again.stderr), expected);
    let shown = lock(&channel, "jobs/a").await;
    assert_eq!(shown.forced[0].reason, "test");
}

#[tokio::test]
async fn commands_log_in_and_do_not_leak_the_password() {
    let (cluster, at) = member_with(&["--bcrypt-cost=4"]).await;
    accounts::enable_auth(&cluster.channel(0)).await;
    let stderr = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
    for subcommand in [&["lock", "jobs"][..], &["elect", "jobs", "v"]] {
        let command = ["--", "sh", "-c", "env; echo done"];
        let anonymous = run(&at, &[subcommand, &command].concat()).await;
        assert_eq!(code(&anonymous), Some(1));
        assert!(stderr(&anonymous).contains("user name is empty"), "{}", stderr(&anonymous));
        assert!(stderr(&anonymous).contains("--user"), "{}", stderr(&anonymous));
        let wrong =
            run(&at, &[subcommand, &["--user=alice:wrong-secret"], &command].concat()).await;
        assert_eq!(code(&wrong), Some(1));
        assert!(stderr(&wrong).contains("authentication failed"), "{}", stderr(&wrong));
        assert!(!stderr(&wrong).contains("secret"), "{}", stderr(&wrong));

        let mut command = holdfast(&at, &[subcommand, &command].concat());
        command.env("ETCDCTL_USER", "alice").env("ETCDCTL_PASSWORD", "alice-secret");
        let output =
            tokio::time::timeout(LIMIT, command.output()).await.expect("the process exits");
        let output = output.expect("the program runs");
        assert_eq!(code(&output), Some(0));
        let seen = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(seen.ends_with("done\n") && !seen.contains("alice"), "{seen}");

        let job = ["--keep-login", "--", "sh", "-c", "echo $ETCDCTL_USER $ETCDCTL_PASSWORD"];
        let mut command = holdfast(&at, &[subcommand, &job].concat());
        command.env("ETCDCTL_USER", "alice").env("ETCDCTL_PASSWORD", "alice-secret");
        Running::start(&mut command).expect_line("alice alice-secret").await;
    }
    let user = "--user=alice:alice-secret";
    let bench = ["bench", "put", "--prefix=jobs", "--total=10", "--warmup=0", "--clients=1", user];
    for arguments in [&["locks", "ls", "jobs", user][..], &["health"], &bench] {
        assert_eq!(code(&run(&at, arguments).await), Some(0), "{arguments:?}");
    }
}

#[tokio::test]
async fn an_expired_token_is_renewed() {
    let (cluster, at) = member_with(&["--bcrypt-cost=4", "--auth-token-ttl=1"]).await;
    accounts::enable_auth(&cluster.channel(0)).await;
    let user = "--user=alice:alice-secret";
    let outlives = async |subcommand: &[&str]| {
        let proxy = Proxy::start(&at).await;
        let endpoints = format!("{},{at}", proxy.address());
        let command = ["--ttl=6s", user, "--", "sh", "-c", WAITS];
        let mut running = Running::spawn(&endpoints, &[subcommand, &command].concat());
        running.line().await.expect("the command prints its key");
        // Nothing uses the token meanwhile.
        tokio::time::sleep(Duration::from_secs(2)).await;
        proxy.silence();
        // Longer than the lease would last without a renewal.
        tokio::time::sleep(Duration::from_secs(8)).await;
        running.unblock().await;
        running.expect_line("done").await;
        assert_eq!(running.code().await, Some(0));
        let next = run(&at, &["lock", subcommand[1], "--try", user, "--", "true"]).await;
        assert_eq!(code(&next), Some(0), "the lock was released, which requires a login");
    };
    tokio::join!(outlives(&["lock", "jobs/a"]), outlives(&["elect", "jobs/b", "v"]));
}

fn terminate(child: &Child) {
    signal(child, Signal::TERM);
}

fn signal(child: &Child, signal: Signal) {
    let id = child.id().expect("the process runs").cast_signed();
    let pid = Pid::from_raw(id).expect("a process has a number");
    kill_process(pid, signal).expect("it is ours");
}
