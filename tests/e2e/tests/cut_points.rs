//! The power fails at any one operation on a file: of a member's first start, its log, sled, a
//! compaction, its end and its next start, and of `restore`.
//!
//! The program runs once and `strace` records it. Then, for one operation after another, its disk
//! is rebuilt as a power cut would have left it ([`disk_model`](holdfast_harness::disk_model)), and
//! a member is started on it. `CUT_POINTS` sets the number of cuts, 40 by default or `all`; `SEED`
//! chooses them and what survives.
//!
//! The member must have a prefix of the writes that includes all acknowledged ones, and keep the
//! next write through another start. After an interrupted `restore` it must refuse to start, or start as a new member if
//! nothing is left.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use etcd_client::{Client, GetOptions, Txn, TxnOp};
use holdfast_e2e::check::report;
use holdfast_e2e::variables::seed;
use holdfast_e2e::{Cluster, Etcdctl, Exit, program};
use holdfast_harness::disk_model::{Disk, Survival};
use holdfast_harness::strace::{self, Operation, Recorded, now};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

const WRITES: usize = 150;
/// Writes between two compactions.
const COMPACT_EVERY: usize = 40;
/// The state is flushed, and the log purged, as often as this flag says.
const FLAGS: [&str; 1] = ["--snapshot-count=20"];
/// Keys that are written in turn, beside the one that is written each time.
const SLOTS: usize = 7;

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Write `n`, in one transaction: `last` and one of the slots.
async fn write(client: &mut Client, n: usize) {
    let slot = format!("slot/{}", n % SLOTS);
    let text = n.to_string();
    let puts = [TxnOp::put("last", text.as_str(), None), TxnOp::put(slot, text.as_str(), None)];
    client.txn(Txn::new().and_then(puts)).await.expect("a write");
}

/// The last write that the member has, and its revision.
///
/// # Panics
///
/// Unless the member has exactly the writes up to that one.
async fn last_write(client: &mut Client) -> (usize, i64) {
    let answer = client.get("", Some(GetOptions::new().with_all_keys())).await.expect("a read");
    let mut found: Vec<(String, usize)> = Vec::new();
    for pair in answer.kvs() {
        let value = pair.value_str().expect("text").parse().expect("a number");
        found.push((pair.key_str().expect("text").to_owned(), value));
    }
    let last = found.iter().find(|(key, _)| key == "last").map_or(0, |(_, last)| *last);
    let newest = (last.saturating_sub(SLOTS - 1).max(1)..=last).map(|n| (n % SLOTS, n));
    let mut expected: Vec<_> = newest.map(|(slot, n)| (format!("slot/{slot}"), n)).collect();
    expected.extend((last > 0).then(|| ("last".to_owned(), last)));
    expected.sort();
    assert_eq!(found, expected);
    (last, answer.header().expect("a header").revision())
}

/// When each write was sent and when it was acknowledged.
#[derive(Default)]
struct Writes {
    sent: Vec<Duration>,
    acknowledged: Vec<Duration>,
}

impl Writes {
    /// The writes that may be the last to survive a power failure at `moment`.
    fn allowed(&self, moment: Duration) -> std::ops::RangeInclusive<usize> {
        let before = |times: &[Duration]| times.iter().filter(|time| **time < moment).count();
        before(&self.acknowledged)..=before(&self.sent)
    }
}

/// Numbers of operations before which the power fails, in order.
fn cuts(operations: &[Recorded], rng: &mut StdRng) -> Vec<usize> {
    let all = 0..=operations.len();
    let mut chosen = match std::env::var("CUT_POINTS").as_deref() {
        Ok("all") => return all.collect(),
        Ok(number) => all.sample(rng, number.parse().expect("CUT_POINTS is a number")),
        Err(_) => all.sample(rng, 40),
    };
    chosen.sort_unstable();
    chosen
}

fn survival(rng: &mut StdRng) -> Survival {
    match rng.random_range(0..8) {
        0 => Survival::All,
        1..4 => Survival::Nothing,
        _ => Survival::Some(rng.random()),
    }
}

fn rng() -> StdRng {
    let seed = seed();
    report(&format!("cuts and what survives them: SEED={seed}"));
    StdRng::seed_from_u64(seed)
}

