//! The cluster that users start from, `deploy/docker-compose.yml`: locks and elections
//! through it while its containers are killed, paused and disconnected.
//!
//! Ignored unless asked for: it needs a Docker engine and a static binary.

use std::time::{Duration, Instant};

use etcd_client::LockOptions;
use holdfast_e2e::check::{SOON, eventually, report, within};
use holdfast_e2e::compose::{Compose, Fault};
use holdfast_e2e::holders::{LockClients, METHODS};
use holdfast_e2e::variables::seed;
use holdfast_rules::Rule;

const FAULTS: [Fault; 3] = [Fault::Kill, Fault::Pause, Fault::Disconnect];

/// The server's request timeout with default flags: 5 s plus two election timeouts.
const OPEN_CALLS: Duration = Duration::from_secs(7);

#[tokio::test]
#[ignore = "needs docker"]
async fn containers_come_healthy_and_keep_a_lock_when_they_are_replaced() {
    let compose = Compose::up().await;
    for member in 0..3 {
        compose.health_is(member, "healthy").await;
    }
    let mut client = compose.addresses.client(0).await;
    let lease = client.lease_grant(120, None).await.expect("a lease").id();
    let held = client.lock("kept", Some(LockOptions::new().with_lease(lease))).await;
    let held = held.expect("the lock").key().to_vec();

    compose.replace_all().await;

    let mut client = compose.addresses.client(2).await;
    let found = client.get(held.clone(), None).await.expect("a range");
    assert_eq!(found.kvs().first().map(|kv| kv.lease()), Some(lease), "the volumes keep the lock");
    let mut contender = compose.addresses.client(1).await;
    let contends = tokio::spawn(async move { contender.lock("kept", None).await });
    eventually(SOON, "the contender is queued", || {
        let mut client = client.clone();
        async move {
            let options = etcd_client::GetOptions::new().with_prefix().with_count_only();
            (client.get("kept/", Some(options)).await.ok()?.count() == 2).then_some(())
        }
    })
    .await;
    assert!(!contends.is_finished(), "it is still held");
    client.unlock(held).await.expect("unlocked");
    within(SOON, "the contender's turn", contends).await.expect("no panic").expect("granted");

    // One member alone has no quorum, and its own health check says so.
    compose.inject(Fault::Kill, 0);
    compose.inject(Fault::Kill, 1);
    compose.health_is(2, "unhealthy").await;
    compose.heal(Fault::Kill, 0);
    compose.health_is(2, "healthy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs docker"]
async fn locks_and_elections_keep_their_promises_while_containers_fail() {
    let seed = seed();
    let compose = Compose::up().await;
    let lock_clients = LockClients::start(&compose.addresses, 24, 6, METHODS, seed);
    let (mut faults, mut kinds) = (Vec::new(), Vec::new());
    let mut goal = 100;
    lock_clients.wait_for_grants(goal).await;
    for fault in FAULTS {
        for leads in [true, false] {
            let from = Instant::now();
            goal += 60;
            fail(&compose, fault, leads, async || lock_clients.wait_for_more_grants(60).await)
                .await;
            faults.push((from, Instant::now()));
            kinds.push(fault);
            goal += 60;
            lock_clients.wait_for_more_grants(60).await;
        }
    }
    let history = lock_clients.finish(&compose.addresses, faults).await;
    let (summary, mut broken) = history.check();
    // A disconnected member does not notice that a client has cancelled. It may apply the request after it
    // reconnects, and the key then stays until its lease ends.
    let mut extended = history.clone();
    for (fault, window) in kinds.iter().zip(&mut extended.clock.faults) {
        if *fault == Fault::Disconnect {
            window.1 += OPEN_CALLS;
        }
    }
    broken.retain(|broken| broken.rule != Rule::NoGhost);
    broken.extend(extended.check().1.into_iter().filter(|broken| broken.rule == Rule::NoGhost));
    report(&format!("SEED={seed}: {} grants", summary.locks.grants));
    for broken in broken.iter().take(20) {
        eprintln!("{:?}: {}", broken.rule, broken.details);
    }
    assert!(broken.is_empty(), "{} promises were broken", broken.len());
    assert!(
        summary.waiters.waited > goal / 4 && summary.fencing.accepted > goal / 4,
        "{summary:?}"
    );
}

/// Injects a fault into the leader's or a follower's container, and heals it once the others have made progress.
async fn fail(compose: &Compose, fault: Fault, leads: bool, progress: impl AsyncFnOnce()) {
    let addresses = &compose.addresses;
    let leader = addresses.leader_among(&[0, 1, 2]).await;
    let member = if leads { leader } else { addresses.others(leader)[0] };
    let began = Instant::now();
    compose.inject(fault, member);
    addresses.leader_among(&addresses.others(member)).await;
    let role = if leads { "the leader" } else { "a follower" };
    report(&format!("{fault:?} of {role}: the others agree again after {:?}", began.elapsed()));
    progress().await;
    assert!(!addresses.serves(member).await, "{fault:?} must have taken effect");
    compose.heal(fault, member);
    compose.wait_until_serving(member).await;
}
