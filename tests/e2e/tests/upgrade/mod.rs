//! Rolling upgrades under load from the latest release, and the way back to it.
//!
//! The clients and the checks of what they saw are those of the other tests: `src/load.rs`,
//! `src/holders.rs` and `src/watchers.rs`. The longest pause of writes during each replacement is printed.

mod commands;
mod files;
mod floor;

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_e2e::check::{AFTER_ELECTION, SOON, report};
use holdfast_e2e::holders::{LockClients, METHODS};
use holdfast_e2e::load::Load;
use holdfast_e2e::lock_command::LockCommand;
use holdfast_e2e::process::{Exit, Finished, run_program_to_end};
use holdfast_e2e::program::program;
use holdfast_e2e::variables::seed;
use holdfast_e2e::watchers::Watchers;
use holdfast_e2e::{Cluster, Etcdctl, eventually};
use holdfast_harness::Release;
use tokio::task::block_in_place;

pub use files::open_in_the_other;

/// If true, members keep the cluster version, which allows the way back.
const HOLD_VERSION: &str = "HOLDFAST_HOLD_VERSION";
const CLUSTER_VERSION: &str = "holdfast_cluster_version";

/// Acknowledged writes and grants between two replacements.
const WRITES: usize = 200;
const GRANTS: usize = 50;
/// Revisions between two replacements while watches are tested.
const REVISIONS: i64 = 200;

const CLIENTS: usize = 16;
const NAMES: usize = 4;
/// Clients that are programs of the released version.
const COMMANDS: usize = 2;

/// The timeout of a command that does not wait for a lock.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// An election timeout that a test does not wait for.
const NO_TIMEOUT: Duration = Duration::from_secs(40);

/// Which member is replaced next.
#[derive(Debug, Clone, Copy)]
pub enum Order {
    /// The leader, whenever it has not been replaced yet.
    LeaderFirst,
    /// Followers as long as there are some.
    LeaderLast,
}

/// What happens to the data directory of a member that changes its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    Kept,
    /// By `holdfast member replace`, so that the member joins with a new id and an empty directory.
    Replaced,
}

/// A cluster of `release`, at its cluster version.
async fn released_cluster(release: Release, size: usize) -> Cluster {
    let cluster = Cluster::start_program(&release.program(), size, &[]).await;
    if let Some(before) = release.cluster_version.checked_sub(1) {
        wait_for_version_above(&cluster, before.into()).await;
    }
    cluster
}

/// Whether members hold the cluster version, from their next start on.
fn hold_version(cluster: &mut Cluster, holds: bool) {
    for member in 0..cluster.size() {
        cluster.set_environment(member, vec![(HOLD_VERSION.to_owned(), holds.to_string())]);
    }
}

/// Replaces the next member in `left`: stops it gracefully, starts `program`, and waits until `holdfast version`
/// and `holdfast status` allow the next step. Returns the member, whether it led, and the start time.
async fn replace_next(
    cluster: &mut Cluster,
    left: &mut HashSet<usize>,
    order: Order,
    program: &Path,
    data: Data,
) -> (usize, bool, Instant) {
    cluster.extend_deadline(Duration::from_secs(120));
    let leader = cluster.leader().await;
    let wanted = |member: &&usize| match order {
        Order::LeaderFirst => **member == leader,
        Order::LeaderLast => **member != leader,
    };
    let member = *left.iter().find(wanted).or(left.iter().next()).expect("members are left");
    left.remove(&member);
    let began = Instant::now();
    assert_eq!(cluster.terminate(member, SOON).await, Exit::Code(0), "{}", cluster.name(member));
    if data == Data::Replaced {
        prepare_to_rejoin(cluster, member).await;
    }
    cluster.set_program(member, program);
    cluster.restart(member).await;
    for check in ["version", "status"] {
        eventually(AFTER_ELECTION, &format!("`{check}` allows the next step"), || async {
            (ask(cluster, &[check]).await.exit == Exit::Code(0)).then_some(())
        })
        .await;
    }
    (member, member == leader, began)
}

/// The manual's steps to replace a stopped member, up to its start.
async fn prepare_to_rejoin(cluster: &mut Cluster, member: usize) {
    let replace = ["member", "replace", cluster.name(member), "--command-timeout=30s"];
    let replaced = ask(cluster, &replace).await;
    assert_eq!(replaced.exit, Exit::Code(0), "{replaced:?}");
    fs::remove_dir_all(cluster.data_dir(member)).expect("it has data");
    cluster.set_flag(member, "--initial-cluster-state", "existing");
}

