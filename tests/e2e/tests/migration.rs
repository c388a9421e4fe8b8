//! The way from etcd to Holdfast and back, as an operator takes it: nothing is lost, revisions continue, and
//! `holdfast compare` says so.
//!
//! Needs a real etcd (`ETCD`), with `etcdutl` beside it.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, LockOptions, WatchOptions};
use holdfast_e2e::addresses::connect;
use holdfast_e2e::check::{SOON, assert_pending};
use holdfast_e2e::etcd_server::{Etcd, fill};
use holdfast_e2e::process::{Exit, Finished, run_to_end};
use holdfast_e2e::program::etcd;
use holdfast_e2e::{Cluster, Etcdctl, eventually, within};

const LIMIT: Duration = Duration::from_secs(60);

/// etcd and etcdutl.
fn programs() -> (&'static Path, PathBuf) {
    let etcd = etcd();
    let etcdutl = etcd.with_file_name("etcdutl");
    assert!(etcdutl.is_file(), "{} is missing", etcdutl.display());
    (etcd, etcdutl)
}

async fn holdfast(cluster: &Cluster, arguments: &[&str]) -> Finished {
    let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
    run_to_end(cluster.dir(), &arguments, LIMIT).await.expect("the process exits")
}

#[track_caller]
fn assert_equal(compared: &Finished) {
    assert_eq!(compared.exit, Exit::Code(0), "{}{}", compared.stdout, compared.stderr);
    assert!(compared.stdout.ends_with("\nequal\n"), "{}", compared.stdout);
}

/// Users and roles, and authentication that is enabled.
fn add_accounts(etcdctl: &Etcdctl) {
    for command in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "alice:rabbit"],
        &["user", "add", "nobody", "--no-password"],
        &["role", "add", "app"],
        &["role", "grant-permission", "app", "readwrite", "key/", "--prefix=true"],
        &["role", "grant-permission", "app", "read", "big"],
        &["user", "grant-role", "alice", "app"],
        &["auth", "enable"],
    ] {
        etcdctl.ok(command);
    }
}

