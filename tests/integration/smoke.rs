//! Three real members lock, elect and lose their leader. Unlike the rest of this folder, `cargo test` runs this.

use std::time::Duration;

use holdfast_client::{Config, Error};
use holdfast_harness::Cluster;
use holdfast_harness::wait::{eventually, within};

/// The limit of all waits of the clients, which only a test that hangs reaches. No lease ends before it.
const PATIENCE: Duration = Duration::from_secs(100);

#[tokio::test]
async fn a_lock_and_a_leadership_outlast_the_leader_of_the_cluster() -> Result<(), Error> {
    let mut cluster = Cluster::start(3).await;
    let config =
        || Config::default().endpoints(cluster.endpoints()).ttl(PATIENCE).timeout(PATIENCE);
    let (first, second) = (config().connect().await?, config().connect().await?);
    for client in [&first, &second] {
        // A new cluster has no sessions until its version has risen, and only sessions have read locks.
        eventually(PATIENCE, "sessions", || async {
            client.read("r").acquire().await.ok().map(drop)
        })
        .await;
    }
    let scenario = async {
        let held = first.lock("deploy").acquire().await?;
        let waiter = second.lock("deploy").enter()?;
        let leads = first.election("chief").value("first").lead(async |term| {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            assert_ne!(cluster.leader().await, leader);

            assert!(second.lock("deploy").try_acquire().await?.is_none());
            let chief = second.observe("chief")?.next().await?.expect("the election has a leader");
            assert_eq!(chief.value, "first".as_bytes());
            assert!(held.valid() && term.valid());
            Ok::<_, Error>(term.token())
        });
        let first_term = leads.await??;
        let second_term = second.election("chief").lead(async |term| term.token()).await?;
        assert!(second_term > first_term);

        let token = held.token();
        held.release().await?;
        assert!(waiter.granted().await?.token() > token);

        // The close ends the client's own runtime.
        let held = first.lock("last").acquire().await?;
        let (released, closed) = tokio::join!(biased; held.release(), first.close());
        closed.and(released)
    };
    within(PATIENCE, "the scenario", scenario).await
}