/// Runs a command of this build against all members.
pub async fn ask(cluster: &Cluster, command: &[&str]) -> Finished {
    let endpoints = cluster.endpoints().join(",");
    run(program(), cluster, &[command, &["--endpoints", &endpoints]].concat()).await
}

/// Waits until all members show a later cluster version than `before`.
async fn wait_for_version_above(cluster: &Cluster, before: f64) {
    for member in 0..cluster.size() {
        eventually(SOON, "the cluster version rises", || async {
            let version = cluster.metric(member, CLUSTER_VERSION).await;
            version.filter(|version| *version > before)
        })
        .await;
    }
}

/// `release` exits on the data directory of `member`, which is down, and names the release that can read it.
async fn assert_refuses_data(cluster: &mut Cluster, member: usize, release: Release) {
    let (later, logged) = (cluster.program(member).to_owned(), cluster.log(member).len());
    cluster.set_program(member, &release.program());
    cluster.spawn(member);
    assert_eq!(cluster.wait_for_exit(member, AFTER_ELECTION).await, Exit::Code(2), "{release:?}");
    cluster.set_program(member, &later);
    let refusal = cluster.log(member).split_off(logged);
    assert!(refusal.contains("start release 0.10.0 or later"), "{release:?}: {refusal}");
}

/// All members run, have the same contents, and none has raised an alarm.
pub async fn check_agreement(cluster: &mut Cluster) {
    let put = cluster.client(0).await.put("end", "", None).await.expect("a put");
    let revision = put.header().expect("a header").revision();
    let mut hashes = HashSet::new();
    for member in 0..cluster.size() {
        // After a linearizable read it has applied the put.
        cluster.wait_until_serving(member).await;
        let hash = cluster.client(member).await.hash_kv(revision).await.expect("a hash");
        hashes.insert((hash.hash(), hash.compact_version()));
    }
    assert_eq!(hashes.len(), 1, "members differ at revision {revision}: {hashes:?}");
    assert_eq!(Etcdctl::all(cluster).ok(&["alarm", "list"]), "");
}

/// All members are replaced, one by one.
pub struct Pass<'a> {
    pub program: &'a Path,
    pub order: Order,
    pub data: Data,
    /// Whether the cluster version is held, or has to rise at the end.
    pub holds: bool,
}

