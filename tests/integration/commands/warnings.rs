//! Administrative commands name the locks that they endanger, and `del` refuses or spares them.

use std::time::Duration;

use holdfast_harness::wait::eventually;
use holdfast_harness::{Cluster, Proxy};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::users::{Shell, assert_has};
use crate::{LIMIT, Running, is_etcd, member, member_with, queued};

const HARMLESS: &str = "holdfast: dry run: no lock would be endangered\n";

async fn dry_run(shell: &Shell, line: &str) -> String {
    let [out, warning] = shell.exits(0, &format!("{line} --dry-run")).await;
    assert_eq!(out, "", "{line}");
    warning
}

async fn put_all(cluster: &Cluster, keys: impl IntoIterator<Item = String>, lease: &str) {
    let lease = i64::from_str_radix(lease, 16).unwrap();
    let puts =
        keys.into_iter().map(|key| PutRequest { key: key.into(), lease, ..Default::default() });
    let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).collect();
    let txn = TxnRequest { success, ..Default::default() };
    KvClient::new(cluster.channel(0)).txn(txn).await.unwrap();
}

#[tokio::test]
async fn each_change_names_only_the_locks_that_it_endangers() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    let red = root.of("red:pw");
    let _other = root.of("blue:pw").holder("lock blue/job").await;
    let (_job, key) = red.holder("lock red/job --owner first").await;
    let lease = key.split(['/', '.']).nth(2).unwrap();
    for line in [
        "user passwd red",
        "user passwd red --keep-old 1h",
        "user delete red",
        "user revoke-role red red",
        "role delete red",
        "role revoke-permission red red/ --prefix",
        "role grant-permission red read red/ --prefix",
        "role grant-permission red write red/ --prefix",
        "del red/job/ --prefix",
        "del c --from-key",
        &format!("del {key}"),
        &format!("lease revoke {lease}"),
    ] {
        assert_has(
            &dry_run(&root, line).await,
            "of 1 lock:\nholdfast:   red/job: holder first (user red)\n",
        );
    }
    for line in [
        "user passwd root",
        "auth enable",
        "del red/job",
        "del red/ --prefix --spare-locks",
        "role grant-permission red read red/job/ --prefix",
    ] {
        assert_eq!(dry_run(&root, line).await, HARMLESS, "{line}");
    }
    assert_has(&root.refusal("user delete rde --dry-run").await, "not found");
    assert_eq!(root.refusal("user delete rde").await.lines().count(), 1);
    red.out("put red/unchanged yes").await;
    let [out, warning] = root.exits(0, "user delete red").await;
    assert_eq!(out, "User red deleted\n");
    assert_has(&warning, "holder first");
}

#[tokio::test]
async fn other_roles_and_other_keys_of_a_lease_are_considered() {
    if is_etcd() {
        return;
    }
    let (_cluster, root) = Shell::with_teams().await;
    let (_job, key) = root.of("red:pw").holder("lock red/job").await;
    root.out("user grant-role red blue").await;
    assert_eq!(dry_run(&root, "role delete blue").await, HARMLESS);
    let lease = key.split(['/', '.']).nth(2).unwrap();
    root.of("red:pw").out(&format!("put blue/data v --lease {lease}")).await;
    assert_has(&dry_run(&root, "role delete blue").await, "red/job");
    root.out("user grant-role red root").await;
    assert_eq!(root.notes("role delete red").await, "");
    assert_has(&root.notes("user revoke-role red root").await, "red/job");
}

#[tokio::test]
async fn a_failed_search_stops_only_a_dry_run() {
    let (_cluster, root) = Shell::with_teams().await;
    root.out("role grant-permission red write red/ --prefix").await;
    let red = root.of("red:pw");
    red.out("put red/k v").await;
    assert_has(&red.refusal("del red/ --prefix --dry-run").await, "cannot check");
    assert_has(&red.refusal("del red/ --prefix --in-pages").await, "requires read permission");
    let lease = root.lease().await;
    root.out(&format!("put red/leased v --lease {lease}")).await;
    assert_has(&red.notes(&format!("lease revoke {lease}")).await, "without a check");
}

