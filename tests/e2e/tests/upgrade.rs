//! Rolling upgrades from each released version and back under load, and compatibility of commands and files in both
//! directions.
//!
//! The clients and the checks of what they saw are those of the other tests: `src/load.rs`,
//! `src/holders.rs` and `src/watchers.rs`. The longest pause of writes during each replacement is printed.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use etcd_client::{GetOptions, LockOptions, PutOptions};
use holdfast_client::{Client, Config};
use holdfast_e2e::check::{AFTER_ELECTION, SOON, report};
use holdfast_e2e::hold_stream::HoldStream;
use holdfast_e2e::holders::{HEX_METHODS, LockClients};
use holdfast_e2e::load::Load;
use holdfast_e2e::lock_command::LockCommand;
use holdfast_e2e::pb::holdfast::v1::{SessionRequest, SessionResponse, session_request};
use holdfast_e2e::process::{Exit, Finished, run_program_to_end};
use holdfast_e2e::program::program;
use holdfast_e2e::variables::seed;
use holdfast_e2e::watchers::Watchers;
use holdfast_e2e::{Cluster, Etcdctl, eventually, raw, within};
use holdfast_harness::Release;
use serde_json::Value;
use tokio::task::block_in_place;
use tonic::Code;

/// If true, members keep the cluster version, which allows a downgrade. The released version ignores it.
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

/// Outlasts a test without any renewal.
const LONG_TTL_SECONDS: i64 = 600;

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

/// Replaces the next member in `left`: stops it gracefully, starts `program` on its data, and waits until `holdfast
/// version` allows the next step. Returns the member, whether it led, and the start time.
async fn replace_next(
    cluster: &mut Cluster,
    left: &mut HashSet<usize>,
    order: Order,
    program: &Path,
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
    cluster.set_program(member, program);
    cluster.restart(member).await;
    eventually(AFTER_ELECTION, "the next member may be replaced", || async {
        (version(cluster).await.exit == Exit::Code(0)).then_some(())
    })
    .await;
    (member, member == leader, began)
}

