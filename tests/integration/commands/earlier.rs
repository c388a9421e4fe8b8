//! Commands and the client library on clusters without sessions: etcd, earlier releases, and an earlier cluster version.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_client::{Client, Config, Error, Reason};
use holdfast_harness::wait::eventually;
use holdfast_harness::{Cluster, Release};
use tokio::time::timeout;

use crate::{
    LIMIT, Running, WAITS, code, holder, is_etcd, member_with, program, queued, revoke, run,
};

async fn connect(at: &str) -> Client {
    Config::default().endpoints([at]).connect().await.expect("the member responds")
}

pub async fn member_without_sessions() -> (Cluster, String) {
    member_with(if is_etcd() { &[] } else { &["--holdfast-hold-version=true"] }).await
}

#[tokio::test]
#[ignore = "needs releases"]
async fn jobs_and_waiters_outlast_the_upgrade_of_their_cluster() {
    if is_etcd() {
        return;
    }
    let outlasts = async |first: &Path| {
        let mut cluster = Cluster::prepare_program(first, 1, &[]);
        cluster.set_environment(0, vec![("HOLDFAST_HOLD_VERSION".into(), "true".into())]);
        cluster.start_all().await;
        let (at, channel) = (format!("127.0.0.1:{}", cluster.client_port(0)), cluster.channel(0));
        let rest = ["--ttl=1m", "--", "sh", "-c", WAITS];
        let mut job = Running::spawn(&at, &[&["lock", "a", "--owner=me"], &rest[..]].concat());
        let key = Bytes::from(job.line().await.expect("the key"));
        assert_eq!(holder(&channel, "a").await.owner, "me");
        let mut next = Running::spawn(&at, &[&["elect", "a", "v"], &rest[..]].concat());
        queued(&channel, "a", &[key]).await;
        let client = connect(&at).await;
        let refused = client.read("b").acquire().await.expect_err("it has no sessions");
        assert_eq!(refused.reason(), Reason::ClusterVersion);
        let held = client.lock("b").acquire().await.unwrap();
        held.put("k", "v").await.expect("every release checks fences");
        held.release().await.unwrap();

        cluster.terminate(0, LIMIT).await;
        cluster.set_program(0, program());
        cluster.set_environment(0, Vec::new());
        cluster.restart(0).await;
        let shares = || async { client.read("b").acquire().await.ok().map(drop) };
        eventually(LIMIT, "the same client gains read locks", shares).await;
        let reader = run(&at, &["lock", "a", "--shared", "--try", "--", "true"]).await;
        assert_eq!(code(&reader), Some(75));
        job.unblock().await;
        job.expect_line("done").await;
        assert_eq!(job.code().await, Some(0));
        next.line().await.expect("it leads");
        next.unblock().await;
        assert_eq!(next.code().await, Some(0));
    };
    let released: Vec<_> = Release::all().into_iter().map(Release::program).collect();
    join_all(released.iter().map(AsRef::as_ref).chain([program()]).map(outlasts)).await;
}

#[tokio::test]
async fn tasks_of_one_client_exclude_each_other_and_lose_their_locks_singly() {
    let (cluster, at) = member_without_sessions().await;
    let client = connect(&at).await;
    let (first, other) = (client.lock("a").acquire(), client.lock("b").acquire());
    let (first, other) = (first.await.unwrap(), other.await.unwrap());
    assert!(client.lock("a").try_acquire().await.unwrap().is_none());
    let waiter = client.lock("a").enter().unwrap();
    let key = first.places().remove(0).key;
    queued(&cluster.channel(0), "a", std::slice::from_ref(&key)).await;
    assert!(timeout(Duration::from_millis(200), waiter.granted()).await.is_err());

    revoke(&cluster.channel(0), std::str::from_utf8(&key).unwrap()).await;
    timeout(LIMIT, first.lost()).await.expect("the loss is reported");
    let second = timeout(LIMIT, waiter.granted()).await.unwrap().unwrap();
    assert!(second.token() > first.token() && other.valid());
    drop((waiter, second));
    for _ in 0..5 {
        let again = client.lock("a").try_acquire().await.unwrap();
        assert!(again.is_some(), "a try comes after the release before it");
    }
    let written = other.put("k", "v").await;
    assert_eq!(written.err().map(|it| it.reason()), is_etcd().then_some(Reason::ClusterVersion));
    drop((first, other));
    client.close().await.unwrap();
    assert_eq!(code(&run(&at, &["lock", "b", "--try", "--", "true"]).await), Some(0));
}

#[tokio::test]
async fn a_leader_proclaims_and_is_observed() -> Result<(), Error> {
    let (_cluster, at) = member_without_sessions().await;
    let client = connect(&at).await;
    let mut observer = client.observe("e")?;
    let mut next = async || {
        let leader = timeout(LIMIT, observer.next()).await.expect("a change").unwrap();
        leader.map(|leader| leader.value)
    };
    assert_eq!(next().await, None);
    let term = client.election("e").value("one").lead(async |term| {
        assert_eq!(next().await, Some("one".into()));
        term.proclaim("two").await?;
        assert_eq!(next().await, Some("two".into()));
        Ok::<_, Error>(())
    });
    term.await??;
    assert_eq!(next().await, None);
    Ok(())
}
