//! The job is a whole process tree, and it ends before the next holder's starts, whatever happens to the wrapper.
//!
//! With `HOLDFAST_TEST_GUARD=portable`, the same tests examine the portable guard, whose job is a process group.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::join_all;
use holdfast_messages::pb::holdfastpb::RequestReleaseRequest;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::process::Command;
use tower::ServiceExt;

use crate::{
    LIMIT, Proxy, Running, WAITS, code, holdfast, is_portable, member, program, queued, revoke,
    run, signal,
};

/// Prints its key and the id of its parent, and runs the script `$1` in each place that a process can go to: the
/// command's group, another group, another session, and a session whose parent has ended.
const TREE: &str = r#"echo $ETCD_LOCK_KEY $PPID
    sh -c "$1" & timeout 1h sh -c "$1" & setsid sh -c "$1" & (setsid sh -c "$1" &); wait"#;
/// As [`TREE`], but all stay in the group: two children, a grandchild and an orphan.
const GROUP: &str = r#"echo $ETCD_LOCK_KEY $PPID
    sh -c "$1" & sh -c "$1" & (sh -c "$1" & wait) & (sh -c "$1" &); wait"#;
const WORKERS: usize = 4;

/// Needs a moment to finish after TERM. Ends by itself if the test does not end it.
const TIDY: &str = r#"trap 'trap "" TERM; sleep 0.5; echo tidied; exit' TERM; echo $$
    for i in $(seq 100); do sleep 0.5; done"#;
/// Only KILL ends it early.
const STUBBORN: &str = "trap '' TERM INT HUP QUIT USR1; echo $$; exec sleep 50";

/// A wrapper whose job is a [`TREE`].
struct Holder {
    wrapper: Running,
    name: String,
    key: String,
    /// The command's parent.
    parent: Pid,
    workers: Vec<String>,
}

fn widest_job() -> &'static str {
    if is_portable() { GROUP } else { TREE }
}

fn tree(at: &str, name: &str, flags: &[&str], worker: &str) -> Command {
    let job = ["--", "sh", "-c", widest_job(), "tree", worker];
    let mut command = holdfast(at, &[&["lock", name], flags, &job].concat());
    command.process_group(0);
    command
}

fn pid(id: &str) -> Pid {
    Pid::from_raw(id.parse().expect("a number")).expect("a process")
}

impl Holder {
    async fn start(name: &str, command: &mut Command) -> Holder {
        let mut wrapper = Running::start(command);
        let first = wrapper.line().await.expect("the key");
        let (key, parent) = first.split_once(' ').expect("and the parent");
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            workers.push(wrapper.line().await.expect("a worker prints its id"));
        }
        Holder { wrapper, name: name.to_owned(), key: key.to_owned(), parent: pid(parent), workers }
    }

    /// Starts the next holder, whose job prints how many of the workers still exist.
    fn successor(&self, at: &str) -> Running {
        // The portable guard cannot collect orphans, so it leaves zombies to process 1.
        let exists = if is_portable() {
            "grep -qs '^State:.[^ZX]' /proc/$id/status"
        } else {
            "[ -e /proc/$id ]"
        };
        let count =
            format!("n=0; for id; do if {exists}; then n=$((n + 1)); fi; done; echo $n left");
        let mut command = holdfast(at, &["lock", &self.name, "--", "sh", "-c", &count, "count"]);
        Running::start(command.args(&self.workers))
    }

    async fn expect_all_tidied(&mut self) {
        for _ in 0..WORKERS {
            self.wrapper.expect_line("tidied").await;
        }
        assert_eq!(self.wrapper.line().await, None);
    }
}

#[tokio::test]
async fn after_a_signal_to_stop_the_lock_is_released_when_all_processes_have_finished() {
    let (cluster, at) = member().await;
    let stops = async |(name, sent): (&str, Signal)| {
        let mut holder =
            Holder::start(name, &mut tree(&at, name, &["--ttl=1m", "--grace=20s"], TIDY)).await;
        let mut next = holder.successor(&at);
        queued(&cluster.channel(0), name, &[holder.key.clone().into()]).await;
        signal(&holder.wrapper.child, sent);
        next.expect_line("0 left").await;
        holder.expect_all_tidied().await;
        assert_eq!(holder.wrapper.code().await, Some(128 + sent.as_raw()));
    };
    // A shell starts background processes with INT ignored, so they depend on TERM.
    join_all([("term", Signal::TERM), ("int", Signal::INT)].map(stops)).await;
}

