//! What only the Rust client has: guards, threads, panics and forks. `tests/clients` has what all clients share.

use std::time::Duration;

use holdfast_client::{Cause, Client, Config, Error};
use holdfast_e2e::calls::{keys, wait_for_queue};
use holdfast_e2e::check::SOON;
use holdfast_e2e::{Cluster, within};

/// No lease of these tests expires, so a place that is gone was released.
const TTL: Duration = Duration::from_secs(600);

fn client(cluster: &Cluster) -> Client {
    Config::default().endpoints(cluster.endpoints()).ttl(TTL).timeout(SOON).build().unwrap()
}

#[tokio::test]
async fn a_clone_of_the_guard_keeps_the_lock_after_its_work_was_cancelled() {
    let (cluster, mut etcd) = Cluster::single().await;
    let hf = client(&cluster);
    let clone = hf.lock("a").run(async |held| held).await.unwrap();
    assert_eq!(clone.check().unwrap_err().cause, Cause::Released);
    let other = client(&cluster);
    assert!(other.lock("a").try_acquire().await.unwrap().is_none());
    let token = clone.token();
    drop(clone);
    let next = within(SOON, "the next grant", other.lock("a").acquire()).await.unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
    assert!(keys(&mut etcd, "a/").await.is_empty());
}

#[tokio::test]
async fn a_panic_of_the_work_releases_the_lock() {
    let (cluster, etcd) = Cluster::single().await;
    let hf = client(&cluster);
    let task = tokio::spawn(hf.lock("a").run(async |_| panic!("on purpose")));
    assert!(task.await.is_err_and(|error| error.is_panic()));
    wait_for_queue(&etcd, "a/", 0).await;
}

#[tokio::test]
async fn dropping_the_last_handle_ends_the_session() {
    let (cluster, mut etcd) = Cluster::single().await;
    let held = client(&cluster).lock("a").acquire().await.unwrap();
    assert!(held.valid());
    let (grant, lease) = (held.grant(), held.lease());
    drop(held);
    assert!(!grant.valid());
    within(SOON, "the end of the lease", async {
        while etcd.lease_time_to_live(lease, None).await.unwrap().ttl() >= 0 {}
    })
    .await;
}

#[tokio::test]
async fn an_unreachable_cluster_is_named_in_the_error() {
    let cluster = Cluster::prepare(1, &[]);
    let config = Config::default().endpoints(cluster.endpoints()).timeout(Duration::from_secs(2));
    let Err(Error::Unavailable(text)) = config.connect().await else { panic!("it has connected") };
    assert!(text.contains(&cluster.endpoint(0)) && text.contains("refused"), "{text}");
}

#[tokio::test]
async fn a_forked_child_holds_nothing_and_needs_no_runtime() {
    let (cluster, mut etcd) = Cluster::single().await;
    let hf = client(&cluster);
    let held = hf.lock("parent").acquire().await.unwrap();
    // SAFETY: the child uses only the client and the allocator, which both allow for a fork, and ends with `_exit`.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: it only starts a timer, whose signal ends a child that hangs.
        unsafe { libc::alarm(120) };
        let is_invalid = held.check().is_err_and(|loss| loss.cause == Cause::Forked);
        let lease = held.lease();
        drop(held);
        let has_own_session = futures::executor::block_on(async {
            let own = hf.lock("child").wait(SOON).acquire().await;
            own.is_ok_and(|own| own.lease() != lease) && hf.close().await.is_ok()
        });
        drop(hf);
        // SAFETY: it ends the process at once.
        unsafe { libc::_exit(i32::from(!is_invalid) + 2 * i32::from(!has_own_session)) };
    }
    let mut status = -1;
    // SAFETY: `status` is valid for the call.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    assert_eq!(status, 0);
    assert!(held.valid());
    assert_eq!(keys(&mut etcd, "parent/").await.len(), 1);
    assert!(keys(&mut etcd, "child/").await.is_empty());
}
