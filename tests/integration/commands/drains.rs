//! `lock --drain`: after TERM, which only the wrapper gets from systemd and Kubernetes, a running job may finish.

use std::process::Stdio;

use holdfast_harness::wait::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{LIMIT, Running, holdfast, lock, member, run};

/// Exits with the code in its argument when it is unblocked, and with 0 at TERM.
const JOB: &str = "trap 'echo TERM; exit 0' TERM; echo begins; read -r line; echo ends; exit $0";

fn spawn(at: &str, drain: &str, code: &str) -> Running {
    let call = ["lock", "job", "--once=1", "--retry-pause=1h", "--drain", drain];
    let mut command = holdfast(at, &[&call[..], &["--", "sh", "-c", JOB, code]].concat());
    Running::start(command.stderr(Stdio::piped()))
}

fn send(running: &Running, signal: Signal) {
    let id = running.child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(id.expect("it runs"), signal).expect("it runs");
}

/// Returns a call whose job runs, and whose wrapper has received TERM.
async fn draining(at: &str, drain: &str, code: &str) -> Running {
    let mut running = spawn(at, drain, code);
    running.expect_line("begins").await;
    send(&running, Signal::TERM);
    let mut notices = BufReader::new(running.child.stderr.take().expect("it is piped")).lines();
    let notice = tokio::time::timeout(LIMIT, notices.next_line()).await.expect("it prints");
    assert!(notice.expect("it is text").is_some_and(|it| it.contains("SIGTERM received")));
    running
}

async fn state(at: &str) -> Value {
    let record = run(at, &["get", "job.once/1", "--print-value-only"]).await;
    serde_json::from_slice::<Value>(&record.stdout).expect("a record")["state"].take()
}

#[tokio::test]
async fn a_job_that_ends_within_the_drain_keeps_its_result_and_a_wait_ends_at_once() {
    for (code, expected) in [(0, "succeeded"), (3, "failed")] {
        let (cluster, at) = member().await;
        let mut running = draining(&at, "1h", &code.to_string()).await;
        send(&running, Signal::TERM);

        let (standby, channel) = (spawn(&at, "1h", "0"), cluster.channel(0));
        let waits = || async { (lock(&channel, "job").await.waiting == 1).then_some(()) };
        eventually(LIMIT, "the standby waits", waits).await;
        send(&standby, Signal::TERM);
        assert_eq!(standby.code().await, Some(128 + libc::SIGTERM));

        running.unblock().await;
        running.expect_line("ends").await;
        assert_eq!(running.code().await, Some(code), "no pause follows a failure");
        assert_eq!(state(&at).await, expected);
    }
}

#[tokio::test]
async fn a_job_that_outlasts_the_drain_is_stopped_and_is_no_success() {
    let (_cluster, at) = member().await;
    let mut running = draining(&at, "100ms", "0").await;
    running.expect_line("TERM").await;
    assert_eq!(running.code().await, Some(128 + libc::SIGTERM));
    assert_eq!(state(&at).await, "failed");

    let mut running = draining(&at, "1h", "0").await;
    let _input = running.child.stdin.take();
    send(&running, Signal::INT);
    assert_eq!(running.code().await, Some(128 + libc::SIGINT));
    assert_eq!(state(&at).await, "failed");
}
