//! The program, used as a test in another language uses it.

// Real processes, in real time.
#![allow(clippy::disallowed_methods)]

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use holdfast_harness::program::{command, program};
use holdfast_harness::wait::{AFTER_ELECTION, SOON, eventually_blocking};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

struct Harness {
    child: Child,
    replies: BufReader<ChildStdout>,
    temporary: TempDir,
}

impl Harness {
    fn start() -> Harness {
        // A folder of its own shows what it leaves. The reservations of ports are shared.
        let temporary = TempDir::new().unwrap();
        let name = format!("holdfast-test-ports-{}", rustix::process::geteuid().as_raw());
        let ports = std::env::temp_dir().join(&name);
        std::fs::create_dir_all(&ports).unwrap();
        std::os::unix::fs::symlink(ports, temporary.path().join(&name)).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.env("TMPDIR", temporary.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        Harness { replies: BufReader::new(child.stdout.take().unwrap()), child, temporary }
    }

    fn reply(&mut self, request: &str) -> Value {
        writeln!(self.child.stdin.as_ref().unwrap(), "{request}").unwrap();
        let mut line = String::new();
        self.replies.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    fn ask(&mut self, request: Value) -> Value {
        let reply = self.reply(&request.to_string());
        assert!(reply.get("error").is_none(), "{request}: {reply}");
        reply
    }

    fn leader(&mut self) -> usize {
        self.ask(json!({"do": "leader"}))["leader"].as_u64().unwrap() as usize
    }

    fn has_files(&self) -> bool {
        std::fs::read_dir(self.temporary.path()).unwrap().count() > 1
    }
}

/// Not for a process that has ended and only waits to be reaped.
fn runs(pid: &Value) -> bool {
    Path::new(&format!("/proc/{}/exe", pid.as_u64().unwrap())).exists()
}

fn locks(state: &Value, member: usize, flags: &[(&str, &str)]) -> bool {
    let mut command = command(program());
    command.args(["lock", "jobs", "--try", "--endpoints"]);
    command.arg(state["endpoints"][member].as_str().unwrap());
    for (flag, field) in flags {
        command.args([flag, state[field].as_str().unwrap()]);
    }
    command.args(["--", "true"]).status().unwrap().success()
}

/// One attempt may exceed its deadline on a busy machine.
fn takes_a_lock(state: &Value, member: usize, flags: &[(&str, &str)]) {
    eventually_blocking(AFTER_ELECTION, "a lock", || locks(state, member, flags).then_some(()));
}

#[test]
fn members_are_paused_killed_and_restarted_and_end_with_the_input() {
    let mut harness = Harness::start();
    let started = harness.ask(json!({"do": "start", "members": 3}));
    let first = harness.leader();
    harness.ask(json!({"do": "pause", "member": first}));
    let second = harness.leader();
    assert_ne!(second, first);
    harness.ask(json!({"do": "resume", "member": first}));
    let killed = harness.ask(json!({"do": "kill", "member": second}));
    assert!(killed["pids"][second].is_null() && !runs(&started["pids"][second]));
    assert_ne!(harness.leader(), second, "the resumed member completes the majority");
    let state = harness.ask(json!({"do": "restart", "member": second}));
    takes_a_lock(&state, second, &[]);
    assert_eq!(harness.ask(json!({"do": "stop", "member": first}))["code"], 0);
    let state = harness.ask(json!({"do": "spawn", "member": first}));
    harness.ask(json!({"do": "pause", "member": second}));

    assert!(harness.has_files());
    // `wait` closes the input.
    assert!(harness.child.wait().unwrap().success());
    assert!(!state["pids"].as_array().unwrap().iter().any(runs) && !harness.has_files());
}

#[test]
fn clusters_demand_certificates_or_passwords_if_asked_to() {
    let mut harness = Harness::start();
    let ca = ("--cacert", "ca");
    let state = harness.ask(json!({"do": "start", "members": 1, "client_certificates": true}));
    takes_a_lock(&state, 0, &[ca, ("--cert", "cert"), ("--key", "key")]);
    assert!(!locks(&state, 0, &[ca]));
    let state = harness.ask(json!({
        "do": "start", "cluster": "b", "members": 1, "tls": true, "auth": true, "flags": ["--bcrypt-cost=4"],
    }));
    takes_a_lock(&state, 0, &[ca, ("--user", "user"), ("--password", "password")]);
    assert!(!locks(&state, 0, &[ca]));
    harness.ask(json!({"do": "restart", "cluster": "b", "member": 0}));
    assert_eq!(harness.ask(json!({"do": "leader", "cluster": "b"}))["leader"], 0);
    harness.ask(json!({"do": "end", "cluster": "b"}));
    harness.ask(json!({"do": "end"}));
    assert!(!runs(&state["pids"][0]) && !harness.has_files());
}

#[test]
fn a_failed_request_is_reported_and_the_next_is_served() {
    let mut harness = Harness::start();
    for (request, error) in [
        ("start", "expected value"),
        (r#"{"do": "leader"}"#, "has not been started"),
        (r#"{"do": "start", "members": 0}"#, "nonzero"),
        (r#"{"do": "start", "members": 1, "tsl": true}"#, "unknown field `tsl`"),
        (r#"{"do": "start", "members": 1, "flags": ["--no-such-flag"]}"#, "m1 ended at start"),
        (r#"{"do": "start", "members": 1}"#, ""),
        (r#"{"do": "start", "members": 1}"#, "started already"),
        (r#"{"do": "kill", "member": 1}"#, "there is no member 1"),
        (r#"{"do": "spawn", "member": 0}"#, "m1 runs already"),
        (r#"{"do": "kill", "member": 0}"#, ""),
        (r#"{"do": "pause", "member": 0}"#, "m1 does not run"),
    ] {
        let reply = harness.reply(request);
        let found = reply["error"].as_str().unwrap_or_default();
        assert!(
            found.contains(error) && found.is_empty() == error.is_empty(),
            "{request}: {reply}"
        );
    }
    assert!(harness.child.wait().unwrap().success());
}

#[test]
fn members_do_not_survive_a_signal_to_the_harness() {
    for signal in [Signal::TERM, Signal::KILL] {
        let mut harness = Harness::start();
        let state = harness.ask(json!({"do": "start", "members": 1}));
        assert!(runs(&state["pids"][0]));
        kill_process(Pid::from_child(&harness.child), signal).unwrap();
        eventually_blocking(SOON, "the harness ends", || harness.child.try_wait().unwrap());
        eventually_blocking(SOON, "the member ends", || (!runs(&state["pids"][0])).then_some(()));
        assert_eq!(harness.has_files(), signal == Signal::KILL);
    }
}
