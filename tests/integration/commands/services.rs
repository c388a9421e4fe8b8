//! A service behaves under `reap` and `lock` as it does without them: its signals, sockets and watchdog.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use holdfast_harness::Cluster;
use holdfast_harness::wait::eventually;
use libc::{SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGUSR1};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixDatagram;
use tokio::process::Command;
use tokio::time::timeout;

use crate::{LIMIT, Running, WAITS, code, member, program};

/// Prints its id, and then the number of each signal. Pending signals arrive by their numbers, so [`LAST`] comes last.
const PRINTS_SIGNALS: &str = r#"for n in "$@"; do trap "echo $n" $n; done; echo $$
    until read -r -t 0.05; [ $? = 1 ]; do :; done"#;
const REAL_TIME: i32 = 40;
const LAST: i32 = 60;
const SIGNALS: [i32; 8] = [SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGTERM, SIGTSTP, REAL_TIME, LAST];

/// A shell that runs `script`, in which `$REAP` and `$LOCK` are the wrappers, and `$0` is `argument`.
fn shell(cluster: &Cluster, script: &str, argument: &str) -> Command {
    let (holdfast, mut shell) = (program().display(), Command::new("sh"));
    shell.args(["-c", script, argument]).stdin(Stdio::null()).kill_on_drop(true);
    shell.env("REAP", format!("{holdfast} reap {} --delay=0 --", cluster.dir().display()));
    shell.env("LOCK", format!("{holdfast} lock a --"));
    shell.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", cluster.client_port(0)));
    shell
}

/// [`PRINTS_SIGNALS`] under `reap`, which leads a process group.
struct Service {
    running: Running,
    reap: i32,
    program: i32,
}

