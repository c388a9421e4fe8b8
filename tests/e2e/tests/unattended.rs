//! A cluster without an operator: history does not fill its store, and `status` and `health` say how it is.
//!
//! `SOAK_QUOTA_BYTES` sets the size of the soak.

use std::path::Path;
use std::time::{Duration, Instant};

use etcd_client::{Client, DeleteOptions, LockOptions};
use holdfast_e2e::check::{AFTER_ELECTION, report};
use holdfast_e2e::memory::{MIB, MemoryMonitor};
use holdfast_e2e::process::{Finished, run_program_to_end};
use holdfast_e2e::program::{etcd, program};
use holdfast_e2e::variables::size;
use holdfast_e2e::{Cluster, Etcdctl, Exit, eventually};
use holdfast_harness::Release;
use serde_json::{Value, json};

const QUOTA: &str = "--quota-backend-bytes=1048576";
const KEEPS_HISTORY: &str = "--holdfast-compact-when-full=false";
const COMPACTS: &str = "holdfast_compact_when_full";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

async fn run(program: &Path, cluster: &Cluster, arguments: &[&str]) -> Finished {
    let arguments: Vec<String> = arguments.iter().map(|it| (*it).to_owned()).collect();
    let finished = run_program_to_end(program, cluster.dir(), &arguments, COMMAND_TIMEOUT).await;
    finished.expect("the process exits")
}

/// Runs a command of this build against the first member.
async fn ask(cluster: &Cluster, arguments: &[&str]) -> Finished {
    run(program(), cluster, &[arguments, &["--endpoints", &cluster.endpoint(0)]].concat()).await
}

/// The first status that is `wanted`. Its exit code must agree with its problems.
async fn status(cluster: &Cluster, wanted: impl Fn(&Value) -> bool) -> Value {
    eventually(AFTER_ELECTION, "the expected status", || async {
        let finished = ask(cluster, &["status", "-w", "json"]).await;
        let status: Value = serde_json::from_str(&finished.stdout).expect("it is JSON");
        assert_eq!(finished.exit, Exit::Code(i32::from(status["problems"] != json!([]))));
        wanted(&status).then_some(status)
    })
    .await
}

fn column(status: &Value, field: &str) -> Value {
    status["members"].as_array().expect("a list").iter().map(|it| it[field].clone()).collect()
}

async fn has_latest_version(cluster: &Cluster) {
    let is_latest = async || cluster.metric(0, "holdfast_cluster_version").await >= Some(2.0);
    eventually(AFTER_ELECTION, "the version rises", || async { is_latest().await.then_some(()) })
        .await;
}

/// Writes 5 MB to the keys that `key` names. Returns whether a write was refused before.
async fn overflows(client: &mut Client, key: impl Fn(usize) -> String) -> bool {
    for n in 0..100 {
        if let Err(error) = client.put(key(n), vec![0; 50_000], None).await {
            assert!(error.to_string().contains("database space exceeded"), "{error}");
            return true;
        }
    }
    false
}

async fn health_fails_for_no_space(cluster: &Cluster) {
    let health = ask(cluster, &["health"]).await;
    assert_eq!(health.exit, Exit::Code(1), "{health:?}");
    assert!(health.stdout.contains("is unhealthy: alarm NOSPACE"), "{health:?}");
}

