//! What a caller of `--once` leaves behind and advises when it cannot run its job, and what a retry finds.

use std::process::Stdio;

use serde_json::Value;
use tokio::process::Command;

use crate::{PRINTS_TERM, Running, WAITS, code, member, member_with, program, run};

#[tokio::test]
async fn a_refused_caller_notes_its_exit_code_and_prints_a_cure_that_works() {
    let (_cluster, at) = member().await;
    let call = ["lock", "a b", "--once=-it's", "--attempts=1", "--", "sh", "-c", "exit 3"];
    let cure_works = async |expected: i32| {
        let refused = run(&at, &call).await;
        assert_eq!(code(&refused), Some(expected));
        let history = run(&at, &["locks", "history", "a b", "--limit=1", "--json"]).await;
        let latest: Value = serde_json::from_slice(&history.stdout).expect("one place");
        assert_eq!(latest["exit_code"], expected);
        assert_eq!(latest["end"], "released");
        let message = String::from_utf8(refused.stderr).expect("it is text");
        let cure = message.split('`').rev().nth(1).expect("the message ends with a command");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(cure.replacen("holdfast", r#""$0""#, 1)).arg(program());
        let cured = shell.env("ETCDCTL_ENDPOINTS", &at).output().await.expect("the shell runs");
        assert_eq!(code(&cured), Some(0));
        assert_eq!(code(&run(&at, &call).await), Some(3));
    };
    assert_eq!(code(&run(&at, &call).await), Some(3));
    cure_works(77).await;
    assert_eq!(code(&run(&at, &["put", "a b.once/-it's", "unreadable"]).await), Some(0));
    cure_works(1).await;
}

#[tokio::test]
async fn a_record_has_nothing_of_a_failure_but_its_exit_code() {
    let (_cluster, at) = member().await;
    let fails = ["sh", "-c", "echo hunter2; echo hunter2 >&2; exit 3"];
    for (name, job, expected) in [("a", &fails[..], 3), ("b", &["/hunter2", "hunter2"], 127)] {
        let call = [&["lock", name, "--once=1", "--"], job].concat();
        assert_eq!(code(&run(&at, &call).await), Some(expected));
        let record = run(&at, &["get", "--prefix", name]).await.stdout;
        let history = run(&at, &["locks", "history", name, "--json"]).await.stdout;
        let stored = String::from_utf8([record, history].concat()).expect("it is text");
        assert!(stored.contains(&format!(r#""exit code {expected}""#)), "{stored}");
        assert!(!stored.contains("hunter2"), "{stored}");
    }
}

/// Runs `script` in a new folder, where `retry JOB` is a call that fails once and then succeeds. Returns its output.
async fn with_retry(script: &str) -> String {
    in_shell_with_retry("sh", script).await
}

async fn in_shell_with_retry(shell: &str, script: &str) -> String {
    const RETRY: &str = r#"exec 2>&1; holdfast=$0
        retry() { "$holdfast" lock job --once 1 --retry-pause 10ms -- sh -c "$1"'; [ $HOLDFAST_ONCE_ATTEMPT = 2 ]'; }"#;
    let ((_cluster, at), folder) = (member().await, tempfile::tempdir().expect("a folder"));
    let mut shell = Command::new(shell);
    shell.arg("-c").arg(format!("{RETRY}\n{script}")).arg(program()).current_dir(folder.path());
    let output = shell.env("ETCDCTL_ENDPOINTS", &at).stdin(Stdio::null()).output().await;
    let text = String::from_utf8(output.expect("the shell runs").stdout).expect("it is text");
    text.lines().filter(|line| !line.contains("queueing again")).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_retry_gets_the_input_of_the_first_attempt_or_does_not_take_place() {
    let lines = "printf '%s\\n' a b c d > list";
    let rest_of_file = format!("{lines}; {{ read -r _; retry cat; }} < list");
    assert_eq!(with_retry(&rest_of_file).await, "b c d b c d");
    let shared_with_the_shell = format!(
        r#"{lines}; {{ retry 'head -n $HOLDFAST_ONCE_ATTEMPT <&3'; echo shell; cat <&3; }} 3< list"#
    );
    assert_eq!(with_retry(&shared_with_the_shell).await, "a a b shell b c d");
    let copy_of_the_output = "retry 'echo $HOLDFAST_ONCE_ATTEMPT' 1<> log 3>&1; cat log";
    assert_eq!(with_retry(copy_of_the_output).await, "1 2");
    for (script, named) in [
        ("echo a | retry cat; echo $?", "the standard input"),
        ("echo a | retry 'cat <&3' 3<&0 < /dev/null; echo $?", "/dev/fd/3"),
    ] {
        let output = with_retry(script).await;
        assert!(output.contains(named) && output.ends_with(" 1"), "{output}");
    }
}

#[tokio::test]
async fn an_open_stream_prevents_a_retry_only_where_a_user_would_put_input() {
    // A named pipe that is open for both directions never ends.
    let pipe = |number| format!("mkfifo pipe; exec {number}<> pipe");
    let socket = |number| format!("exec {number}<> /dev/tcp/${{ETCDCTL_ENDPOINTS/://}}");
    for (opening, job, retries) in [
        (pipe(106), "true", true),
        (socket(106), "true", true),
        (socket(4), "true", true),
        (pipe(9), "true", false),
        (pipe(106), "true /dev/fd/106", false),
        (pipe(106), "true /dev/fd/1060", true),
        (pipe(106), "true --input=/proc/self/fd/106", false),
        (pipe(106) + "; export ROWS=/dev/fd/106", "true", false),
        // What is missing from a closed pipe proves that it was input.
        ("exec 106< <(echo a); wait $!".to_owned(), "cat /dev/fd/$((100 + 6))", false),
    ] {
        let output =
            in_shell_with_retry("bash", &format!("{opening}; retry '{job}'; echo $?")).await;
        assert_eq!(output == "0", retries, "{opening}, {job}: {output}");
        assert_eq!(output.contains("cannot be rewound"), !retries, "{opening}, {job}: {output}");
    }
}

#[tokio::test]
async fn a_job_that_has_ended_in_an_outage_is_not_reported_as_lost() {
    let (mut cluster, at) = member().await;
    let mut ending =
        Running::spawn(&at, &["lock", "a", "--once=1", "--ttl=10s", "--", "sh", "-c", WAITS]);
    let mut stopped =
        Running::spawn(&at, &["lock", "b", "--ttl=18s", "--", "sh", "-c", PRINTS_TERM]);
    ending.line().await.expect("its key");
    stopped.line().await.expect("its key");
    cluster.kill(0);
    ending.unblock().await;
    ending.expect_line("done").await;
    // With its longer TTL, this shows that the time of the first hold is over too.
    stopped.expect_line("TERM").await;
    cluster.restart(0).await;
    assert_eq!(ending.code().await, Some(0));
    let history = run(&at, &["locks", "history", "a", "--json"]).await;
    let only: Value = serde_json::from_slice(&history.stdout).expect("one place");
    assert_eq!((&only["end"], &only["loss"]), (&"released".into(), &Value::Null));
}

/// Scripts take 75 to mean that another machine has the job.
#[tokio::test]
async fn a_full_store_is_no_busy_lock() {
    let (_cluster, at) = member_with(&["--quota-backend-bytes=500000"]).await;
    let value = "x".repeat(100_000);
    let mut keys = 0..100;
    while run(&at, &["put", &keys.next().expect("it fills").to_string(), &value])
        .await
        .status
        .success()
    {}
    let refused = run(&at, &["lock", "job", "--once=1", "--wait=1s", "--", "true"]).await;
    assert_eq!(code(&refused), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("NOSPACE"));
}

#[tokio::test]
async fn the_log_filter_of_a_failed_attempt_finishes_before_the_next() {
    let job = "echo begins; [ $HOLDFAST_ONCE_ATTEMPT = 2 ] || { (sleep 0.2; echo logged) & }";
    assert_eq!(with_retry(&format!("retry '{job}'")).await, "begins logged begins");
}

#[tokio::test]
async fn failed_attempts_leave_only_the_lease_of_their_record() {
    let (_cluster, at) = member().await;
    let call = ["lock", "job", "--once=1", "--attempts=5", "--retention=720h", "--", "false"];
    for _ in 0..4 {
        assert_eq!(code(&run(&at, &call).await), Some(1));
    }
    let json = async |arguments: &[&str]| -> Value {
        serde_json::from_slice(&run(&at, arguments).await.stdout).expect("it is JSON")
    };
    let record = &json(&["get", "job.once/1", "-w", "json"]).await["kvs"][0];
    let leases = &json(&["lease", "list", "-w", "json"]).await["leases"];
    assert_eq!(record["version"], 8, "each attempt has written a start and a result");
    let own = format!("{:016x}", record["lease"].as_i64().expect("it has a lease"));
    assert_eq!(*leases, serde_json::json!([own]));
}