impl Service {
    async fn start(cluster: &Cluster, wrappers: &str) -> Service {
        let script = format!(r#"exec env --default-signal {wrappers} bash -c "$0" - "$@""#);
        let mut shell = shell(cluster, &script, PRINTS_SIGNALS);
        let mut running =
            Running::start(shell.args(SIGNALS.map(|it| it.to_string())).process_group(0));
        let program = running.line().await.unwrap().parse().unwrap();
        Service { reap: running.child.id().unwrap().cast_signed(), running, program }
    }

    async fn expect(&mut self, signal: i32) {
        self.running.expect_line(&signal.to_string()).await;
    }

    async fn expect_no_more(&mut self) {
        send(self.reap, LAST);
        self.expect(LAST).await;
    }
}

fn send(target: i32, signal: i32) {
    // SAFETY: the call takes only numbers.
    assert_eq!(unsafe { libc::kill(target, signal) }, 0);
}

async fn await_state(process: i32, expected: &str) {
    eventually(LIMIT, expected, async || {
        let status = fs::read_to_string(format!("/proc/{process}/status"));
        status
            .as_deref()
            .unwrap_or("State:\tZ")
            .contains(&format!("State:\t{expected}"))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_signal_arrives_once_whether_it_is_for_reap_or_for_its_group() {
    let (cluster, _) = member().await;
    // The program may leave the group, and reap may inherit children.
    for wrappers in ["$REAP", "$REAP setsid", r#"sh -c 'cat <&3 & exec "$@"' 3<&0 - $REAP"#] {
        let mut service = Service::start(&cluster, wrappers).await;
        for signal in SIGNALS {
            for target in [-service.reap, service.reap] {
                send(target, signal);
                service.expect(signal).await;
                service.expect_no_more().await;
            }
        }
    }
}

/// Two pending signals merge, which hides a second one unless the first has been handled.
#[tokio::test]
async fn a_slow_reap_does_not_repeat_a_signal_for_its_group() {
    let (cluster, _) = member().await;
    let mut service = Service::start(&cluster, "$REAP").await;
    for signal in [SIGINT, SIGTERM] {
        send(service.reap, SIGSTOP);
        await_state(service.reap, "T").await;
        // As `timeout` does.
        send(service.reap, signal);
        send(-service.reap, signal);
        service.expect(signal).await;
        send(service.reap, SIGCONT);
        service.expect_no_more().await;
    }
}

#[tokio::test]
async fn the_two_signals_of_timeout_arrive_as_one() {
    let (cluster, _) = member().await;
    // A parent like `timeout`, which is slow between its signals. USR2 starts them.
    let parent = r#"bash -c 'exec 3<&0; "$@" <&3 & trap "" TERM; trap go=1 USR2; echo $$
        until [ $go ]; do sleep 0.01; done
        kill $!; sleep 0.02; kill 0; kill -60 $!; wait' -"#;
    for wrapper in ["$REAP", "$LOCK"] {
        let mut has_merged = false;
        // A long stall of the parent separates them, as it does without a wrapper.
        for _ in 0..5 {
            let mut service = Service::start(&cluster, &format!("{parent} {wrapper}")).await;
            service.running.line().await.expect("the other id");
            send(service.reap, libc::SIGUSR2);
            service.expect(SIGTERM).await;
            has_merged = service.running.line().await == Some(LAST.to_string());
            service.running.unblock().await;
            if has_merged {
                break;
            }
        }
        assert!(has_merged, "{wrapper}");
    }
}

#[tokio::test]
#[ignore = "needs proc_children"]
async fn a_signal_for_all_processes_of_the_binary_arrives() {
    let (cluster, _) = member().await;
    let mut service = Service::start(&cluster, "$REAP").await;
    let children =
        fs::read_to_string(format!("/proc/{0}/task/{0}/children", service.reap)).unwrap();
    let witnesses =
        Vec::from_iter(children.split_whitespace().skip(1).map(|it| it.parse().unwrap()));
    let mut ours = [&[service.reap], &witnesses[..]].concat();
    // As pkill and as pidof list them.
    for _ in 0..20 {
        ours.iter().for_each(|process| send(*process, SIGTERM));
        service.expect(SIGTERM).await;
        service.expect_no_more().await;
        ours.reverse();
    }
    witnesses.iter().for_each(|process| send(*process, SIGKILL));
    service.expect_no_more().await;
}

#[tokio::test]
async fn stop_and_kill_for_the_group_reach_the_program() {
    let (cluster, _) = member().await;
    let mut service = Service::start(&cluster, "$REAP").await;
    for continued in [-service.reap, service.reap] {
        send(-service.reap, SIGSTOP);
        await_state(service.program, "T").await;
        send(continued, SIGCONT);
        service.expect_no_more().await;
    }
    send(-service.reap, SIGKILL);
    await_state(service.program, "Z").await;
    assert_eq!(service.running.child.wait().await.unwrap().signal(), Some(SIGKILL));
}

#[tokio::test]
async fn the_program_gets_the_sockets_and_the_watchdog_that_were_meant_for_its_wrapper() {
    let (cluster, _) = member().await;
    let job = r#"echo $LISTEN_PID $WATCHDOG_PID $SYSTEMD_EXEC_PID $LISTEN_PIDFDID $(cat <&3) | sed "s/\b$$\b/own/g""#;
    for wrappers in ["$REAP", "$LOCK", "$REAP $LOCK"] {
        for (meant, expected) in [("$$", "own own own open\n"), ("0", "0 0 0 x open\n")] {
            let script = format!(
                "export LISTEN_PID={meant} WATCHDOG_PID={meant} SYSTEMD_EXEC_PID={meant} LISTEN_PIDFDID=x
                exec {wrappers} sh -c \"$0\" 3<< END\nopen\nEND"
            );
            let output = shell(&cluster, &script, job).output().await.unwrap();
            assert_eq!(code(&output), Some(0));
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{wrappers}");
        }
    }
}

#[tokio::test]
async fn a_standby_feeds_the_watchdog_until_its_job_runs() {
    let (cluster, at) = member().await;
    let mut holder = Running::spawn(&at, &["lock", "a", "--", "sh", "-c", WAITS]);
    holder.line().await.expect("its key");
    let path = cluster.dir().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let script = r#"WATCHDOG_PID=$$ WATCHDOG_USEC=20000 exec $LOCK sh -c "$0""#;
    let job = "sleep 0.1; echo runs; read -r _; sleep 0.3; echo hangs; read -r _";
    let mut standby = Running::start(shell(&cluster, script, job).env("NOTIFY_SOCKET", &path));
    let mut message = [0; 64];
    for _ in 0..5 {
        let length = timeout(LIMIT, systemd.recv(&mut message)).await.unwrap().unwrap();
        assert_eq!(&message[..length], b"WATCHDOG=1");
    }
    holder.unblock().await;
    standby.expect_line("runs").await;
    let systemd = systemd.into_std().unwrap();
    let mut count = || std::iter::from_fn(|| systemd.recv(&mut message).ok()).count();
    count();
    standby.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    standby.expect_line("hangs").await;
    // The notification at the job's start may be late.
    assert!(count() <= 1, "a hung job would never be noticed");
}