/// A disk on which recorded operations are done one after the other.
struct Replay {
    disk: Disk,
    operations: Vec<Recorded>,
    done: usize,
}

impl Replay {
    fn new(disk: Disk, operations: Vec<Recorded>) -> Replay {
        Replay { disk, operations, done: 0 }
    }

    /// Replaces `dir` with what survives a power failure before operation `cut`. Cuts must come in
    /// ascending order.
    fn cut(&mut self, cut: usize, survives: Survival, dir: &Path) {
        eprintln!("cut {cut} of {}, {survives:?}", self.operations.len());
        for recorded in &self.operations[self.done..cut] {
            self.disk.apply(&recorded.operation);
        }
        self.done = cut;
        if dir.exists() {
            std::fs::remove_dir_all(dir).expect("a directory can be removed");
        }
        self.disk.image(survives).write_to(dir);
    }
}

/// Records a member's first run, and the writes made in it.
async fn record_first_run(cluster: &mut Cluster) -> (Vec<Recorded>, Writes) {
    let file = cluster.dir().join("recording");
    cluster.spawn_by(strace::command(&file), 0);
    let pid = cluster.pid(0);
    cluster.wait_until_serving(0).await;
    let mut client = cluster.client(0).await;
    let mut writes = Writes::default();
    for n in 1..=WRITES {
        writes.sent.push(now());
        write(&mut client, n).await;
        writes.acknowledged.push(now());
        if n % COMPACT_EVERY == 0 {
            client.compact(n as i64 - 5, None).await.expect("a compaction");
        }
    }
    assert_eq!(cluster.terminate(0, EXIT_TIMEOUT).await, Exit::Code(0));
    let operations = strace::read(&file, pid, &cluster.data_dir(0));
    for part in ["log", "state"] {
        let is_sync = |recorded: &Recorded| match &recorded.operation {
            Operation::Sync(path) => path.starts_with(part),
            _ => false,
        };
        assert!(operations.iter().any(is_sync), "no sync of the {part} was recorded");
    }
    (operations, writes)
}

/// Starts the member on its current files, and leaves what a power cut during that start would have
/// left.
async fn cut_power_during_start(cluster: &mut Cluster, file: &Path, rng: &mut StdRng) {
    let dir = cluster.data_dir(0);
    let before = Disk::of(&dir);
    cluster.spawn_by(strace::command(file), 0);
    let pid = cluster.pid(0);
    cluster.wait_until_serving(0).await;
    cluster.kill(0);
    let start = strace::read(file, pid, &dir);
    let again = rng.random_range(0..=start.len());
    Replay::new(before, start).cut(again, survival(rng), &dir);
}

#[tokio::test]
#[ignore = "needs strace"]
async fn a_member_keeps_what_it_acknowledged_wherever_the_power_fails() {
    let mut rng = rng();
    let mut cluster = Cluster::prepare(1, &FLAGS);
    let dir = cluster.data_dir(0);
    let (operations, writes) = record_first_run(&mut cluster).await;
    let cuts = cuts(&operations, &mut rng);
    let mut replay = Replay::new(Disk::default(), operations);
    for (number, cut) in cuts.iter().enumerate() {
        cluster.extend_deadline(Duration::from_secs(60));
        let moment = replay.operations.get(*cut).map_or(Duration::MAX, |next| next.at);
        replay.cut(*cut, survival(&mut rng), &dir);
        if number % 4 == 0 {
            let file = cluster.dir().join(format!("start-{number}"));
            cut_power_during_start(&mut cluster, &file, &mut rng).await;
        }
        cluster.restart(0).await;
        let mut client = cluster.client(0).await;
        let (last, revision) = last_write(&mut client).await;
        assert_eq!(revision, 1 + last as i64);
        let allowed = writes.allowed(moment);
        assert!(allowed.contains(&last), "write {last} is the last one, not one of {allowed:?}");
        write(&mut client, last + 1).await;
        cluster.kill(0);
        cluster.restart(0).await;
        assert_eq!(last_write(&mut cluster.client(0).await).await.0, last + 1);
        cluster.kill(0);
    }
    report(&format!("{} cuts at {} operations", cuts.len(), replay.operations.len()));
}