async fn log_in(endpoint: &str, user: &str, password: &str) -> Client {
    let options = ConnectOptions::new().with_user(user, password);
    Client::connect([endpoint], Some(options)).await.expect("the password is right")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_from_etcd_to_holdfast_and_back_with_all_it_has() {
    let (program, etcdutl) = programs();
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.extend_deadline(Duration::from_secs(240));
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let (from_etcd, from_holdfast) = (path("from-etcd.db"), path("from-holdfast.db"));
    let mut old = Etcd::start(program, &[]).await;
    let leases = fill(&mut connect(&old.endpoint).await).await;
    add_accounts(&Etcdctl::at(&old.endpoint));
    let root = ["--user", "root:secret"];
    Etcdctl::at(&old.endpoint).ok(&[&root[..], &["snapshot", "save", &from_etcd]].concat());
    let mut client = log_in(&old.endpoint, "root", "secret").await;
    let last = client.get("big", None).await.expect("a read").header().expect("one").revision();
    old.stop();

    for member in 0..3 {
        let identity = cluster.identity(member);
        let mut arguments =
            vec!["restore", &from_etcd, "--keep-revisions", "--holdfast-restore-pause=0s"];
        arguments.extend(identity.iter().map(String::as_str));
        let restored = holdfast(&cluster, &arguments).await;
        assert_eq!(restored.exit, Exit::Code(0), "{restored:?}");
        cluster.spawn(member);
    }
    for member in 0..3 {
        cluster.wait_until_serving(member).await;
    }
    let here = cluster.endpoint(1);
    assert_equal(&holdfast(&cluster, &["compare", &from_etcd, &here, root[0], root[1]]).await);

    // A watch continues behind the last revision that its client has seen on etcd.
    let mut client = log_in(&here, "alice", "rabbit").await;
    let seen = WatchOptions::new().with_prefix().with_start_revision(last - 20);
    let mut watch = client.watch("key/", Some(seen)).await.expect("a watch");
    let past = async {
        loop {
            let answer = watch.message().await.expect("no error").expect("an answer");
            assert!(!answer.canceled(), "{answer:?}");
            if !answer.events().is_empty() {
                return;
            }
        }
    };
    within(SOON, "what happened on etcd", past).await;
    let put = client.put("key/new", "from holdfast", Some(Default::default())).await;
    let revision = put.expect("alice may write").header().expect("one").revision();
    assert_eq!(revision, last + 1);
    client.put("other", "", None).await.expect_err("alice may not write elsewhere");

    let mut client = log_in(&here, "root", "secret").await;
    let lock = LockOptions::new().with_lease(leases[3]);
    client.lock("deploy", Some(lock)).await.expect("the lock");
    Etcdctl::member(&cluster, 2).ok(&[&root[..], &["snapshot", "save", &from_holdfast]].concat());
    let status = Command::new(&etcdutl).args(["snapshot", "status", &from_holdfast]).output();
    let status = status.expect("etcdutl runs");
    assert!(status.status.success(), "{status:?}");

    let etcdutl = etcdutl.display().to_string();
    let back = [etcdutl.as_str(), "snapshot", "restore", &from_holdfast];
    let new = Etcd::start(program, &back).await;
    let compared = ["compare", &from_holdfast, &new.endpoint, root[0], root[1]];
    assert_equal(&holdfast(&cluster, &compared).await);
    let mut client = log_in(&new.endpoint, "alice", "rabbit").await;
    let read = client.get("key/new", None).await.expect("a read");
    assert_eq!(read.kvs()[0].value(), b"from holdfast");
    // The lock is held, and free when its lease is over.
    let mut client = log_in(&new.endpoint, "root", "secret").await;
    let mut waiting = client.clone();
    let mut waiting = pin!(waiting.lock("deploy", None));
    assert_pending(Duration::from_secs(1), "the lock is held", waiting.as_mut()).await;
    let left = client.lease_time_to_live(leases[3], None).await.expect("the lease");
    assert!(left.ttl() > 500, "{left:?}");
    client.lease_revoke(leases[3]).await.expect("revoked");
    within(SOON, "the lock", waiting).await.expect("the lock");
}

/// Starts one member, and waits until it saves snapshots in etcd's format.
async fn member_at_latest_version() -> Cluster {
    let cluster = Cluster::start(1).await;
    let file = cluster.dir().join("probe.db").display().to_string();
    eventually(LIMIT, "a snapshot in etcd's format", || async {
        Etcdctl::member(&cluster, 0).ok(&["snapshot", "save", &file]);
        // bbolt begins with the number of page zero.
        std::fs::read(&file).expect("a file").starts_with(&[0; 8]).then_some(())
    })
    .await;
    cluster
}

/// Starts an etcd from a snapshot of `cluster`.
async fn move_to_etcd(cluster: &Cluster, (program, etcdutl): (&Path, PathBuf)) -> Etcd {
    let file = cluster.dir().join("back.db").display().to_string();
    Etcdctl::member(cluster, 0).ok(&["snapshot", "save", &file]);
    let restore = [etcdutl.to_str().expect("text"), "snapshot", "restore", &file];
    Etcd::start(program, &restore).await
}

#[tokio::test]
async fn etcd_renews_a_restored_lease_for_its_full_ttl() {
    let cluster = member_at_latest_version().await;
    let client = cluster.client(0).await;
    let lease = client.clone().lease_grant(100, None).await.expect("a lease").id();
    let remaining = async |mut client: Client| {
        client.lease_time_to_live(lease, None).await.expect("a TTL").ttl()
    };
    let has_aged = || async { (remaining(client.clone()).await <= 93).then_some(()) };
    eventually(LIMIT, "the lease ages", has_aged).await;

    let etcd = move_to_etcd(&cluster, programs()).await;
    let client = connect(&etcd.endpoint).await;
    eventually(SOON, "a renewal for the full TTL", || async {
        Etcdctl::at(&etcd.endpoint).ok(&["lease", "keep-alive", "--once", &format!("{lease:x}")]);
        (remaining(client.clone()).await >= 98).then_some(())
    })
    .await;
}

/// A branch of the file has room for 123 leaves. bbolt panics if the 124th is alone in its branch and shrinks.
#[tokio::test]
async fn etcd_compacts_a_restored_history_that_just_overflows_a_branch() {
    let cluster = member_at_latest_version().await;
    let mut client = cluster.client(0).await;
    for leaf in 0..123 {
        client.put(format!("{leaf}"), vec![0; 5_000], None).await.expect("a put");
    }
    client.put("last", "old", None).await.expect("a put");
    let put = client.put("last", "new", None).await.expect("a put");
    let revision = put.header().expect("a header").revision().to_string();

    let etcd = move_to_etcd(&cluster, programs()).await;
    let etcdctl = Etcdctl::at(&etcd.endpoint);
    etcdctl.ok(&["compact", "--physical", &revision]);
    etcdctl.ok(&["defrag"]);
    assert_eq!(etcdctl.lines(&["get", "last"]), ["last", "new"]);
}