/// Replaces all members of a running cluster in each pass, while clients write, lock and elect, and while one
/// lock is held by the program of `release` and waited for by this build's.
pub async fn replace_under_load(cluster: &mut Cluster, release: Release, passes: &[Pass<'_>]) {
    let holder = &release.program();
    let seed = seed();
    report(&format!("upgrade: SEED={seed}"));
    let mut holds = LockCommand::start(holder, cluster, &["lock", "upgrade"]);
    let (_, first) = block_in_place(|| holds.granted()).expect("the lock");
    let mut waits = LockCommand::start(program(), cluster, &["lock", "upgrade"]);
    let mut load = Load::start(cluster);
    load.probe(cluster, &[0, 1, 2]).await;
    let mut lock_clients = LockClients::start(cluster, CLIENTS, NAMES, METHODS, seed);
    lock_clients.add_commands(cluster, holder, COMMANDS);
    lock_clients.add_sessions(2);

    let mut replaced = Vec::new();
    for (number, pass) in passes.iter().enumerate() {
        let before = cluster.metric(0, CLUSTER_VERSION).await.unwrap_or(0.0);
        hold_version(cluster, pass.holds);
        let mut left: HashSet<usize> = (0..cluster.size()).collect();
        while !left.is_empty() {
            lock_clients.wait_for_more_grants(GRANTS).await;
            load.wait_for_writes(WRITES).await;
            let (member, led, began) =
                replace_next(cluster, &mut left, pass.order, pass.program, pass.data).await;
            replaced.push((began, Instant::now()));
            load.wait_for_writes(WRITES).await;
            let pause = load.longest_gap(&cluster.others(member), began);
            let role = if led { "leader" } else { "follower" };
            report(&format!(
                "pass {number}, {role}: longest pause of writes on the others {pause:?}"
            ));
        }
        if !pass.holds {
            wait_for_version_above(cluster, before).await;
            load.wait_for_writes(WRITES).await;
        }
    }

    lock_clients.wait_for_session_grants(1).await;
    assert!(waits.is_running(), "the waiter gave up");
    assert_eq!(block_in_place(|| holds.release()), Some(0), "the lock was lost");
    let (_, second) = block_in_place(|| waits.granted()).expect("the lock, in its turn");
    assert!(second > first, "token {second} after {first}");
    assert_eq!(block_in_place(|| waits.release()), Some(0));

    let summary = load.finish(cluster).await;
    report(&format!("{summary:?}"));
    let history = lock_clients.finish(cluster, replaced).await;
    let (summary, broken) = history.check();
    assert!(broken.is_empty(), "SEED={seed}: {broken:#?}");
    assert!(
        summary.waiters.waited > GRANTS && summary.fencing.accepted > GRANTS,
        "too little: {summary:?}"
    );
    check_agreement(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn writes_and_locks_continue_from_the_latest_release_and_back() {
    let release = Release::latest();
    let released = &release.program();
    let mut cluster = released_cluster(release, 3).await;
    let passes = [
        Pass { program: program(), order: Order::LeaderFirst, data: Data::Kept, holds: true },
        Pass { program: released, order: Order::LeaderLast, data: Data::Replaced, holds: true },
    ];
    replace_under_load(&mut cluster, release, &passes).await;
    // A second attempt converts what the release has received from this build.
    hold_version(&mut cluster, false);
    for member in 0..3 {
        cluster.kill(member);
        cluster.set_program(member, program());
        cluster.restart(member).await;
    }
    cluster.wait_for_supported_version().await;
    check_agreement(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn watches_miss_and_repeat_nothing_while_five_members_are_upgraded() {
    let release = Release::latest();
    let seed = seed();
    report(&format!("upgrade of watched members: SEED={seed}"));
    let mut cluster = released_cluster(release, 5).await;
    let watchers = Watchers::start(&cluster, seed);
    let mut left: HashSet<usize> = (0..5).collect();
    while !left.is_empty() {
        watchers.wait_for_revisions(REVISIONS).await;
        replace_next(&mut cluster, &mut left, Order::LeaderLast, program(), Data::Kept).await;
    }
    cluster.wait_for_supported_version().await;
    watchers.wait_for_revisions(REVISIONS).await;
    let reported = watchers.stop().await;
    let summary = reported.check().unwrap_or_else(|found| panic!("SEED={seed}: {found}"));
    report(&format!("{} revisions, {summary:?}", reported.last));
    check_agreement(&mut cluster).await;

    assert_eq!(cluster.terminate(0, SOON).await, Exit::Code(0));
    assert_refuses_data(&mut cluster, 0, release).await;
    cluster.restart(0).await;
    check_agreement(&mut cluster).await;
}

pub async fn run(program: &Path, cluster: &Cluster, arguments: &[&str]) -> Finished {
    let arguments: Vec<String> = arguments.iter().map(|a| (*a).to_owned()).collect();
    run_program_to_end(program, cluster.dir(), &arguments, COMMAND_TIMEOUT)
        .await
        .expect("the process exits")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn leadership_passes_between_the_latest_release_and_this_one_before_any_timeout() {
    // Of two survivors with equal logs, the one with the lower id stands. So each runs both programs.
    pass_leadership(Release::latest(), &[0]).await;
    pass_leadership(Release::latest(), &[1, 2]).await;
}

async fn pass_leadership(release: Release, upgraded: &[usize]) {
    let mut cluster = released_cluster(release, 3).await;
    cluster.extend_deadline(2 * AFTER_ELECTION);
    // It applies from each member's next start, because founders could wait that long for their first election.
    let timeout = format!("--election-timeout={}", NO_TIMEOUT.as_millis());
    (0..3).for_each(|member| cluster.add_flags(member, &[&timeout]));
    upgraded.iter().for_each(|member| cluster.set_program(*member, program()));
    for member in 0..3 {
        // A leader with the long timeout sends too few heartbeats for a member that still has the short one.
        move_leader_to(&mut cluster, if member == 2 { 0 } else { 2 }).await;
        cluster.kill(member);
        cluster.restart(member).await;
    }
    // These transfers go in both directions.
    for target in [0, 1, 0, 2] {
        move_leader_to(&mut cluster, target).await;
    }
    cluster.kill(2);
    let failover = tokio::time::timeout(NO_TIMEOUT / 2, cluster.leader()).await;
    let leader = failover.unwrap_or_else(|_| panic!("no fast failover beside {release:?}"));
    cluster.client(leader).await.put("after", "failover", None).await.expect("a write");
    cluster.restart(2).await;
}

async fn move_leader_to(cluster: &mut Cluster, target: usize) {
    let leader = cluster.leader().await;
    let status = cluster.client(target).await.status().await.expect("a status");
    let id = status.header().expect("a header").member_id();
    let mut client = cluster.client(leader).await;
    // After a transfer that has failed, an election begins at 0.3 of the timeout at the earliest.
    let moved = tokio::time::timeout(NO_TIMEOUT / 4, client.move_leader(id)).await;
    moved.expect("a transfer before any timeout").expect("a transfer");
    assert_eq!(cluster.leader().await, target);
}