/// Saves some writes, removes the member's data, and records how they are restored.
async fn record_restore(cluster: &mut Cluster) -> Vec<Recorded> {
    let mut client = cluster.client(0).await;
    for n in 1..=WRITES {
        write(&mut client, n).await;
    }
    let (dir, saved) = (cluster.data_dir(0), cluster.dir().join("saved"));
    Etcdctl::member(cluster, 0).ok(&["snapshot", "save", &saved.to_string_lossy()]);
    cluster.kill(0);
    std::fs::remove_dir_all(&dir).expect("a directory can be removed");

    let file = cluster.dir().join("recording");
    let mut restore = strace::command(&file);
    restore.arg("restore").arg(&saved).args(cluster.identity(0)).stdout(Stdio::null());
    let mut child = restore.spawn().expect("the process runs");
    assert!(child.wait().expect("the process exits").success());
    strace::read(&file, child.id(), &dir)
}

/// An operator may start the member although `restore` did not finish.
#[tokio::test]
#[ignore = "needs strace"]
async fn an_interrupted_restore_is_never_served() {
    let mut rng = rng();
    let mut cluster = Cluster::start_with(1, &FLAGS).await;
    let dir = cluster.data_dir(0);
    let operations = record_restore(&mut cluster).await;
    let end = operations.len();
    let mut cuts = cuts(&operations, &mut rng);
    cuts.push(end);
    let mut replay = Replay::new(Disk::default(), operations);
    let (mut refused, mut new, mut whole) = (0, 0, 0);
    for cut in cuts {
        cluster.extend_deadline(Duration::from_secs(60));
        // Once `restore` has reported success, nothing may be lost.
        let survives = if cut == end { Survival::Nothing } else { survival(&mut rng) };
        replay.cut(cut, survives, &dir);
        let mut names = std::fs::read_dir(&dir).expect("a directory").map(|entry| entry.unwrap());
        let nothing_left = names.all(|entry| entry.file_name() == "LOCK");
        let log_offset = cluster.log(0).len();
        cluster.spawn(0);
        if cluster.serves_or_exits(0).await {
            let (last, _) = last_write(&mut cluster.client(0).await).await;
            let expected = if nothing_left && cut < end { 0 } else { WRITES };
            assert_eq!(last, expected, "the last write of a restore that was cut off");
            *(if nothing_left { &mut new } else { &mut whole }) += 1;
            cluster.kill(0);
        } else {
            let output = cluster.log(0).split_off(log_offset);
            assert!(cut < end && output.contains("restore"), "{output}");
            refused += 1;
        }
    }
    report(&format!("refused {refused}, nothing there {new}, whole {whole}"));
    assert!(refused > 0, "no cut has interrupted the restore");
}

/// A sync of the whole file system would make a start or the log wait for the data of other programs.
#[tokio::test]
#[ignore = "needs strace"]
async fn a_member_syncs_only_its_own_files() {
    let mut cluster = Cluster::start(1).await;
    cluster.kill(0);
    let file = cluster.dir().join("recording");
    let mut traced = program::command(Path::new("strace"));
    traced.args(["-D", "-f", "-y", "-e", "trace=sync,syncfs,fdatasync,open,openat", "-o"]);
    traced.arg(&file).arg(program::program());
    cluster.spawn_by(traced, 0);
    cluster.wait_until_serving(0).await;
    let count = |text| std::fs::read_to_string(&file).expect("a recording").matches(text).count();
    // sled reads this file whenever it is opened.
    let openings = || count("durability_cookie");
    let first_openings = openings();
    let recording = std::fs::read_to_string(&file).expect("a recording");
    for own in ["/metadata/", "/CURRENT>", "/member.json>", ".log>"] {
        let is_synced = recording.lines().any(|it| it.contains("fdatasync(") && it.contains(own));
        assert!(is_synced, "a start must sync what a kill or a copy has left: {own}");
    }

    let mut client = cluster.client(0).await;
    for _ in (0..500).take_while(|_| openings() == first_openings) {
        client.put("large", vec![0; 1 << 20], None).await.expect("a write");
    }
    assert!(openings() > first_openings, "the database was not opened again");
    assert_eq!(count(" syncfs(") + count(" sync("), 0);
}