/// Takes and releases locks through all members, until they have written `bytes` of history.
async fn lock_traffic(cluster: &Cluster, bytes: usize) -> usize {
    const CLIENTS: usize = 48;
    const NAME_BYTES: usize = 1_000;
    // A key and its tombstone.
    let cycles = bytes.div_ceil(CLIENTS * 2 * (NAME_BYTES + 256));
    let mut clients = tokio::task::JoinSet::new();
    for n in 0..CLIENTS {
        let mut client = cluster.client(n % cluster.size()).await;
        clients.spawn(async move {
            let lease = client.lease_grant(86_400, None).await.expect("a lease").id();
            // Two clients compete for each lock.
            let name = format!("{:NAME_BYTES$}", n / 2);
            for _ in 0..cycles {
                let options = LockOptions::new().with_lease(lease);
                let lock = client.lock(&*name, Some(options)).await.expect("no lock is refused");
                client.unlock(lock.key()).await.expect("an unlock");
            }
        });
    }
    clients.join_all().await;
    cycles * CLIENTS
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_quota_serves_a_hundred_times_its_size_in_lock_traffic() {
    let quota = size("SOAK_QUOTA_BYTES", 1 << 20);
    let cluster = Cluster::start_with(3, &[&format!("--quota-backend-bytes={quota}")]).await;
    cluster.extend_deadline(Duration::from_secs(600) * quota.div_ceil(1 << 20) as u32);
    let started_at = Instant::now();
    let watch = || [0, 1, 2].map(|member| MemoryMonitor::watch(cluster.pid(member)));
    // The first half fills the caches.
    let first_half = watch();
    let mut cycles = lock_traffic(&cluster, 50 * quota).await;
    let peaks = first_half.map(|monitor| monitor.growth().peak_bytes);
    let second_half = watch();
    cycles += lock_traffic(&cluster, 50 * quota).await;
    for (member, monitor) in second_half.iter().enumerate() {
        let (before, after, log) =
            (peaks[member], monitor.growth().peak_bytes, cluster.log(member));
        report(&format!(
            "{cycles} locks in {:.0?}: a peak of {} MiB in the first half, {} MiB in the second; {} log lines",
            started_at.elapsed(),
            before / MIB,
            after / MIB,
            log.lines().count()
        ));
        // History that stayed would take 50 quotas.
        assert!(after < before + 24 * MIB + quota as u64, "{before} bytes, then {after}");
        assert!(!log.contains("NOSPACE") && !log.contains("80 %"), "{log}");
    }
    assert!((0..3).any(|member| cluster.log(member).contains("compacted the oldest history")));
}

#[tokio::test]
async fn live_data_raise_an_alarm_that_survives_a_restart_and_ends_when_they_are_deleted() {
    let mut cluster = Cluster::start_with(1, &[QUOTA]).await;
    has_latest_version(&cluster).await;
    assert!(overflows(&mut cluster.client(0).await, |n| format!("live/{n}")).await);
    cluster.wait_for_log(0, "80 % of --quota-backend-bytes").await;
    cluster.wait_for_log(0, "write_bytes").await;
    cluster.kill(0);
    cluster.restart(0).await;
    health_fails_for_no_space(&cluster).await;
    let full = status(&cluster, |_| true).await;
    assert_eq!(full["problems"][0], "alarm NOSPACE is raised for member m1", "{full}");

    let mut client = cluster.client(0).await;
    client.delete("live/", Some(DeleteOptions::new().with_prefix())).await.expect("a delete");
    status(&cluster, |status| status["healthy"] == true).await;
    assert_eq!(ask(&cluster, &["health"]).await.exit, Exit::Code(0));
    assert!(!overflows(&mut client, |_| "one".to_owned()).await);
    cluster.wait_for_log(0, "cleared alarm NOSPACE").await;
}

#[tokio::test]
async fn a_cluster_that_keeps_its_history_compacts_once_it_is_told_to_and_keeps_its_alarm() {
    let mut cluster = Cluster::start_with(1, &[QUOTA, KEEPS_HISTORY]).await;
    assert!(overflows(&mut cluster.client(0).await, |_| "one".to_owned()).await);
    health_fails_for_no_space(&cluster).await;
    assert_eq!(status(&cluster, |_| true).await["compactsWhenFull"], false);

    cluster.kill(0);
    cluster.add_flags(0, &["--holdfast-compact-when-full"]);
    cluster.restart(0).await;
    status(&cluster, |status| status["usedBytes"].as_u64() < Some(800_000)).await;
    health_fails_for_no_space(&cluster).await;
    Etcdctl::all(&cluster).ok(&["alarm", "disarm"]);
    assert!(!overflows(&mut cluster.client(0).await, |_| "one".to_owned()).await);
}

#[tokio::test]
#[ignore = "needs latest_release"]
async fn a_restored_cluster_compacts_if_the_saved_one_did() {
    // The recordings of each release show the same for clusters that do not.
    for founder in [Release::latest().program(), program().to_owned()] {
        let saved = Cluster::start_program(&founder, 1, &[]).await;
        let file = saved.dir().join("saved").display().to_string();
        assert_eq!(ask(&saved, &["snapshot", "save", &file]).await.exit, Exit::Code(0));
        let mut cluster = Cluster::prepare(1, &[]);
        let identity = cluster.identity(0);
        let restore = ["restore", &file].into_iter().chain(identity.iter().map(String::as_str));
        assert_eq!(run(program(), &cluster, &Vec::from_iter(restore)).await.exit, Exit::Code(0));
        cluster.start_all().await;
        assert_eq!(cluster.metric(0, COMPACTS).await, Some(1.0));
        cluster.kill(0);
        cluster.add_flags(0, &["--force-new-cluster"]);
        cluster.restart(0).await;
        assert_eq!(cluster.metric(0, COMPACTS).await, Some(1.0));
    }
}

#[tokio::test]
async fn status_names_dead_members_without_a_quorum_and_without_a_login() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(0).await;
    let lease = client.lease_grant(600, None).await.expect("a lease").id();
    client.lock("a", Some(LockOptions::new().with_lease(lease))).await.expect("a lock");
    assert_eq!(ask(&cluster, &["snapshot", "save", "saved"]).await.exit, Exit::Code(0));
    cluster.enable_auth("secret").await;
    let well = status(&cluster, |status| status["healthy"] == true).await;
    assert_eq!(column(&well, "name"), json!(["m1", "m2", "m3"]));
    assert_eq!([&well["failureTolerance"], &well["locksHeld"], &well["lockWaiters"]], [1, 1, 0]);
    assert!(well["lastBackupAt"].is_u64(), "{well}");
    assert_eq!(ask(&cluster, &["health"]).await.exit, Exit::Code(0));
    report(&ask(&cluster, &["status"]).await.stdout);

    cluster.kill(2);
    let one_down = json!(["m3: it does not respond"]);
    let degraded = status(&cluster, |status| status["problems"] == one_down).await;
    assert_eq!(degraded["failureTolerance"], 0);
    cluster.pause(1);
    let lost = ask(&cluster, &["status"]).await;
    report(&lost.stdout);
    assert_eq!(lost.exit, Exit::Code(1));
    for expected in ["no quorum: 1 of 3", "m2: it does not", "m3: it does not", "1 held, 0 waiting"]
    {
        assert!(lost.stdout.contains(expected), "{lost:?}");
    }
}

