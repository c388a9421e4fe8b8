//! Backup, restore, and migration from etcd, with real processes and files.
//!
//! The import takes its file from a real etcd, which the variable `ETCD` names.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{Client, LockOptions, PutOptions, WatchOptions};
use holdfast_e2e::addresses::connect;
use holdfast_e2e::check::{SOON, assert_pending};
use holdfast_e2e::etcd_server::{Etcd, fill};
use holdfast_e2e::process::{Exit, Finished, run_to_end};
use holdfast_e2e::program::{command, etcd, program};
use holdfast_e2e::{Cluster, Etcdctl, eventually, within};
use serde_json::Value;

/// The revisions of a restored cluster follow the clock, with 14 digits.
const FROM_THE_CLOCK: Range<i64> = 10_i64.pow(13)..10_i64.pow(14);

/// A restore writes and syncs a few files.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

const LOCK_TTL_SECONDS: i64 = 600;

/// Runs `holdfast COMMAND FILE` with the flags of a member, and more.
async fn run_for_member(
    cluster: &Cluster,
    member: usize,
    what: &str,
    file: &Path,
    more: &[&str],
) -> Finished {
    let mut arguments = vec![what.to_owned(), file.display().to_string()];
    arguments.extend(cluster.identity(member));
    // `restore_pause.rs` tests the pause.
    arguments.push("--holdfast-restore-pause=0s".to_owned());
    arguments.extend(more.iter().map(|argument| (*argument).to_owned()));
    run_to_end(cluster.dir(), &arguments, RESTORE_TIMEOUT).await.expect("the process exits")
}

#[track_caller]
fn succeeded(finished: &Finished) {
    assert_eq!(finished.exit, Exit::Code(0), "{finished:?}");
}

/// The fields of `snapshot status`.
async fn status(dir: &Path, file: &Path) -> Value {
    let arguments = ["snapshot", "status", "-w", "json"].map(str::to_owned);
    let arguments = [arguments.as_slice(), &[file.display().to_string()]].concat();
    let finished = run_to_end(dir, &arguments, RESTORE_TIMEOUT).await.expect("the process exits");
    succeeded(&finished);
    serde_json::from_str(&finished.stdout).expect("JSON")
}

/// All pairs, with revisions, versions and leases.
fn pairs(etcdctl: &Etcdctl, more: &[&str]) -> Value {
    let command = [&["get", "", "--prefix"], more].concat();
    etcdctl.json(&command)["kvs"].clone()
}

fn revision(etcdctl: &Etcdctl) -> i64 {
    etcdctl.json(&["get", "nothing"])["header"]["revision"].as_i64().expect("a revision")
}

fn cluster_id(etcdctl: &Etcdctl) -> u64 {
    etcdctl.json(&["get", "nothing"])["header"]["cluster_id"].as_u64().expect("an id")
}

