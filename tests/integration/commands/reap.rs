//! `holdfast reap` frees the locks of a program that has ended, and never those of one that can still work.
//!
//! Each holder has a TTL of an hour, so only `reap` can free its lock.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use holdfast_harness::Cluster;
use holdfast_harness::wait::eventually;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use crate::{LIMIT, Running, code, holdfast, lock, member, program, run, signal};

/// Prints its id, and then the key and the fence of its lock.
const HOLDS: &str = r#"echo $$; exec "$HOLDFAST" lock jobs --ttl 1h"#;
/// Each starts a child that ignores TERM, and lives until the test closes its input.
const CHILD: &str = "(trap '' TERM; exec cat > /dev/null) <&0 &";
const CHILD_WITHOUT_DESCRIPTOR: &str = "(trap '' TERM; exec setsid cat > /dev/null 100>&-) <&0 &";
const NEW_PID_NAMESPACE: &[&str] =
    &["unshare", "--map-root-user", "--pid", "--mount-proc", "--fork", "--kill-child"];

const FREED: &str = "freed the locks";
const RUNNING: &str = "a process of that program is still running";
const UNPROVEN: &str = "children of its program may be left";

struct Scene {
    cluster: Cluster,
    at: String,
    dir: PathBuf,
}

impl Scene {
    async fn new() -> Scene {
        let (cluster, at) = member().await;
        Scene { dir: cluster.dir().join("state"), cluster, at }
    }

    /// `reap` with `arguments`, which `launcher` starts.
    fn reap(&self, launcher: &[&str], dir: &Path, arguments: &[&str]) -> Command {
        let words = [launcher, &[program().to_str().unwrap(), "reap"]].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).arg(dir).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        command.env("HOLDFAST", program()).env("ETCDCTL_ENDPOINTS", &self.at);
        command.env("ETCDCTL_COMMAND_TIMEOUT", "20s");
        command
    }

    fn script(&self, launcher: &[&str], script: &str) -> Running {
        Running::start(&mut self.reap(
            launcher,
            &self.dir,
            &["--delay=0", "--", "bash", "-c", script],
        ))
    }

    /// Runs `before` and then a holder under `reap`. Returns `reap` and the holder, once that has the lock.
    async fn hold(&self, launcher: &[&str], before: &str) -> (Running, Pid) {
        let mut running = self.script(launcher, &format!("{before}\n{HOLDS}"));
        let holder = next_pid(&mut running).await;
        assert!(running.line().await.unwrap().starts_with("jobs/"));
        (running, holder)
    }

    async fn is_held(&self) -> bool {
        lock(&self.cluster.channel(0), "jobs").await.holder.is_some()
    }

    async fn await_free(&self) {
        eventually(LIMIT, "the lock is free", async || (!self.is_held().await).then_some(())).await;
    }

    /// Repeats `reap` without a program until it prints `text`, because a killed process takes a moment to end.
    async fn sweep_until(&self, launcher: &[&str], dir: &Path, text: &str) {
        eventually(LIMIT, text, async || {
            let output = self.reap(launcher, dir, &[]).output().await.unwrap();
            assert_eq!(code(&output), Some(0));
            let printed = String::from_utf8_lossy(&output.stderr);
            assert_eq!(self.is_held().await, !printed.contains(FREED));
            assert!(text == FREED || !printed.contains(FREED), "it was freed too early");
            printed.contains(text).then_some(())
        })
        .await;
    }
}

async fn next_pid(running: &mut Running) -> Pid {
    Pid::from_raw(running.line().await.unwrap().parse().unwrap()).unwrap()
}

fn kill(process: Pid) {
    kill_process(process, Signal::KILL).unwrap();
}

/// The only child of `running`, which is `reap` if that is a launcher.
fn child_of(running: &Running) -> Pid {
    let id = running.child.id().unwrap();
    let listed = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
    Pid::from_raw(listed.trim().parse().unwrap()).unwrap()
}

