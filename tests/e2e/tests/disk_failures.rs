//! Disk failures: what a member says and how it ends after a full disk, an I/O error or damaged files.
//!
//! Each member has a disk of its own ([`disks`](holdfast_e2e::disks)), which takes root and
//! loop mounts. Power cuts under load are cells of `tests/faults`.

use std::path::Path;
use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions};
use holdfast_e2e::check::{AFTER_ELECTION, Code, SOON, eventually, report};
use holdfast_e2e::disks::Machines;
use holdfast_e2e::load::Load;
use holdfast_e2e::process::run_to_end;
use holdfast_e2e::{Cluster, Exit, status_of};

/// Writes between two faults. With fewer, the run would not have tested anything.
const WRITES_PER_ROUND: usize = 100;

/// A member that cannot continue must exit within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

#[tokio::test]
#[ignore = "needs disks"]
async fn a_member_whose_disk_fails_or_turns_read_only_stops_and_comes_back() {
    let mut machines = Machines::start(3).await;
    let load = Load::start(&machines.cluster);
    for round in 0..4 {
        load.wait_for_writes(WRITES_PER_ROUND).await;
        let leader = machines.cluster.leader().await;
        let victim = if round < 2 { leader } else { machines.cluster.others(leader)[0] };
        let log_offset = machines.cluster.log(victim).len();
        let read_only = round % 2 == 0;
        if read_only {
            machines.disks[victim].make_read_only();
        } else {
            machines.disks[victim].cut_power();
        }
        let failed = Instant::now();
        let exit = machines.cluster.wait_for_exit(victim, EXIT_TIMEOUT).await;
        report(&format!("read-only {read_only}: ended after {:?}", failed.elapsed()));
        assert_eq!(exit, Exit::Code(2));
        let output = machines.cluster.log(victim).split_off(log_offset);
        // Other disk errors may be logged after this line.
        let why = output.lines().rfind(|line| line.starts_with("holdfast: this member stops: "));
        assert!(why.is_some_and(|why| why.contains("start this member again")), "{output}");
        load.wait_for_writes(WRITES_PER_ROUND).await;
        machines.disks[victim].make_writable();
        machines.cluster.restart(victim).await;
    }
    report(&format!("{:?}", load.finish(&machines.cluster).await));
}

async fn refuses_puts(client: &Client) {
    eventually(SOON, "puts are refused for lack of space", || async {
        let answer = client.clone().put("full/probe", "x", None).await;
        let refused =
            answer.is_err() && status_of(answer) == (Code::ResourceExhausted, NO_SPACE.to_owned());
        refused.then_some(())
    })
    .await;
}

async fn accepts_puts(client: &Client) {
    eventually(SOON, "puts are accepted", || async {
        client.clone().put("full/probe", "x", None).await.ok()
    })
    .await;
}

async fn value(client: &Client, key: &str, serializable: bool) -> Option<String> {
    let options = serializable.then(|| GetOptions::new().with_serializable());
    let answer = client.clone().get(key, options).await.ok()?;
    Some(answer.kvs().first()?.value_str().expect("text").to_owned())
}