#[tokio::test]
async fn del_removes_holders_waiters_and_records_only_by_force() {
    if is_etcd() {
        return;
    }
    let (cluster, at) = member().await;
    let shell = Shell::new(at);
    let (job, key) = shell.holder("lock job --owner first").await;
    let _waiter = shell.job("lock job --shared --owner second");
    queued(&cluster.channel(0), "job", &[key.clone().into()]).await;
    assert_has(&dry_run(&shell, "auth enable").await, "job: holder first, waiter second\n");
    shell.out("put job/5 v").await;
    shell.out("lock job/daily --once monday -- true").await;
    let record = "1 record of --once, so finished jobs can run again:\nholdfast:   job/daily: 1\n";
    for range in ["job/daily --prefix", "job/daily.once/monday"] {
        assert_has(&dry_run(&shell, &format!("del {range}")).await, record);
    }
    assert!(!dry_run(&shell, "auth enable").await.contains("--once"));
    let sparing = "del job/ --prefix --spare-locks";
    assert_has(&shell.refusal(&format!("{sparing} --fence job=1")).await, "stale");
    assert_eq!(shell.out(&format!("{sparing} --prev-kv")).await, "1\njob/5\nv\n");
    shell.out("put job/5 v").await;
    for range in [
        "job/ --prefix",
        "job/ --prefix --in-pages",
        "j --from-key",
        "job/daily --prefix",
        "job/daily.once/monday",
        &key,
    ] {
        assert_has(&shell.refusal(&format!("del {range}")).await, "--force deletes them too");
    }
    assert_eq!(shell.out("del job/5").await, "1\n");
    assert_eq!(shell.out("del job/ --prefix --force").await, "3\n");
    assert_eq!(job.code().await, Some(74));
}

/// Against etcd, the command checks the range itself.
#[tokio::test]
async fn del_checks_a_range_of_several_pages_and_deletes_it_at_one_revision() {
    let (cluster, at) = member().await;
    let shell = Shell::new(at);
    let lease = shell.lease().await;
    put_all(&cluster, [format!("a/job/{lease}")], &lease).await;
    put_all(&cluster, (0..120).map(|number| format!("a/data/{number}")), "0").await;
    assert_has(&shell.refusal("del a/ --prefix").await, "--force deletes them too");
    let revision = async || {
        let now: serde_json::Value =
            serde_json::from_str(&shell.out("get a -w json").await).unwrap();
        now["header"]["revision"].as_i64().unwrap()
    };
    let before = revision().await;
    assert_eq!(shell.out("del a/data/ --prefix").await, "120\n");
    assert_eq!(revision().await, before + 1);
    assert_eq!(shell.out("del a/data/ --prefix").await, "0\n");
    assert_eq!(shell.out("get a/ --prefix --count-only").await, "1\n");
}

#[tokio::test]
async fn del_in_pages_deletes_the_whole_range_over_several_revisions() {
    let (cluster, at) = member().await;
    let shell = Shell::new(at);
    let lease = shell.lease().await;
    let keys = (0..120).map(|number| format!("k{number}/{lease}"));
    put_all(&cluster, keys.chain(["l".to_owned()]), &lease).await;
    assert_eq!(shell.out("del k --prefix --in-pages --force").await, "120\n");
    assert_eq!(shell.out("get k --from-key --count-only").await, "1\n");
    let now: serde_json::Value = serde_json::from_str(&shell.out("get l -w json").await).unwrap();
    let before = now["header"]["revision"].as_i64().unwrap() - 1;
    assert_eq!(shell.out(&format!("get k --prefix --count-only --rev {before}")).await, "20\n");
}

#[tokio::test]
async fn del_spares_locks_that_are_taken_while_it_runs() {
    // This limit leaves room for one key in each transaction.
    let (cluster, at) = member_with(&["--max-txn-ops=2"]).await;
    let (proxy, shell) = (Proxy::start(&at).await, Shell::new(at));
    let lease = shell.lease().await;
    let (reused, new) = (format!("k/y/{lease}"), format!("k/z/{lease}"));
    for key in (0..40).map(|number| format!("k/{number}")).chain([reused.clone()]) {
        put_all(&cluster, [key], "0").await;
    }
    proxy.delay(Duration::from_millis(50));
    let line = ["del", "k/", "--prefix", "--spare-locks", "--command-timeout=30s"];
    let mut del = Running::spawn(&proxy.address(), &line);
    let has_begun = || async {
        let first = RangeRequest { key: "k/0".into(), ..Default::default() };
        let found = KvClient::new(cluster.channel(0)).range(first).await.unwrap();
        found.get_ref().kvs.is_empty().then_some(())
    };
    eventually(LIMIT, "it has read all keys and deleted the first", has_begun).await;
    put_all(&cluster, [reused, new], &lease).await;
    del.expect_line("40").await;
    assert_eq!(shell.out("get k/ --prefix --count-only").await, "2\n");
}

#[tokio::test]
async fn locks_are_counted_across_pages() {
    let (cluster, at) = member_with(&["--max-txn-ops=20000", "--bcrypt-cost=4"]).await;
    let shell = Shell::new(at);
    let lease = shell.lease().await;
    put_all(&cluster, (0..10_001).map(|number| format!("k{number}/{lease}")), &lease).await;
    assert_has(&dry_run(&shell, "del k --prefix --command-timeout=30s").await, "of 10001 locks");
    shell.out("user add root:pw").await;
    shell.out("auth enable").await;
    let warning = dry_run(&shell.of("root:pw"), "user passwd root --command-timeout=30s").await;
    assert_has(&warning, "may endanger 10001 holders");
}