#[tokio::test]
async fn after_a_lost_lock_all_processes_get_their_grace_period() {
    let (cluster, at) = member().await;
    let mut holder =
        Holder::start("a", &mut tree(&at, "a", &["--ttl=1m", "--grace=20s"], TIDY)).await;
    revoke(&cluster.channel(0), &holder.key).await;
    holder.expect_all_tidied().await;
    assert_eq!(holder.wrapper.code().await, Some(74));
}

#[tokio::test]
async fn a_job_is_gone_before_the_next_one_however_our_processes_end_or_stall() {
    let (_cluster, at) = member().await;
    type Fault = fn(Pid, Pid) -> rustix::io::Result<()>;
    let faults: [(&str, Fault); 8] = [
        ("kill", |wrapper, _| kill_process(wrapper, Signal::KILL)),
        ("kill-group", |wrapper, _| kill_process_group(wrapper, Signal::KILL)),
        ("stop-group", |wrapper, _| kill_process_group(wrapper, Signal::STOP)),
        ("unhandled", |wrapper, _| kill_process(wrapper, Signal::VTALARM)),
        ("term", |wrapper, _| kill_process(wrapper, Signal::TERM)),
        ("usr1", |wrapper, _| kill_process(wrapper, Signal::USR1)),
        ("kill-guard", |_, guard| kill_process(guard, Signal::KILL)),
        ("stop-guard", |wrapper, guard| {
            kill_process(guard, Signal::STOP).and(kill_process(wrapper, Signal::TERM))
        }),
    ];
    let ends = async |(name, fault): (&str, Fault)| {
        let holder =
            Holder::start(name, &mut tree(&at, name, &["--ttl=6s", "--grace=1s"], STUBBORN)).await;
        let mut next = holder.successor(&at);
        let wrapper = pid(&holder.wrapper.child.id().expect("it runs").to_string());
        fault(wrapper, holder.parent).expect("the processes are ours");
        assert_eq!(next.line().await.as_deref(), Some("0 left"), "{name}");
    };
    join_all(faults.map(ends)).await;
}

#[tokio::test]
async fn a_job_is_renewed_and_stopped_although_standard_error_fails_or_blocks() {
    let (cluster, at) = member().await;
    let (_unread, mut full) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&full, true).unwrap();
    while full.write(b".").is_ok() {}
    rustix::io::ioctl_fionbio(&full, false).unwrap();
    let outputs: [(&str, Stdio); 3] = [
        ("full-disk", File::create("/dev/full").unwrap().into()),
        ("closed-pipe", std::io::pipe().unwrap().1.into()),
        ("full-pipe", full.into()),
    ];
    let ends = async |(name, output): (&str, Stdio)| {
        let proxy = Proxy::start(&at).await;
        let mut command = tree(&proxy.address(), name, &["--ttl=6s", "--grace=1s"], STUBBORN);
        let holder = Holder::start(name, command.stderr(output)).await;
        // The wrapper prints this request.
        let request = RequestReleaseRequest { name: name.to_owned().into(), ..Default::default() };
        LocksClient::new(cluster.channel(0)).request_release(request).await.expect("it is held");
        // Longer than the lease would last without a renewal.
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(
            code(&run(&at, &["lock", name, "--try", "--", "true"]).await),
            Some(75),
            "{name}"
        );
        let mut next = holder.successor(&at);
        proxy.silence();
        assert_eq!(next.line().await.as_deref(), Some("0 left"), "{name}");
        assert_eq!(holder.wrapper.code().await, Some(74), "{name}");
    };
    join_all(outputs.map(ends)).await;
}