#[tokio::test]
#[ignore = "needs disks"]
async fn a_follower_serves_until_its_disk_is_full_and_continues_when_there_is_room() {
    let mut machines = Machines::start(3).await;
    let load = Load::start(&machines.cluster);
    load.wait_for_writes(WRITES_PER_ROUND).await;
    let leader = machines.cluster.leader().await;
    let victim = machines.cluster.others(leader)[0];
    let pid = machines.cluster.pid(victim);
    let client = machines.cluster.client(victim).await;
    let elsewhere = machines.cluster.client(leader).await;

    machines.disks[victim].fill(200);
    machines.cluster.wait_for_log(victim, "the disk is nearly full").await;
    client.clone().put("full/a", "low", None).await.expect("the leader has room");
    assert_eq!(value(&client, "full/a", false).await.as_deref(), Some("low"));
    client.clone().delete("full/a", None).await.expect("a delete makes room");
    let status = client.clone().status().await.expect("a status");
    let output = errors(&status);
    assert!(output.contains("nearly full"), "{output}");
    assert_eq!(machines.cluster.metric(victim, "holdfast_disk_low").await, Some(1.0));

    machines.disks[victim].fill(100);
    machines.cluster.wait_for_log(victim, "this member is out of service").await;
    assert_eq!(status_of(client.clone().put("full/b", "refused", None).await).0, Code::Unavailable);
    elsewhere.clone().put("full/b", "stored elsewhere", None).await.expect("a quorum has room");
    load.wait_for_writes(WRITES_PER_ROUND).await;
    assert_eq!(value(&client, "full/b", true).await, None, "what cannot be stored is not taken");

    machines.disks[victim].empty();
    accepts_puts(&client).await;
    assert_eq!(value(&client, "full/b", false).await.as_deref(), Some("stored elsewhere"));
    assert_eq!(machines.cluster.metric(victim, "holdfast_disk_low").await, Some(0.0));
    assert_eq!(machines.cluster.pid(victim), pid, "without a restart");
    report(&format!("{:?}", load.finish(&machines.cluster).await));
}

/// The errors in a member's status.
fn errors(status: &etcd_client::StatusResponse) -> String {
    status.errors().join("; ")
}