/// Puts until `stop` is set. Returns the number of puts.
async fn load(mut client: Client, stop: Arc<AtomicBool>) -> usize {
    let mut puts = 0;
    while !stop.load(Ordering::SeqCst) {
        let (key, value) = (format!("load/{}", puts % 500), format!("{puts}").repeat(50));
        client.put(key, value, None).await.expect("a put");
        puts += 1;
    }
    puts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_continues_from_the_saved_state() {
    let mut cluster = Cluster::start(3).await;
    cluster.extend_deadline(Duration::from_secs(240));
    let all = Etcdctl::all(&cluster);
    let mut client = cluster.client(0).await;
    for n in 0..3_000 {
        client.put(format!("kept/{n:04}"), vec![b'x'; 400], None).await.expect("a put");
    }
    let lock_lease = client.lease_grant(LOCK_TTL_SECONDS, None).await.expect("a lease").id();
    let options = LockOptions::new().with_lease(lock_lease);
    client.lock("held", Some(options)).await.expect("the lock");
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|member| (cluster.endpoint(member), stop.clone()))
        .map(|(endpoint, stop)| {
            tokio::spawn(async move { load(connect(&endpoint).await, stop).await })
        })
        .collect();
    let dying = client.lease_grant(30, None).await.expect("a lease").id();
    let on_lease = PutOptions::new().with_lease(dying);
    client.put("dying", "soon", Some(on_lease)).await.expect("a put");
    let granted_at = Instant::now();

    let file = cluster.dir().join("saved");
    let text = file.display().to_string();
    Etcdctl::member(&cluster, 1).ok(&["snapshot", "save", &text]);
    let since_grant = granted_at.elapsed();
    stop.store(true, Ordering::SeqCst);
    for writer in writers {
        assert!(writer.await.expect("a writer") > 0);
    }
    assert_eq!(fs::metadata(&file).expect("a file").len() % 512, 32);

    let saved = status(cluster.dir(), &file).await;
    let saved_at = saved["revision"].as_i64().expect("a revision");
    assert!(saved_at < revision(&all), "writes continued after the save");
    let at = format!("--rev={saved_at}");
    let before = pairs(&all, &[&at]);
    assert_eq!(
        saved["totalKey"].as_u64().expect("a number") as usize,
        before.as_array().expect("pairs").len()
    );
    let hashes = Etcdctl::member(&cluster, 2).json(&["endpoint", "hashkv", &at]);
    assert_eq!(hashes[0]["HashKV"]["hash"], saved["hash"], "{hashes}");
    let old_id = cluster_id(&all);

    cluster.kill_all();
    for member in 0..3 {
        fs::remove_dir_all(cluster.data_dir(member)).expect("a folder");
    }
    // A restored member and one that was not restored do not form a cluster.
    succeeded(&run_for_member(&cluster, 0, "restore", &file, &[]).await);
    cluster.spawn(0);
    cluster.spawn(1);
    let served = async {
        loop {
            let mut client = cluster.client(0).await;
            if client.get("kept/0001", None).await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    assert_pending(Duration::from_secs(4), "a lone member has no quorum", served).await;
    cluster.kill(1);
    fs::remove_dir_all(cluster.data_dir(1)).expect("a folder");
    succeeded(&run_for_member(&cluster, 1, "restore", &file, &[]).await);
    succeeded(&run_for_member(&cluster, 2, "restore", &file, &[]).await);
    cluster.spawn(1);
    cluster.spawn(2);
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
    }

    // Later than any revision of another cluster that was restored from this file.
    let restored = revision(&all);
    assert!(FROM_THE_CLOCK.contains(&restored), "{restored}");
    for member in 0..3 {
        let etcdctl = Etcdctl::member(&cluster, member);
        assert_eq!(pairs(&etcdctl, &[]), before, "member {member}");
        assert_eq!(revision(&etcdctl), restored, "member {member}");
        assert_ne!(cluster_id(&etcdctl), old_id);
        assert_eq!(cluster_id(&etcdctl), cluster_id(&all));
    }
    let mut client = cluster.client(2).await;
    let from_before = WatchOptions::new().with_prefix().with_start_revision(saved_at);
    let mut watch = client.watch("kept/", Some(from_before)).await.expect("a watch");
    let canceled = within(SOON, "the watch's end", async {
        loop {
            let answer = watch.message().await.expect("no error").expect("an answer");
            assert!(answer.events().is_empty(), "{answer:?}");
            if answer.canceled() {
                return answer;
            }
        }
    })
    .await;
    assert_eq!(canceled.compact_revision(), restored);

    let left = client.lease_time_to_live(lock_lease, None).await.expect("the lease");
    assert!(left.ttl() > LOCK_TTL_SECONDS - 120, "{left:?}");
    let mut waiting = cluster.client(1).await;
    assert_pending(Duration::from_secs(1), "the lock is held", waiting.lock("held", None)).await;
    client.lease_revoke(lock_lease).await.expect("revoked");
    within(SOON, "the lock", waiting.lock("held", None)).await.expect("the lock");

    // The file lacks what a member has acknowledged since, so the member must not rejoin from it.
    cluster.kill(2);
    let aside = cluster.dir().join("aside");
    fs::rename(cluster.data_dir(2), &aside).expect("a folder");
    cluster.spawn(2);
    eventually(SOON, "it has found the restored members", || async {
        cluster.log(2).contains("a member of another cluster").then_some(())
    })
    .await;
    cluster.kill(2);
    fs::remove_dir_all(cluster.data_dir(2)).expect("a folder");
    succeeded(&run_for_member(&cluster, 2, "restore", &file, &[]).await);
    let arguments = cluster.arguments(2).to_vec();
    let again = run_to_end(cluster.dir(), &arguments, SOON).await.expect("the process exits");
    assert_eq!(again.exit, Exit::Code(2), "{again:?}");
    assert!(again.stderr.contains("it has lost its data"), "{again:?}");
    fs::remove_dir_all(cluster.data_dir(2)).expect("a folder");
    fs::rename(&aside, cluster.data_dir(2)).expect("a folder");
    cluster.restart(2).await;

    let restored_at = Instant::now();
    let gone = || async {
        let answer = cluster.client(0).await.get("dying", None).await.ok()?;
        answer.kvs().is_empty().then(Instant::now)
    };
    let gone_at = eventually(Duration::from_secs(60), "the end of a lease", gone).await;
    // The lease's remaining time at the save started to run again when the cluster had a leader.
    let most = Duration::from_secs(30).saturating_sub(since_grant) + SOON;
    assert!(gone_at - restored_at < most, "{:?} of {most:?}", gone_at - restored_at);

    // Both restarts and further snapshots are ordinary ones.
    client.put("after", "all", None).await.expect("a put");
    cluster.kill_all();
    for member in 0..3 {
        cluster.spawn(member);
    }
    cluster.wait_until_serving(0).await;
    all.ok(&["get", "after"]);
    let again = cluster.dir().join("again");
    Etcdctl::member(&cluster, 0).ok(&["snapshot", "save", &again.display().to_string()]);
    assert!(status(cluster.dir(), &again).await["revision"].as_i64() > Some(restored));
}

#[tokio::test]
async fn restore_refuses_what_it_must_not_use_and_leaves_nothing_behind() {
    let mut cluster = Cluster::start(1).await;
    let etcdctl = Etcdctl::member(&cluster, 0);
    etcdctl.ok(&["put", "a", "1"]);
    let file = cluster.dir().join("saved");
    etcdctl.ok(&["snapshot", "save", &file.display().to_string()]);

    let in_use = run_for_member(&cluster, 0, "restore", &file, &[]).await;
    assert_eq!(in_use.exit, Exit::Code(1));
    assert!(in_use.stderr.contains("is in use"), "{in_use:?}");
    cluster.kill_all();
    fs::remove_dir_all(cluster.data_dir(0)).expect("a folder");

    let mut bytes = fs::read(&file).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = cluster.dir().join("damaged");
    fs::write(&damaged, &bytes).expect("a file");
    let text = cluster.dir().join("text");
    fs::write(&text, "some text").expect("a file");
    for (what, file, message) in [
        ("restore", &damaged, "does not match the trailing hash"),
        ("restore", &cluster.dir().join("absent"), "No such file"),
        ("import", &text, "neither a snapshot of Holdfast or etcd nor a member's db"),
    ] {
        let refused = run_for_member(&cluster, 0, what, file, &[]).await;
        assert_eq!(refused.exit, Exit::Code(1), "{refused:?}");
        assert!(refused.stderr.contains(message), "{refused:?}");
        assert!(!cluster.data_dir(0).exists(), "{what} {}", file.display());
    }
    let wrong = run_for_member(&cluster, 0, "restore", &file, &["--bump-revision", "-1"]).await;
    assert_eq!(wrong.exit, Exit::Code(2), "{wrong:?}");

    // The history stays readable on request.
    let more = ["--bump-revision=0", "--mark-compacted=false"];
    succeeded(&run_for_member(&cluster, 0, "restore", &file, &more).await);
    cluster.spawn(0);
    cluster.wait_until_serving(0).await;
    assert_eq!(revision(&etcdctl), 2);
    assert_eq!(etcdctl.ok(&["get", "a", "--rev=2", "--print-value-only"]), "1\n");
}

/// A killed command leaves no output that looks valid, and succeeds when it is run again.
#[tokio::test]
async fn a_killed_save_or_restore_is_repeated() {
    let mut cluster = Cluster::start(1).await;
    cluster.extend_deadline(Duration::from_secs(240));
    let mut client = cluster.client(0).await;
    for n in 0..40 {
        client.put(format!("large/{n}"), vec![b'x'; 1 << 20], None).await.expect("a put");
    }
    let file = cluster.dir().join("saved");
    let (endpoint, path) = (cluster.endpoint(0), file.display().to_string());
    let save = ["snapshot", "save", "--endpoints", &endpoint, &path].map(str::to_owned);
    let unfinished = cluster.dir().join("saved.unfinished");
    let mut interrupted = 0;
    for kills in 0..4 {
        let mut running = command(program()).args(&save).spawn().expect("the process runs");
        let has_begun = || async { unfinished.exists().then_some(()) };
        eventually(SOON, "the file", has_begun).await;
        tokio::time::sleep(Duration::from_millis(20 * kills)).await;
        running.kill().expect("a child can be killed");
        running.wait().expect("a child can be waited for");
        // The command may have finished before the kill.
        if fs::remove_file(&file).is_err() {
            interrupted += 1;
        }
    }
    assert!(interrupted > 0, "no kill has interrupted a save");
    succeeded(&run_to_end(cluster.dir(), &save, RESTORE_TIMEOUT).await.expect("the process exits"));
    assert!(!unfinished.exists());

    let data = cluster.data_dir(0);
    cluster.kill_all();
    fs::remove_dir_all(&data).expect("a folder");
    let mut restore = vec!["restore".to_owned(), path.clone()];
    restore.extend(cluster.identity(0));
    let mut interrupted = 0;
    for kills in 0..4 {
        let mut running = command(program())
            .args(&restore)
            .stdout(Stdio::null())
            .spawn()
            .expect("the process runs");
        let has_begun = || async { data.join("state").exists().then_some(()) };
        eventually(SOON, "the state", has_begun).await;
        tokio::time::sleep(Duration::from_millis(50 * kills)).await;
        running.kill().expect("a child can be killed");
        running.wait().expect("a child can be waited for");
        if data.join("member.json").exists() {
            fs::remove_dir_all(&data).expect("a folder");
        } else {
            interrupted += 1;
        }
    }
    assert!(interrupted > 0, "no kill has interrupted a restore");
    succeeded(
        &run_to_end(cluster.dir(), &restore, RESTORE_TIMEOUT).await.expect("the process exits"),
    );
    cluster.spawn(0);
    cluster.wait_until_serving(0).await;
    let compare = ["compare", &path, &cluster.endpoint(0), "--ignore-revisions"];
    let compare = compare.map(str::to_owned);
    succeeded(
        &run_to_end(cluster.dir(), &compare, RESTORE_TIMEOUT).await.expect("the process exits"),
    );
}

#[tokio::test]
async fn a_cluster_imported_from_etcd_has_its_keys_revisions_and_leases() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.extend_deadline(Duration::from_secs(240));
    let mut etcd = Etcd::start(etcd(), &[]).await;
    let from = Etcdctl::at(&etcd.endpoint);
    let leases = fill(&mut connect(&etcd.endpoint).await).await;
    from.ok(&["user", "add", "alice:secret"]);
    let (expected, at) = (pairs(&from, &[]), revision(&from));
    assert!(expected.as_array().expect("pairs").len() > 8_000);
    let snapshot = cluster.dir().join("etcd-snapshot");
    from.ok(&["snapshot", "save", &snapshot.display().to_string()]);
    let db = etcd.stop();

    for member in 0..3 {
        let imported = run_for_member(&cluster, member, "import", &snapshot, &[]).await;
        succeeded(&imported);
        assert!(imported.stdout.contains(&format!("etcd was at revision {at}")), "{imported:?}");
        assert!(imported.stdout.contains("20 leases"), "{imported:?}");
        cluster.spawn(member);
    }
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
        let etcdctl = Etcdctl::member(&cluster, member);
        assert!(pairs(&etcdctl, &[]) == expected, "member {member}");
        assert!(FROM_THE_CLOCK.contains(&revision(&etcdctl)));
        assert_eq!(etcdctl.lines(&["user", "list"]), ["alice"]);
    }
    let mut client = cluster.client(1).await;
    for (n, lease) in leases.iter().enumerate() {
        let granted = 1_000 + n as i64;
        let answer = client.lease_time_to_live(*lease, None).await.expect("a lease");
        assert_eq!(answer.granted_ttl(), granted);
        assert!((granted - 60..=granted).contains(&answer.ttl()), "{answer:?}");
    }
    let listed = client.leases().await.expect("leases").leases().len();
    assert_eq!(listed, leases.len());
    // A key is deleted with the lease that it had in etcd.
    let on_lease = client.lease_time_to_live(
        leases[1],
        Some(etcd_client::LeaseTimeToLiveOptions::new().with_keys()),
    );
    let keys = on_lease.await.expect("a lease").keys().to_vec();
    assert!(!keys.is_empty());
    client.lease_revoke(leases[1]).await.expect("revoked");
    assert!(client.get(keys[0].clone(), None).await.expect("a range").kvs().is_empty());

    // The same from the file of the member itself.
    cluster.kill_all();
    fs::remove_dir_all(cluster.data_dir(0)).expect("a folder");
    let alone = cluster.identity(0);
    let mut alone: Vec<String> =
        alone.chunks(2).filter(|pair| pair[0] != "--initial-cluster").flatten().cloned().collect();
    let peer =
        alone.chunks(2).find(|pair| pair[0] == "--initial-advertise-peer-urls").expect("a flag")[1]
            .clone();
    alone.extend(["--initial-cluster".to_owned(), format!("m1={peer}")]);
    let mut arguments = vec!["import".to_owned(), db.display().to_string()];
    arguments.extend(alone);
    let imported =
        run_to_end(cluster.dir(), &arguments, RESTORE_TIMEOUT).await.expect("the process exits");
    succeeded(&imported);
    assert!(imported.stderr.contains("no hash was checked"), "{imported:?}");
    assert!(
        imported.stdout.contains(&format!("revision {at}: history before it is compacted")),
        "{imported:?}"
    );
}