#[tokio::test]
async fn a_crashed_job_continues_as_its_next_attempt_and_is_recorded_as_a_crash() {
    let scene = Scene::new().await;
    let job = r#"echo $$; exec "$HOLDFAST" lock jobs --ttl 1h --once 1 -- sh -c 'echo $HOLDFAST_ONCE_ATTEMPT; read line'"#;
    let arguments = ["--delay=1s", "--", "bash", "-c", job];
    let mut first = Running::start(&mut scene.reap(&[], &scene.dir, &arguments));
    let wrapper = next_pid(&mut first).await;
    first.expect_line("1").await;
    let mut standby = scene.script(&[], job);
    standby.line().await;
    let killed_at = Instant::now();
    kill(wrapper);
    standby.expect_line("2").await;
    assert!(killed_at.elapsed() >= Duration::from_secs(1));
    assert_eq!(first.child.wait().await.unwrap().signal(), Some(libc::SIGKILL));
    let history = run(&scene.at, &["locks", "history", "jobs"]).await;
    assert!(String::from_utf8_lossy(&history.stdout).contains("lost: its process crashed"));
    let metrics = scene.cluster.metrics(0).await.unwrap();
    assert!(
        metrics.lines().any(|line| line.contains(r#"cause="crashed""#) && line.ends_with(" 1"))
    );
    standby.unblock().await;
    assert_eq!(standby.code().await, Some(0));
    // An orderly end leaves nothing behind.
    assert_eq!(fs::read_dir(scene.dir.join("holdfast-reap")).unwrap().count(), 1);
    assert_eq!(fs::read_dir(scene.dir.join("holdfast-reap/ended")).unwrap().count(), 0);
}

#[tokio::test]
async fn the_children_of_a_crashed_holder_end_before_the_next_holder_begins() {
    let scene = Scene::new().await;
    for child in [CHILD_WITHOUT_DESCRIPTOR, CHILD] {
        let mut running = scene.script(&[], &format!("{child} echo $!; {HOLDS}"));
        let (child, holder) = (next_pid(&mut running).await, next_pid(&mut running).await);
        running.line().await;
        let child = format!("/proc/{}", child.as_raw_pid());
        assert!(Path::new(&child).exists());
        let next = Running::spawn(&scene.at, &["lock", "jobs", "--", "test", "!", "-e", &child]);
        kill(holder);
        assert_eq!(next.code().await, Some(0));
    }
}

#[tokio::test]
async fn a_paused_holder_keeps_its_lock_beside_a_twin_and_a_copy_of_its_folder() {
    let scene = Scene::new().await;
    let (running, holder) = scene.hold(&[], "").await;
    kill_process(holder, Signal::STOP).unwrap();
    signal(&running.child, Signal::STOP);
    scene.sweep_until(&[], &scene.dir, RUNNING).await;
    assert_eq!(scene.script(&[], "true").code().await, Some(0));
    let copy = scene.cluster.dir().join("copy");
    assert!(
        Command::new("cp").arg("-a").args([&scene.dir, &copy]).status().await.unwrap().success()
    );
    scene.sweep_until(&[], &copy, "that folder is a copy").await;
    // Neither has damaged the notes.
    signal(&running.child, Signal::CONT);
    kill(holder);
    scene.await_free().await;
}

#[tokio::test]
async fn after_reap_was_killed_a_living_child_keeps_the_lock() {
    for (child, reason) in [(CHILD, RUNNING), (CHILD_WITHOUT_DESCRIPTOR, UNPROVEN)] {
        let scene = Scene::new().await;
        let (running, _) = scene.hold(&[], child).await;
        signal(&running.child, Signal::KILL);
        scene.sweep_until(&[], &scene.dir, reason).await;
        assert_eq!(scene.script(&[], "true").code().await, Some(0));
        assert!(scene.is_held().await);
    }
}

#[tokio::test]
async fn a_process_with_the_variable_but_without_the_descriptor_is_never_freed() {
    let scene = Scene::new().await;
    let mut running = scene.script(&[], "echo $HOLDFAST_REAP; read line");
    let variable = running.line().await.unwrap();
    let mut outsider = holdfast(&scene.at, &["lock", "jobs", "--ttl", "1h"]);
    let mut outsider =
        Running::start(outsider.env("HOLDFAST_REAP", variable).stderr(Stdio::piped()));
    outsider.line().await;
    running.unblock().await;
    assert_eq!(running.code().await, Some(0));
    assert!(scene.is_held().await);
    signal(&outsider.child, Signal::TERM);
    let printed = outsider.child.wait_with_output().await.unwrap().stderr;
    assert!(String::from_utf8_lossy(&printed).contains("must inherit the descriptor"));
}

#[tokio::test]
async fn a_handle_outlives_the_program_that_has_acquired_it() {
    let scene = Scene::new().await;
    let acquires = r#""$HOLDFAST" locks acquire jobs --ttl 1h; kill -9 $$"#;
    assert_eq!(scene.script(&[], acquires).code().await, None);
    assert!(scene.is_held().await);
}

#[tokio::test]
#[ignore = "needs namespaces proc_children"]
async fn a_container_is_freed_when_it_has_ended_and_not_for_its_twin() {
    let scene = Scene::new().await;
    for successor in [&["--", "cat"][..], &["--watch"]] {
        let (container, _) = scene.hold(NEW_PID_NAMESPACE, CHILD_WITHOUT_DESCRIPTOR).await;
        scene.sweep_until(NEW_PID_NAMESPACE, &scene.dir, RUNNING).await;
        assert_eq!(scene.script(NEW_PID_NAMESPACE, "true").code().await, Some(0));
        assert!(scene.is_held().await);
        kill(child_of(&container));
        container.code().await;
        assert!(scene.is_held().await);
        let next = Running::start(&mut scene.reap(NEW_PID_NAMESPACE, &scene.dir, successor));
        scene.await_free().await;
        kill_process(child_of(&next), Signal::TERM).unwrap();
        next.code().await;
    }
}

fn cgroup_mount() -> &'static Path {
    let mounts = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
    mounts.into_iter().find(|it| it.join("cgroup.controllers").exists()).unwrap()
}

#[tokio::test]
#[ignore = "needs cgroup2"]
async fn a_child_that_has_left_the_cgroup_keeps_the_lock() {
    let cgroups = ["service", "scope"]
        .map(|name| cgroup_mount().join(format!("holdfast-reap-{name}-{}", std::process::id())));
    let [enters, leaves] = cgroups.each_ref().map(|cgroup| {
        fs::create_dir_all(cgroup).unwrap();
        format!("echo $$ > {}/cgroup.procs", cgroup.display())
    });
    let scene = Scene::new().await;
    let launcher = ["sh", "-c", &format!(r#"{enters} && exec "$@""#), "-"];
    let (running, _) =
        scene.hold(&launcher, &format!("{leaves}; {CHILD_WITHOUT_DESCRIPTOR}")).await;
    signal(&running.child, Signal::KILL);
    scene.sweep_until(&[], &scene.dir, "has moved to another cgroup").await;
    drop(running);
    scene.sweep_until(&[], &scene.dir, FREED).await;
    for cgroup in cgroups {
        eventually(LIMIT, "the cgroup is empty", async || fs::remove_dir(&cgroup).ok()).await;
    }
}

#[tokio::test]
#[ignore = "needs cgroup2"]
async fn a_service_is_freed_when_its_cgroup_is_empty_or_removed() {
    let mount = cgroup_mount();
    let cgroup = mount.join(format!("holdfast-reap-{}", std::process::id()));
    let enters = format!(r#"echo $$ > {}/cgroup.procs && exec "$@""#, cgroup.display());
    let in_cgroup = &["sh", "-c", &enters, "-"];
    for is_removed in [false, true] {
        let scene = Scene::new().await;
        fs::create_dir_all(&cgroup).unwrap();
        let (running, _) = scene.hold(in_cgroup, CHILD_WITHOUT_DESCRIPTOR).await;
        signal(&running.child, Signal::KILL);
        scene.sweep_until(in_cgroup, &scene.dir, "its cgroup still has processes").await;
        // In another cgroup namespace, the path of that cgroup does not exist.
        let remounts =
            format!(r#"umount {0} && mount -t cgroup2 none {0} && exec "$@""#, mount.display());
        let elsewhere =
            [&in_cgroup[..], &["unshare", "--cgroup", "--mount", "sh", "-c", &remounts, "-"]];
        scene.sweep_until(&elsewhere.concat(), &scene.dir, "its cgroup is not visible").await;
        drop(running);
        if is_removed {
            eventually(LIMIT, "the cgroup is empty", async || fs::remove_dir(&cgroup).ok()).await;
        }
        scene.sweep_until(if is_removed { &[] } else { in_cgroup }, &scene.dir, FREED).await;
    }
}

#[tokio::test]
async fn an_outage_delays_no_start_and_the_locks_are_freed_after_it() {
    let scene = Scene::new().await;
    let arguments = ["--command-timeout=100ms", "--", "bash", "-c", HOLDS];
    let mut running = Running::start(&mut scene.reap(&[], &scene.dir, &arguments));
    let holder = next_pid(&mut running).await;
    running.line().await;
    scene.cluster.pause(0);
    kill(holder);
    running.code().await;
    let mut restarted = scene.script(&[], "echo started; read line");
    restarted.expect_line("started").await;
    scene.cluster.resume(0);
    scene.await_free().await;
}

#[tokio::test]
async fn signals_and_exit_codes_pass_through_even_without_a_usable_folder() {
    let scene = Scene::new().await;
    let script =
        "trap 'echo USR1' USR1; trap 'exit 5' TERM; echo ready; while sleep 0.05; do :; done";
    for dir in [&scene.dir, Path::new("/dev/null/state")] {
        let mut running = Running::start(&mut scene.reap(&[], dir, &["--", "sh", "-c", script]));
        running.expect_line("ready").await;
        signal(&running.child, Signal::USR1);
        running.expect_line("USR1").await;
        signal(&running.child, Signal::TERM);
        assert_eq!(running.code().await, Some(5));
    }
    for (dir, arguments, expected) in [
        (&*scene.dir, &["--", "/no/such/program"][..], 127),
        (&*scene.dir, &["--"], 2),
        (Path::new("/dev/null/state"), &[], 1),
    ] {
        let output = scene.reap(&[], dir, arguments).output().await.unwrap();
        assert_eq!(code(&output), Some(expected));
    }
}

#[tokio::test]
async fn processes_that_a_shell_has_started_before_reap_are_spared() {
    let scene = Scene::new().await;
    let launcher = ["bash", "-c", r#"{ read line; echo spared; } <&0 & exec "$@""#, "-"];
    let (mut running, holder) = scene.hold(&launcher, "").await;
    running.line().await;
    kill(holder);
    scene.await_free().await;
    running.unblock().await;
    running.expect_line("spared").await;
}
