//! Locks and elections under cancellations and leader kills, checked against the whole history.
//!
//! Clients of the Lock service, candidates and recipes share the same names. They cancel, disconnect, retry and
//! revoke their leases while the leader is killed and restarted. [`holdfast_rules`] checks their calls.
//!
//! `SEED` replays the choices of the clients (what the machine does between them it cannot replay).
//! `LOCK_CLIENTS`, `LOCK_NAMES`, `LOCK_GRANTS` and `LOCK_KILLS` set the size.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_e2e::Cluster;
use holdfast_e2e::check::{min_median_max, report};
use holdfast_e2e::holders::{LockClients, METHODS};
use holdfast_e2e::variables::{seed, size};
use holdfast_rules::Rule;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_elections_keep_their_promises_under_cancellations_and_kills() {
    let (clients, names) = (size("LOCK_CLIENTS", 30), size("LOCK_NAMES", 8));
    let (goal, kills) = (size("LOCK_GRANTS", 2000), size("LOCK_KILLS", 2));
    let seed = seed();
    report(&format!("locks under faults: SEED={seed}"));
    let mut cluster = Cluster::start(3).await;
    let lock_clients = LockClients::start(&cluster, clients, names, METHODS, seed);
    let began = Instant::now();
    let mut faults = Vec::new();
    for _ in 0..kills {
        // The run is bounded by requiring a grant every minute.
        cluster.extend_deadline(Duration::from_secs(3600));
        lock_clients.wait_for_more_grants(goal / (kills + 1)).await;
        let leader = cluster.leader().await;
        let from = Instant::now();
        cluster.kill(leader);
        cluster.leader().await;
        cluster.restart(leader).await;
        faults.push((from, Instant::now()));
    }
    lock_clients.wait_for_more_grants(goal / (kills + 1)).await;
    let took = began.elapsed();
    let run = lock_clients.run.clone();
    let history = lock_clients.finish(&cluster, faults).await;
    let (summary, broken) = history.check();

    let swept = run.swept.load(Ordering::Relaxed);
    report(&format!(
        "{} grants in {took:.1?}; leases that the janitor ended: {swept}",
        summary.locks.grants
    ));
    report(&format!(
        "release to grant, without faults: {}",
        min_median_max(&summary.waiters.wake_ups.0)
    ));
    report(&format!("{summary:?}"));
    let mut by_rule: BTreeMap<Rule, Vec<&str>> = BTreeMap::new();
    for b in &broken {
        by_rule.entry(b.rule).or_default().push(&b.details);
    }
    for (rule, what) in &by_rule {
        eprintln!("{rule:?}, {} times:", what.len());
        for what in what.iter().take(5) {
            eprintln!("    {what}");
        }
    }
    assert!(by_rule.is_empty(), "promises were broken: SEED={seed}");
    // Reject a run that exercised too little.
    assert!(
        summary.waiters.waited > goal / 4 && summary.fencing.accepted > goal / 4,
        "{summary:?}"
    );
    assert!(summary.waiters.cancelled > 0 && summary.waiters.retried > 0, "{summary:?}");
    assert!(summary.fencing.refused > 0, "{summary:?}");
    assert!(summary.elections.proclaimed > 0 && summary.elections.leader_reads > 0, "{summary:?}");
    assert!(summary.elections.observations > 0, "{summary:?}");
    let has_decimal_keys =
        history.changes.iter().any(|c| c.lease > 9 && c.key.ends_with(&format!("/{}", c.lease)));
    assert!(has_decimal_keys, "no client used a decimal key");
}