#[tokio::test]
#[ignore = "needs disks"]
async fn a_leader_with_a_full_disk_hands_over_to_a_member_with_room() {
    let mut machines = Machines::start(3).await;
    let load = Load::start(&machines.cluster);
    load.wait_for_writes(WRITES_PER_ROUND).await;
    let old = machines.cluster.leader().await;
    let others = machines.cluster.others(old);
    // One follower's disk is full too, so leadership must move to the other.
    machines.disks[others[0]].fill(200);
    machines.cluster.wait_for_log(others[0], "the disk is nearly full").await;
    machines.disks[old].fill(200);
    let filled = Instant::now();
    let cluster = &mut machines.cluster;
    tokio::time::timeout(AFTER_ELECTION, async {
        while cluster.leader().await != others[1] {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
    .expect("the member with room leads");
    report(&format!("another leads {:?} after the disk was full", filled.elapsed()));
    refuses_puts(&machines.cluster.client(others[1]).await).await;
    machines.disks[others[0]].empty();
    accepts_puts(&machines.cluster.client(old).await).await;
    machines.disks[others[1]].fill(200);
    refuses_puts(&machines.cluster.client(old).await).await;
    for member in [old, others[0], others[1]] {
        machines.disks[member].empty();
    }
    for member in 0..3 {
        accepts_puts(&machines.cluster.client(member).await).await;
    }
    report(&format!("{:?}", load.finish(&machines.cluster).await));
}

/// The disk fills suddenly, so a write may fail before the member checks its free space.
#[tokio::test]
#[ignore = "needs disks"]
async fn a_disk_that_is_full_at_once_loses_nothing() {
    let mut machines = Machines::start(3).await;
    let load = Load::start(&machines.cluster);
    for round in 0..2 {
        load.wait_for_writes(WRITES_PER_ROUND).await;
        let leader = machines.cluster.leader().await;
        let victim = if round == 0 { leader } else { machines.cluster.others(leader)[0] };
        let log_offset = machines.cluster.log(victim).len();
        machines.disks[victim].fill(0);
        // Long enough for a flush of the state to hit the full disk.
        tokio::time::sleep(Duration::from_secs(5)).await;
        load.wait_for_writes(WRITES_PER_ROUND).await;
        machines.disks[victim].empty();
        if machines.cluster.is_running(victim) {
            report("the member stayed");
            let output = machines.cluster.log(victim).split_off(log_offset);
            assert!(output.contains("the disk is full"), "{output}");
        } else {
            assert_eq!(machines.cluster.wait_for_exit(victim, EXIT_TIMEOUT).await, Exit::Code(2));
            let output = machines.cluster.log(victim);
            let last = output.lines().last().expect("an error message");
            report(last);
            assert!(last.contains("free up disk space"), "{last}");
            machines.cluster.spawn(victim);
        }
        machines.cluster.wait_until_serving(victim).await;
        accepts_puts(&machines.cluster.client(victim).await).await;
    }
    report(&format!("{:?}", load.finish(&machines.cluster).await));
}

/// How a file is damaged while the member is down.
#[derive(Debug, Clone, Copy)]
enum Damage {
    Flip(usize),
    Cut(usize),
}

/// The files below `dir` whose path contains `part`, the largest first.
fn files(dir: &Path, part: &str) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("a readable directory") {
            let path = entry.expect("a readable directory").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.to_string_lossy().contains(part) {
                found.push(path);
            }
        }
    }
    found.sort_by_key(|path| std::cmp::Reverse(path.metadata().map_or(0, |m| m.len())));
    found
}

#[tokio::test]
#[ignore = "needs disks"]
async fn a_minority_with_damaged_files_refuses_to_start_and_the_others_continue() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster);
    load.wait_for_writes(10 * WRITES_PER_ROUND).await;
    // Long enough for the state to be flushed at least once.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let victim = 1;
    cluster.kill(victim);
    let dir = cluster.data_dir(victim);
    let mut refused = 0;
    for (part, damages) in [
        ("member.json", vec![Damage::Flip(40), Damage::Cut(20)]),
        ("CURRENT", vec![Damage::Flip(6), Damage::Cut(3)]),
        ("FLUSHED", vec![Damage::Flip(25), Damage::Cut(0)]),
        ("metadata/snapshot_", vec![Damage::Flip(20), Damage::Cut(9)]),
        ("metadata/log_", vec![Damage::Flip(30), Damage::Cut(0)]),
        (
            ".log",
            vec![
                Damage::Flip(20),
                Damage::Flip(60),
                Damage::Flip(5_000),
                Damage::Cut(0),
                Damage::Cut(5_000),
                Damage::Cut(1 << 20),
            ],
        ),
    ] {
        let file = files(&dir, part).into_iter().next();
        let file = file.unwrap_or_else(|| panic!("no {part} in {}", dir.display()));
        let whole = std::fs::read(&file).expect("readable");
        for damage in damages {
            let mut bytes = whole.clone();
            match damage {
                Damage::Flip(at) => bytes[at] ^= 0x10,
                Damage::Cut(length) => bytes.truncate(length),
            }
            std::fs::write(&file, &bytes).expect("writable");
            let arguments = cluster.arguments(victim).to_vec();
            let ended = run_to_end(cluster.dir(), &arguments, SOON).await;
            let ended = ended.unwrap_or_else(|| panic!("{part} {damage:?}: it started"));
            let last = ended.stderr.lines().last().expect("an error message").to_owned();
            assert_eq!(ended.exit, Exit::Code(2), "{part} {damage:?}: {last}");
            let name = file.file_name().expect("a name").to_string_lossy();
            assert!(last.contains(&*name), "{part} {damage:?}: {last}");
            assert!(last.contains("member replace"), "{part} {damage:?}: {last}");
            refused += 1;
            std::fs::write(&file, &whole).expect("writable");
        }
    }
    report(&format!("{refused} kinds of damage refused"));
    // Missing files are detected too.
    let (log, away) = (dir.join("log"), dir.join("elsewhere"));
    std::fs::rename(&log, &away).expect("renamed");
    let arguments = cluster.arguments(victim).to_vec();
    let ended = run_to_end(cluster.dir(), &arguments, SOON).await.expect("it does not start");
    assert_eq!(ended.exit, Exit::Code(2));
    assert!(ended.stderr.contains("has written is missing"), "{}", ended.stderr);
    std::fs::rename(&away, &log).expect("renamed");

    load.wait_for_writes(WRITES_PER_ROUND).await;
    cluster.restart(victim).await;
    load.wait_for_writes(WRITES_PER_ROUND).await;
    report(&format!("{:?}", load.finish(&cluster).await));
}