#[tokio::test]
async fn a_command_that_ends_by_itself_may_leave_a_daemon() {
    let (_cluster, at) = member().await;
    let daemon = "exec 3<&0; setsid sh -c 'read -r line; echo survived' <&3 &";
    let mut running = Running::spawn(&at, &["lock", "a", "--", "sh", "-c", daemon]);
    let mut input = running.child.stdin.take();
    assert!(running.child.wait().await.unwrap().success());
    assert_eq!(code(&run(&at, &["lock", "a", "--try", "--", "true"]).await), Some(0));
    std::mem::swap(&mut running.child.stdin, &mut input);
    running.unblock().await;
    running.expect_line("survived").await;
}

#[tokio::test]
async fn what_a_failed_command_leaves_is_gone_before_the_next_holder_except_a_daemon() {
    let (_cluster, at) = member().await;
    // The last of these has a session of its own, as under `su -c`, but a parent in the job.
    let places = if is_portable() {
        ["", "", "", ""]
    } else {
        ["", "nohup", "timeout 1h", "setsid --fork --wait"]
    };
    let workers = places.map(|place| format!(r#"{place} sh -c "$1" &"#)).join(" ");
    let script = format!(
        "echo $ETCD_LOCK_KEY $PPID; {workers} read -r _; exec 3<&0
        setsid sh -c 'read -r _; echo survived' <&3 & exit 3"
    );
    let job = ["lock", "a", "--grace=2s", "--", "sh", "-c", &script, "job", STUBBORN];
    let mut holder = Holder::start("a", &mut holdfast(&at, &job)).await;
    let mut next = holder.successor(&at);
    let mut input = holder.wrapper.child.stdin.take().expect("it is piped");
    input.write_all(b"fail\n").await.expect("it reads");
    next.expect_line("0 left").await;
    assert_eq!(holder.wrapper.child.wait().await.unwrap().code(), Some(3));
    drop(input);
    holder.wrapper.expect_line("survived").await;
}

#[tokio::test]
async fn a_failed_command_waits_for_its_log_filter_but_not_for_its_daemon() {
    let (_cluster, at) = member().await;
    let script = "exec 3<&0; (sleep 0.2; exec setsid sh -c 'read -r _' <&3) &
        (sleep 0.1; echo logged) & exit 3";
    let mut running = Running::spawn(&at, &["lock", "a", "--grace=1h", "--", "sh", "-c", script]);
    let _input = running.child.stdin.take();
    running.expect_line("logged").await;
    assert_eq!(running.code().await, Some(3));
}

#[tokio::test]
async fn an_orderly_signal_lets_a_server_stop_its_own_worker() {
    let (_cluster, at) = member().await;
    let server = "exec 3<&0; sh -c 'echo works; read -r _; echo finished' <&3 &
        trap 'echo signalled' TERM HUP USR1; echo serves; until wait $!; [ $? -lt 128 ] || ! kill -0 $!; do :; done";
    for sent in [Signal::TERM, Signal::HUP, Signal::USR1] {
        let mut running =
            Running::spawn(&at, &["lock", "a", "--grace=1h", "--", "sh", "-c", server]);
        for _ in ["works", "serves"] {
            running.line().await.expect("it starts");
        }
        signal(&running.child, sent);
        running.expect_line("signalled").await;
        running.unblock().await;
        running.expect_line("finished").await;
        assert_eq!(running.code().await, Some(0));
    }
}

#[tokio::test]
async fn the_child_for_which_a_script_waits_gets_term_before_kill_and_at_once_at_a_loss() {
    let (cluster, at) = member().await;
    let script = r#"trap 'echo trapped; exit 5' TERM; sh -c "$0""#;
    let child = "trap 'echo terminated; exit' TERM; echo $ETCD_LOCK_KEY; sleep 50 & wait";
    for (grace, is_lost, expected) in [("--grace=8s", false, 5), ("--grace=1h", true, 74)] {
        let job = ["lock", "a", "--ttl=1h", grace, "--", "sh", "-c", script, child];
        let mut running = Running::spawn(&at, &job);
        let key = running.line().await.expect("the key");
        signal(&running.child, Signal::TERM);
        if is_lost {
            revoke(&cluster.channel(0), &key).await;
        }
        running.expect_line("terminated").await;
        running.expect_line("trapped").await;
        assert_eq!(running.code().await, Some(expected));
    }
}

/// This also shows that the tests have the guard that they ask for.
#[tokio::test]
async fn only_the_portable_guard_misses_a_process_that_has_left_the_group() {
    let (_cluster, at) = member().await;
    let script = "exec 3<&0; setsid sh -c 'echo left; read -r line; echo survived' <&3 & wait";
    let mut running = Running::spawn(&at, &["lock", "a", "--", "sh", "-c", script]);
    running.expect_line("left").await;
    let input = running.child.stdin.take();
    signal(&running.child, Signal::TERM);
    assert_eq!(running.child.wait().await.unwrap().code(), Some(128 + libc::SIGTERM));
    drop(input);
    assert_eq!(running.line().await.as_deref(), is_portable().then_some("survived"));
}

/// The job's input stays open, so it does not end by itself.
#[tokio::test]
async fn a_job_that_kills_its_guard_at_once_is_killed() {
    let (_cluster, at) = member().await;
    let script = "exec 3<&0; read -r line <&3 & kill -KILL $PPID; wait";
    let mut running = Running::spawn(&at, &["lock", "a", "--", "sh", "-c", script]);
    assert_eq!(running.line().await, None);
    assert_eq!(running.code().await, Some(128 + libc::SIGKILL));
}

#[tokio::test]
async fn a_signal_from_the_job_to_its_parent_is_passed_on() {
    let (_cluster, at) = member().await;
    let script = "trap 'exit 7' USR1; kill -USR1 $PPID; for i in $(seq 600); do sleep 0.05; done";
    assert_eq!(code(&run(&at, &["lock", "a", "--", "sh", "-c", script]).await), Some(7));
}

#[tokio::test]
async fn what_a_failed_attempt_leaves_is_gone_before_the_next() {
    let (_cluster, at) = member().await;
    let dir = TempDir::new().unwrap();
    let script = r#"if [ $HOLDFAST_ONCE_ATTEMPT = 2 ]; then read -r id < "$0"; [ ! -e /proc/$id ]; exit; fi
        trap '' TERM; sleep 50 & echo $! > "$0"; exit 3"#;
    let flags = ["--once=1", "--attempts=2", "--retry-pause=1ms", "--grace=300ms"];
    let mut command =
        holdfast(&at, &[&["lock", "a"][..], &flags, &["--", "sh", "-c", script]].concat());
    assert_eq!(Running::start(command.arg(dir.path().join("id"))).code().await, Some(0));
}

#[tokio::test]
async fn a_failed_attempt_keeps_its_daemon_only_if_no_other_can_follow() {
    if is_portable() {
        return;
    }
    let (_cluster, at) = member().await;
    // Each attempt starts a daemon, which prints the attempt's number once the file $0 is removed.
    let script = r#"echo $(setsid sh -c 'exec >&3
        while [ -e "$0" ]; do sleep 0.05; done; echo $HOLDFAST_ONCE_ATTEMPT' "$0" &); exit 3"#;
    let script = format!("exec 3>&1 > /dev/null; {script}");
    let cases =
        [("--retry-pause=1ms", Some("3")), ("--attempts=1", Some("1")), ("--attempts=2", None)];
    for (flag, survivor) in cases {
        let flags = ["--once=1", "--grace=100ms", flag];
        let words = [&["lock", &flag[2..]][..], &flags, &["--", "sh", "-c", &script]].concat();
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut running = Running::without_input(holdfast(&at, &words).arg(file.path()));
        let ended = tokio::time::timeout(LIMIT, running.child.wait()).await.expect("it ends");
        assert_eq!(ended.unwrap().code(), Some(3), "{flag}");
        drop(file);
        assert_eq!(running.line().await.as_deref(), survivor, "{flag}");
        assert_eq!(running.line().await, None, "{flag}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_process_that_may_not_be_signalled_is_reported_and_awaited() {
    let (_cluster, at) = member().await;
    let job =
        "exec 3<&0; setpriv --reuid 65534 sh -c 'echo works; read -r line; echo done' <&3 & wait";
    let script = r#"exec setpriv --bounding-set -kill --inh-caps -kill \
        "$0" lock a --endpoints "$1" --grace=100ms -- sh -c "$2" 2>&1"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(program()).args([&at, job]).kill_on_drop(true);
    let mut running = Running::start(&mut command);
    running.expect_line("works").await;
    signal(&running.child, Signal::TERM);
    let report = running.line().await.expect("a report");
    assert!(report.contains("may not be signalled"), "{report}");
    assert_eq!(code(&run(&at, &["lock", "a", "--try", "--", "true"]).await), Some(75));
    running.unblock().await;
    running.expect_line("done").await;
    assert_eq!(running.code().await, Some(128 + libc::SIGTERM));
}

#[tokio::test]
async fn a_process_that_the_wrapper_has_inherited_is_not_part_of_the_job() {
    let (_cluster, at) = member().await;
    let script = r#"exec 3<&0; (read -r line; echo survived) <&3 &
        exec "$0" lock a --endpoints "$1" -- sh -c 'kill -KILL $PPID; sleep 50'"#;
    let mut running =
        Running::start(Command::new("sh").args(["-c", script]).arg(program()).arg(&at));
    let input = running.child.stdin.take();
    assert_eq!(running.child.wait().await.unwrap().code(), Some(128 + libc::SIGKILL));
    running.child.stdin = input;
    running.unblock().await;
    running.expect_line("survived").await;
}

#[tokio::test]
async fn each_signal_is_passed_on_once_and_does_not_end_a_job_that_handles_it() {
    let (cluster, at) = member().await;
    let script = r#"for name in HUP QUIT USR1 USR2 WINCH ALRM ABRT; do trap "echo $name" $name; done
        trap 'echo TERM; exit 0' TERM; echo $ETCD_LOCK_KEY
        for i in $(seq 600); do sleep 0.05 & wait; done"#;
    let mut running = Running::spawn(&at, &["lock", "a", "--grace=0", "--", "sh", "-c", script]);
    let key = running.line().await.expect("the key");
    let mut waiting = Running::spawn(&at, &["lock", "a", "--", "echo", "mine"]);
    queued(&cluster.channel(0), "a", &[key.into()]).await;
    signal(&waiting.child, Signal::USR1);
    for (sent, name) in [
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
        (Signal::WINCH, "WINCH"),
        (Signal::ALARM, "ALRM"),
        (Signal::ABORT, "ABRT"),
    ] {
        signal(&running.child, sent);
        running.expect_line(name).await;
    }
    signal(&running.child, Signal::TERM);
    waiting.expect_line("mine").await;
}

#[tokio::test]
async fn ignored_signals_stay_ignored() {
    let (_cluster, at) = member().await;
    let job = format!("grep SigIgn /proc/$$/status; {WAITS}");
    for ignored in ["HUP", "HUP PIPE INT"] {
        let script = format!(
            r#"trap '' {ignored}; grep SigIgn /proc/$$/status; exec "$0" lock a --endpoints "$1" -- sh -c "$2""#
        );
        let mut command = Command::new("sh");
        let mut running =
            Running::start(command.args(["-c", &script]).arg(program()).args([&at, &job]));
        let callers = running.line().await.expect("the caller's ignored signals");
        running.expect_line(&callers).await;
        running.line().await.expect("the key");
        signal(&running.child, Signal::HUP);
        running.unblock().await;
        running.expect_line("done").await;
        assert_eq!(running.code().await, Some(0));
    }
}

/// Without its own `/proc`, the namespace sees the process ids of the outer one.
#[tokio::test]
#[ignore = "needs namespaces"]
async fn as_process_1_it_collects_orphans_and_stops_the_whole_job() {
    let apart = ["--pid", "--fork", "--kill-child", "--map-root-user"];
    let (cluster, at) = member().await;
    let orphan = r#"orphan=$(sleep 0.1 > /dev/null & echo $!); while kill -0 $orphan 2> /dev/null; do sleep 0.05; done"#;
    let job = format!("{orphan}; {}", widest_job());
    let mut command = Command::new("unshare");
    command.args(apart).arg(program()).args([
        "lock",
        "a",
        "--ttl=1m",
        "--grace=20s",
        "--endpoints",
        &at,
    ]);
    let mut holder =
        Holder::start("a", command.args(["--", "sh", "-c", &job, "tree", TIDY]).kill_on_drop(true))
            .await;
    revoke(&cluster.channel(0), &holder.key).await;
    holder.expect_all_tidied().await;
    assert_eq!(holder.wrapper.code().await, Some(74));
}

#[tokio::test]
async fn a_script_without_a_first_line_runs_and_a_foreign_binary_does_not() {
    let (_cluster, at) = member().await;
    let dir = TempDir::new().unwrap();
    for (name, content, expected) in
        [("script", &b"exit $1\n"[..], 7), ("binary", b"\x7fELF\x01\0\nexit 7\n", 126)]
    {
        // A shell writes the file: a descriptor of this process could be open in another test's child.
        let (source, file) = (dir.path().join("source"), dir.path().join(name));
        fs::write(&source, content).unwrap();
        assert!(Command::new("cp").args([&source, &file]).status().await.unwrap().success());
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        for command in [file.to_str().unwrap(), name] {
            let output = holdfast(&at, &["lock", "a", "--", command, "7"])
                .env("PATH", dir.path())
                .output()
                .await;
            assert_eq!(code(&output.unwrap()), Some(expected), "{command}");
        }
    }
}

#[tokio::test]
async fn flags_may_precede_the_command() {
    let (_cluster, at) = member().await;
    for rest in [&["lock", "a", "--", "true"][..], &["locks", "show", "a"], &["health"]] {
        let mut command = Command::new(program());
        let output =
            command.args(["--endpoints", &at, "--dial-timeout=3s"]).args(rest).output().await;
        assert_eq!(code(&output.unwrap()), Some(0), "{rest:?}");
    }
}

#[tokio::test]
async fn a_short_job_keeps_the_lock_for_the_least_time_unless_a_signal_ends_that() {
    let (_cluster, at) = member().await;
    let job = |least| {
        [
            "lock",
            "a",
            "--try",
            "--ttl=3s",
            "--hold-at-least",
            least,
            "--",
            "sh",
            "-c",
            "echo ran; exit 3",
        ]
    };
    let began = Instant::now();
    assert_eq!(code(&run(&at, &job("1s")).await), Some(3));
    assert!(began.elapsed() >= Duration::from_secs(1));

    let mut running = Running::spawn(&at, &job("1h"));
    running.expect_line("ran").await;
    // Longer than the TTL.
    assert_eq!(code(&run(&at, &["lock", "a", "--wait=4s", "--", "true"]).await), Some(75));
    signal(&running.child, Signal::TERM);
    assert_eq!(running.code().await, Some(3));
    let missing =
        run(&at, &["lock", "a", "--try", "--hold-at-least=1h", "--", "/no/such/program"]).await;
    assert_eq!(code(&missing), Some(127), "another machine may still run it");
}

#[tokio::test]
async fn a_proxy_that_removes_fences_is_reported() {
    let (cluster, at) = member().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (proxy, channel) = (listener.local_addr().unwrap().to_string(), cluster.channel(0));
    let forward = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        request.headers_mut().remove("holdfast-fence");
        channel.clone().oneshot(request.map(tonic::body::Body::new))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), forward.clone()));
        }
    });
    for (endpoint, is_reported) in [(&at, false), (&proxy, true)] {
        let output = run(endpoint, &["lock", "a", "--", "sleep", "1"]).await;
        assert_eq!(code(&output), Some(0));
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(text.contains("ignores the metadata holdfast-fence"), is_reported, "{text}");
    }
}

#[tokio::test]
#[ignore = "needs proc_children"]
async fn a_waiter_whose_guard_was_killed_leaves_the_queue() {
    let (cluster, at) = member().await;
    let mut holder = Running::spawn(&at, &["lock", "a", "--", "sh", "-c", WAITS]);
    let key = holder.line().await.expect("the key");
    let waiter = Running::spawn(&at, &["lock", "a", "--", "true"]);
    queued(&cluster.channel(0), "a", &[key.into()]).await;
    let id = waiter.child.id().expect("it runs");
    let guard = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).expect("its children");
    kill_process(pid(guard.trim()), Signal::KILL).expect("it is ours");
    assert_eq!(waiter.code().await, Some(1));
}