/// The output of `holdfast version` for all members.
async fn version(cluster: &Cluster) -> Finished {
    let endpoints = cluster.endpoints();
    run(program(), cluster, &["version", "--endpoints", &endpoints.join(",")]).await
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

/// A release serves the data if it supports the cluster version. Otherwise it refuses them without affecting other
/// members.
async fn check_downgrade(cluster: &mut Cluster, earlier: Release) {
    let version = cluster.metric(0, CLUSTER_VERSION).await.expect("a cluster version");
    let later = cluster.program(0).to_owned();
    assert_eq!(cluster.terminate(0, SOON).await, Exit::Code(0));
    cluster.set_program(0, &earlier.program());
    cluster.spawn(0);
    let is_supported = version <= earlier.cluster_version.into();
    assert_eq!(cluster.serves_or_exits(0).await, is_supported, "{earlier:?} at version {version}");
    cluster.kill_unless_ended(0);
    cluster.set_program(0, &later);
    cluster.restart(0).await;
    check_agreement(cluster).await;
}

/// All members run, have the same contents, and none has raised an alarm.
async fn check_agreement(cluster: &mut Cluster) {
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
    let mut lock_clients = LockClients::start(cluster, CLIENTS, NAMES, HEX_METHODS, seed);
    lock_clients.add_commands(cluster, holder, COMMANDS);
    if release.has_sessions() {
        lock_clients.add_sessions(2);
    }

    let mut replaced = Vec::new();
    for (number, pass) in passes.iter().enumerate() {
        let before = cluster.metric(0, CLUSTER_VERSION).await.unwrap_or(0.0);
        hold_version(cluster, pass.holds);
        let mut left: HashSet<usize> = (0..cluster.size()).collect();
        while !left.is_empty() {
            lock_clients.wait_for_more_grants(GRANTS).await;
            load.wait_for_writes(WRITES).await;
            let (member, led, began) =
                replace_next(cluster, &mut left, pass.order, pass.program).await;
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

    if release.has_sessions() {
        lock_clients.wait_for_session_grants(1).await;
    }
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
    upgrade_and_downgrade(latest_release()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn writes_and_locks_continue_from_each_older_release_and_back() {
    for release in Release::all().into_iter().rev().skip(1) {
        upgrade_and_downgrade(release).await;
    }
}

pub fn latest_release() -> Release {
    Release::all().pop().expect("there are releases")
}

async fn upgrade_and_downgrade(release: Release) {
    let released = &release.program();
    let mut cluster = released_cluster(release, 3).await;
    let passes = [
        Pass { program: program(), order: Order::LeaderFirst, holds: true },
        Pass { program: released, order: Order::LeaderLast, holds: true },
    ];
    replace_under_load(&mut cluster, release, &passes).await;
    // The release has written without updating the checksum of the state, which must cause no refusal.
    for member in 0..3 {
        cluster.kill(member);
        cluster.set_program(member, program());
        cluster.restart(member).await;
    }
    check_agreement(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn watches_miss_and_repeat_nothing_while_five_members_are_upgraded() {
    for release in Release::all() {
        upgrade_watched_members(release).await;
    }
}

async fn upgrade_watched_members(release: Release) {
    let seed = seed();
    report(&format!("upgrade of watched members: SEED={seed}"));
    let mut cluster = released_cluster(release, 5).await;
    let watchers = Watchers::start(&cluster, seed);
    let mut left: HashSet<usize> = (0..5).collect();
    while !left.is_empty() {
        watchers.wait_for_revisions(REVISIONS).await;
        replace_next(&mut cluster, &mut left, Order::LeaderLast, program()).await;
    }
    cluster.wait_for_supported_version().await;
    watchers.wait_for_revisions(REVISIONS).await;
    let reported = watchers.stop().await;
    let summary = reported.check().unwrap_or_else(|found| panic!("SEED={seed}: {found}"));
    report(&format!("{} revisions, {summary:?}", reported.last));
    check_agreement(&mut cluster).await;
    check_downgrade(&mut cluster, release).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn sessions_begin_after_an_upgrade_from_the_first_release() {
    upgrade_to_sessions("0.1.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn sessions_begin_after_an_upgrade_from_the_second_release() {
    upgrade_to_sessions("0.2.0").await;
}

/// Upgrades the members of a release under load, while Hold and `etcdctl lock` each keep a lock.
async fn upgrade_to_sessions(release: &str) {
    let seed = seed();
    report(&format!("upgrade to sessions: SEED={seed}"));
    let mut cluster = released_cluster(Release::named(release), 3).await;
    let channel = raw::channel(&cluster.endpoint(0)).await;
    let hold = HoldStream::granted(&channel, "by-hold", LONG_TTL_SECONDS).await.expect("a grant");
    let ttl = format!("--ttl={LONG_TTL_SECONDS}");
    let recipe = Etcdctl::all(&cluster).spawn(&["lock", "by-etcdctl", &ttl]);
    block_in_place(|| recipe.line());
    let mut etcd = cluster.client(0).await;
    let lease = etcd.lease_grant(LONG_TTL_SECONDS, None).await.expect("a lease").id();
    let data = format!("data/{lease:x}.1");
    etcd.put(&*data, "kept", Some(PutOptions::new().with_lease(lease))).await.expect("a put");
    let mut clients = LockClients::start(&cluster, CLIENTS / 4, NAMES, HEX_METHODS, seed);
    clients.add_hold_streams(1);
    clients.add_etcdctl(1);

    let (mut left, mut replaced) = ((0..cluster.size()).collect::<HashSet<_>>(), Vec::new());
    while !left.is_empty() {
        clients.wait_for_more_grants(GRANTS).await;
        for member in 0..cluster.size() {
            assert_eq!(
                open_session(&cluster, member).await,
                Code::Unimplemented,
                "{left:?} are left"
            );
        }
        let (.., began) = replace_next(&mut cluster, &mut left, Order::LeaderLast, program()).await;
        replaced.push((began, Instant::now()));
    }
    wait_for_version_above(&cluster, 1.0).await;
    clients.add_sessions(2);
    for member in 0..cluster.size() {
        assert_eq!(open_session(&cluster, member).await, Code::Ok);
    }

    let client = Config::default().endpoints(cluster.endpoints()).build().expect("a client");
    let mut etcd = cluster.client(0).await;
    let revoke = async { _ = etcd.lease_revoke(hold.lease).await.expect("its lease has lasted") };
    assert_excludes_shared_holders(&client, "by-hold", revoke).await;
    let interrupt = async { assert_eq!(block_in_place(|| recipe.interrupt()), Some(0)) };
    assert_excludes_shared_holders(&client, "by-etcdctl", interrupt).await;
    let held =
        client.lock("data").try_acquire().await.expect("an answer").expect("data is no place");
    assert_eq!(held.get(&data).await.expect("a read"), Some(b"kept".to_vec()));
    drop(held);
    client.close().await.expect("the session closes");

    clients.wait_for_session_grants(GRANTS).await;
    let (summary, broken) = clients.finish(&cluster, replaced).await.check();
    assert!(broken.is_empty(), "SEED={seed}: {broken:#?}");
    report(&format!("{:?}", summary.sessions));
    check_agreement(&mut cluster).await;
}

/// The code with which a member answers Open. A session that it opens expires by itself.
async fn open_session(cluster: &Cluster, member: usize) -> Code {
    let open = session_request::Request::Open(session_request::Open::default());
    let channel = raw::channel(&cluster.endpoint(member)).await;
    eventually(AFTER_ELECTION, "an answer to Open", || async {
        let requests = tokio_stream::iter([SessionRequest { request: Some(open.clone()) }]);
        let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
        let answer = async {
            let path = "/holdfast.v1.Locks/Session";
            raw::streaming::<_, SessionResponse>(&channel, path, requests).await?.message().await
        };
        let code = answer.await.map_or_else(|status| status.code(), |_| Code::Ok);
        (code != Code::Unavailable).then_some(code)
    })
    .await
}

/// A reader and a holder of a semaphore get `name` only after `release`, and then together.
async fn assert_excludes_shared_holders(client: &Client, name: &str, release: impl Future) {
    let requests = [client.read(name), client.semaphore(name, 2)];
    for request in requests.clone() {
        let held = request.try_acquire().await.expect("an answer");
        assert!(held.is_none(), "{held:?} beside the holder from before the upgrade");
    }
    let waiters = requests.map(|request| request.enter().expect("a waiter"));
    release.await;
    for waiter in &waiters {
        drop(within(AFTER_ELECTION, "the grant", waiter.granted()).await.expect("granted"));
    }
}

async fn run(program: &Path, cluster: &Cluster, arguments: &[&str]) -> Finished {
    let arguments: Vec<String> = arguments.iter().map(|a| (*a).to_owned()).collect();
    run_program_to_end(program, cluster.dir(), &arguments, COMMAND_TIMEOUT)
        .await
        .expect("the process exits")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn released_commands_work_with_members_of_this_build() {
    for release in Release::all() {
        use_commands_of(release).await;
    }
}

async fn use_commands_of(release: Release) {
    let released = &release.program();
    let cluster = Cluster::start(1).await;
    wait_for_version_above(&cluster, 1.0).await;
    let endpoint = cluster.endpoint(0);
    let at = ["--endpoints", &endpoint];
    for what in [&["lock", "jobs"][..], &["elect", "jobs", "me"]] {
        let command = [what, &at, &["--", "sh", "-c", "echo $HOLDFAST_FENCE; exit 7"]].concat();
        let finished = run(released, &cluster, &command).await;
        assert_eq!(finished.exit, Exit::Code(7), "{finished:?}");
        assert!(finished.stdout.starts_with("jobs="), "{finished:?}");
    }
    let mut holder = LockCommand::start(released, &cluster, &["lock", "held", "--owner", "me"]);
    let (key, token) = block_in_place(|| holder.granted()).expect("the lock");
    let busy = run(released, &cluster, &[&["lock", "held", "--try"][..], &at].concat()).await;
    assert_eq!(busy.exit, Exit::Code(75), "{busy:?}");
    for what in [&["locks", "ls"][..], &["locks", "show", "held"]] {
        let listed = run(released, &cluster, &[what, &["--json"], &at].concat()).await;
        assert_eq!(listed.exit, Exit::Code(0), "{listed:?}");
        assert!(listed.stdout.contains(&token.to_string()), "{key}: {listed:?}");
    }
    let token = token.to_string();
    let taken = ["locks", "release", "held", "--token", &token, "--reason", "a test"];
    let taken = run(released, &cluster, &[&taken[..], &at].concat()).await;
    assert_eq!(taken.exit, Exit::Code(0), "{taken:?}");
    assert_eq!(block_in_place(|| holder.release()), Some(74), "it lost the lock");
    let health = run(released, &cluster, &[&["health"][..], &at].concat()).await;
    assert_eq!(health.exit, Exit::Code(0), "{health:?}");
    // The first release has neither of these.
    if release.name != "0.1.0" {
        for what in [&["snapshot", "save", "saved"][..], &["version"]] {
            let finished = run(released, &cluster, &[what, &at].concat()).await;
            assert_eq!(finished.exit, Exit::Code(0), "{finished:?}");
        }
    }
}

/// The member ends the calls of waiters, which then report that, and leaves the streams of holders open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn released_holders_keep_their_locks_while_the_majority_is_away() {
    let mut cluster = Cluster::start(2).await;
    cluster.extend_deadline(Duration::from_secs(120));
    let (at, mut holders, mut waiters) = (cluster.only(&[0]), Vec::new(), Vec::new());
    for release in Release::all() {
        let (released, name) = (&release.program(), release.name);
        let mut holder = LockCommand::start(released, &at, &["lock", name, "--ttl", "60s"]);
        block_in_place(|| holder.granted()).expect("the lock");
        holders.push(holder);
        waiters.push(LockCommand::start(released, &at, &["lock", name]));
        eventually(SOON, "the waiter is in the queue", || async {
            let options = GetOptions::new().with_prefix().with_count_only();
            let queue = at.client(0).await.get(name, Some(options)).await.expect("a range");
            (queue.count() == 2).then_some(())
        })
        .await;
    }
    cluster.kill(1);
    // Longer than the member waits for a leader, plus the quick refusals that a holder of 0.2.0 survives.
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert!(!cluster.serves(0).await, "the member still has a majority");
    cluster.restart(1).await;
    for (holder, mut waiter) in holders.into_iter().zip(waiters) {
        assert_eq!(block_in_place(|| holder.release()), Some(0), "the lock was lost");
        let expected = if block_in_place(|| waiter.granted()).is_some() { 0 } else { 76 };
        assert_eq!(block_in_place(|| waiter.release()), Some(expected));
    }
}

/// Pairs with revisions, versions and leases; leases; users and roles.
fn contents(cluster: &Cluster) -> [Value; 4] {
    let etcdctl = Etcdctl::member(cluster, 0);
    let part = |command: &[&str], field: &str| etcdctl.json(command)[field].clone();
    [
        part(&["get", "", "--prefix"], "kvs"),
        part(&["lease", "list"], "leases"),
        part(&["user", "list"], "users"),
        part(&["role", "get", "app"], "perm"),
    ]
}

/// Each version opens the other's files: a data directory with unflushed log entries, and snapshots of a running
/// and of a stopped member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn data_and_snapshots_of_either_version_open_in_the_other() {
    for release in Release::all() {
        let released = &release.program();
        open_in_the_other(Cluster::prepare(1, &[]), released, program()).await;
        open_in_the_other(Cluster::prepare(1, &[]), program(), released).await;
    }
}

/// A new cluster that holds its version stays at 0, but a rollback finds the version of its release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs latest_release"]
async fn the_latest_release_opens_what_this_build_writes_at_its_cluster_version() {
    let mut cluster = released_cluster(latest_release(), 1).await;
    cluster.kill(0);
    open_in_the_other(cluster, program(), &latest_release().program()).await;
}

/// A backup job may keep its program long after the members were upgraded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn releases_save_and_restore_a_backup_of_the_newest_cluster_version() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.start_all().await;
    cluster.wait_for_supported_version().await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let added = run(program(), &cluster, &["user", "add", "saver:secret", "--backups", &at]).await;
    assert_eq!(added.exit, Exit::Code(0), "{added:?}");
    let client = Config::default().endpoints(cluster.endpoints()).build().expect("a client");
    let _held = client.lock("held").acquire().await.expect("the lock");
    // The first release does not read etcd's format.
    for release in Release::all().into_iter().skip(1) {
        let file = cluster.dir().join(format!("backup-{}", release.name));
        let (file, released) = (file.display().to_string(), release.program());
        let saved = run(&released, &cluster, &["snapshot", "save", &file, &at]).await;
        assert_eq!(saved.exit, Exit::Code(0), "{release:?}: {saved:?}");
        let mut ids = HashSet::new();
        for (number, restorer) in [&released, program()].into_iter().enumerate() {
            let data = format!("--data-dir={file}.{number}");
            let restored = run(restorer, &cluster, &["restore", &file, &data]).await;
            assert_eq!(restored.exit, Exit::Code(0), "{release:?}: {restored:?}");
            let (_, rest) = restored.stdout.split_once("in the new cluster ").expect("its id");
            ids.insert(rest.lines().next().map(str::to_owned));
        }
        // Earlier releases drop the right to make backups.
        let states = if release.cluster_version < 4 { 2 } else { 1 };
        assert_eq!(ids.len(), states, "{release:?}: only members with equal users form a cluster");
    }
}

pub async fn open_in_the_other(mut cluster: Cluster, writer: &Path, reader: &Path) {
    hold_version(&mut cluster, true);
    cluster.set_program(0, writer);
    cluster.start_all().await;
    let etcdctl = Etcdctl::member(&cluster, 0);
    etcdctl.ok(&["user", "add", "alice:secret"]);
    etcdctl.ok(&["role", "add", "app"]);
    etcdctl.ok(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix=true"]);
    let mut client = cluster.client(0).await;
    let lease = client.lease_grant(600, None).await.expect("a lease").id();
    for n in 0..300 {
        let options = PutOptions::new().with_lease(if n % 10 == 0 { lease } else { 0 });
        client.put(format!("app/{}", n % 70), n.to_string(), Some(options)).await.expect("put");
    }
    client.delete("app/3", None).await.expect("a delete");
    client.compact(150, None).await.expect("a compaction");
    let options = LockOptions::new().with_lease(lease);
    client.lock("held", Some(options)).await.expect("the lock");
    let expected = contents(&cluster);
    let online = cluster.dir().join("online").display().to_string();
    etcdctl.ok(&["snapshot", "save", &online]);
    let hash = client.hash_kv(200).await.expect("a hash").hash();
    cluster.kill(0);

    let offline = cluster.dir().join("offline").display().to_string();
    let data = cluster.data_dir(0).display().to_string();
    let saved = run(reader, &cluster, &["snapshot", "save", "--data-dir", &data, &offline]).await;
    assert_eq!(saved.exit, Exit::Code(0), "{saved:?}");
    cluster.set_program(0, reader);
    cluster.restart(0).await;
    assert_eq!(contents(&cluster), expected, "{} opens the data", reader.display());
    let now = cluster.client(0).await.hash_kv(200).await.expect("a hash").hash();
    assert_eq!(now, hash, "{} has the same history", reader.display());

    for file in [&online, &offline] {
        cluster.kill(0);
        fs::remove_dir_all(cluster.data_dir(0)).expect("a directory");
        let identity = cluster.identity(0);
        let identity: Vec<&str> = identity.iter().map(String::as_str).collect();
        let restored = run(reader, &cluster, &[&["restore", file][..], &identity].concat()).await;
        assert_eq!(restored.exit, Exit::Code(0), "{restored:?}");
        cluster.restart(0).await;
        assert_eq!(contents(&cluster), expected, "{} restores {file}", reader.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs releases"]
async fn leadership_passes_between_each_release_and_this_one_before_any_timeout() {
    for release in Release::all() {
        pass_leadership(release).await;
    }
}

async fn pass_leadership(release: Release) {
    let released = &release.program();
    let mut cluster = released_cluster(release, 3).await;
    cluster.extend_deadline(2 * AFTER_ELECTION);
    // It applies from each member's next start, because founders could wait that long for their first election.
    let timeout = format!("--election-timeout={}", NO_TIMEOUT.as_millis());
    (0..3).for_each(|member| cluster.add_flags(member, &[&timeout]));
    // Of two survivors with equal logs, the one with the lower id stands. So each runs both programs.
    for programs in [[program(), released, released], [released, program(), program()]] {
        for (member, program) in programs.into_iter().enumerate() {
            // A leader with the long timeout sends too few heartbeats for a member that still has the short one.
            move_leader_to(&mut cluster, if member == 2 { 0 } else { 2 }).await;
            cluster.kill(member);
            cluster.set_program(member, program);
            cluster.spawn(member);
            cluster.wait_until_serving(member).await;
        }
        // These transfers go in both directions.
        for target in [0, 1, 0, 2] {
            move_leader_to(&mut cluster, target).await;
        }
        cluster.kill(2);
        let failover = tokio::time::timeout(NO_TIMEOUT / 2, cluster.leader()).await;
        let leader = failover.unwrap_or_else(|_| panic!("no fast failover beside {release:?}"));
        cluster.client(leader).await.put("after", "failover", None).await.expect("a write");
        cluster.spawn(2);
        cluster.wait_until_serving(2).await;
    }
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
