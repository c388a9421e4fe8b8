//! `holdfast demo`, and `holdfast locks history` against its cluster.

use std::fs;
use std::path::Path;

use holdfast_harness::wait::eventually;
use serde_json::Value;

use super::*;

/// The members, the workers, and `reap` with its two witnesses for three of those.
const PROCESSES: usize = 3 + 11 + 3 * 3;

/// Starts a demo whose folder is in `parent`. Returns it with the URL of the member that serves its page.
async fn start(parent: &Path) -> (Running, String) {
    let mut command = Command::new(program());
    // The user's variables must not configure the members.
    command.arg("demo").env("TMPDIR", parent).env("ETCD_DATA_DIR", "/dev/null/x");
    let mut demo = Running::start(command.kill_on_drop(true));
    let url = line_with(&mut demo, "/ui/").await.replace("Open ", "").replace("/ui/", "");
    (demo, url)
}

async fn line_with(demo: &mut Running, part: &str) -> String {
    loop {
        let line = demo.line().await.unwrap_or_else(|| panic!("it ends before {part:?}"));
        if line.contains(part) {
            return line;
        }
    }
}

/// Repeats a command until the demo answers with `expected`.
async fn order(demo: &mut Running, command: &str, expected: &str) -> String {
    loop {
        let stdin = demo.child.stdin.as_mut().expect("it is piped");
        stdin.write_all(format!("{command}\n").as_bytes()).await.expect("it reads");
        loop {
            let line = demo.line().await.expect("the demo runs");
            if line.contains(expected) {
                return line;
            }
            if line.starts_with("No worker holds") || line.starts_with("That did not work") {
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The number of files in `parent` and of processes that work below it.
fn remains(parent: &Path) -> usize {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let folders = processes.flat_map(|process| fs::read_link(process.path().join("cwd")));
    folders.filter(|it| it.starts_with(parent)).count() + fs::read_dir(parent).unwrap().count()
}

#[tokio::test]
async fn a_demo_survives_its_leader_shows_a_paused_holder_expire_and_leaves_nothing() {
    let parent = tempfile::tempdir().unwrap();
    let (mut demo, url) = start(parent.path()).await;
    let is_complete = async || (remains(parent.path()) == PROCESSES + 1).then_some(());
    eventually(LIMIT, "all run", is_complete).await;
    let story = async {
        // A holder may release just before it crashes.
        loop {
            order(&mut demo, "c", "Crashed").await;
            let has_ended = async || (remains(parent.path()) == PROCESSES + 1 - 4).then_some(());
            eventually(LIMIT, "the worker and its reap have ended", has_ended).await;
            let history = run(&url, &["locks", "history", "billing"]).await.stdout;
            order(&mut demo, "r", "Running again").await;
            eventually(LIMIT, "all run again", is_complete).await;
            if String::from_utf8_lossy(&history).contains("its process crashed") {
                break;
            }
        }
        order(&mut demo, "k", "Killed the leader").await;
        // A holder may release just before it is paused.
        loop {
            order(&mut demo, "p", "Paused").await;
            let history = run(&url, &["locks", "history", "billing", "--json"]).await.stdout;
            let mut rows = serde_json::Deserializer::from_slice(&history).into_iter::<Value>();
            if rows.any(|row| row.is_ok_and(|it| it["granted"] == true && it["end"] == "expired")) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let restored = order(&mut demo, "r", "Running again: m").await;
        assert!(restored.contains("billing-"), "{restored}");
    };
    tokio::time::timeout(3 * LIMIT, story).await.expect("the paused holder expires");
    eventually(LIMIT, "all run again", is_complete).await;
    kill_process(Pid::from_raw(demo.child.id().unwrap() as i32).unwrap(), Signal::INT).unwrap();
    line_with(&mut demo, "The demo has ended").await;
    assert_eq!((demo.code().await, remains(parent.path())), (Some(0), 0));
}

#[tokio::test]
async fn a_killed_demo_leaves_nothing() {
    let parent = tempfile::tempdir().unwrap();
    let (mut demo, _) = start(parent.path()).await;
    demo.child.kill().await.unwrap();
    let deadline = Instant::now() + LIMIT;
    while remains(parent.path()) > 0 {
        assert!(Instant::now() < deadline, "a process or a file remains");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