#[tokio::test]
#[ignore = "needs latest_release"]
async fn status_works_with_the_latest_release_and_etcd() {
    let latest = Release::latest();
    let mut mixed = Cluster::prepare(2, &[]);
    mixed.set_program(1, &latest.program());
    mixed.start_all().await;
    let shown = column(&status(&mixed, |status| status["healthy"] == true).await, "release");
    assert_eq!(shown[1], latest.name);
    drop(mixed);

    for (program, release, counts_locks) in
        [(latest.program(), latest.name, true), (etcd().to_owned(), "etcd 3.", false)]
    {
        let mut cluster = Cluster::start_program(&program, 3, &[]).await;
        let well = status(&cluster, |status| status["healthy"] == true).await;
        assert!(well["members"][2]["release"].as_str().unwrap().starts_with(release), "{well}");
        assert_eq!(well["failureTolerance"], 1);
        assert_eq!(well["locksHeld"], json!(counts_locks.then_some(0)));
        assert_eq!(ask(&cluster, &["health"]).await.exit, Exit::Code(0));
        cluster.kill(2);
        // A member words the problem itself, and only for etcd does the command.
        let verb = if counts_locks { "answer" } else { "respond" };
        let problems = json!([format!("m3: it does not {verb}")]);
        status(&cluster, |status| status["problems"] == problems).await;
    }
}
