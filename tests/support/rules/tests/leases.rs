//! Defects of leases with ordinary keys. `locks.rs` covers the leases of holders.

use holdfast_rules::{Request, Response};

use crate::scenario::Scenario;

/// A lease of one second with the keys a and b, renewed at tick 50. The keys are deleted at the given ticks.
fn deleted_at(ticks: &[i64]) -> Scenario {
    let mut scenario = Scenario::default();
    let alive = Response::Lease { id: 7, ttl_seconds: 1 };
    scenario.call(1, 1, Request::Grant { ttl_seconds: 1 }, alive.clone());
    scenario.acknowledged_put(2, "a", "", 7);
    scenario.acknowledged_put(3, "b", "", 7);
    scenario.call(50, 51, Request::KeepAlive { lease: 7 }, alive);
    for (tick, key) in ticks.iter().zip(["a", "b"]) {
        scenario.delete(*tick, key);
    }
    scenario
}

#[test]
fn a_lease_ends_neither_early_nor_late() {
    assert_eq!(deleted_at(&[150, 150]).passes().leases.expired, 1);
    deleted_at(&[149, 149]).reports("too early");
    deleted_at(&[202, 202]).reports("too late");
    deleted_at(&[]).reports("too late");
}

#[test]
fn the_keys_of_a_lease_end_together() {
    deleted_at(&[150, 151]).reports("separately");
    deleted_at(&[150]).reports("separately");
}

#[test]
fn a_revoke_excuses_an_early_end() {
    let mut scenario = deleted_at(&[60, 60]);
    scenario.call(59, 61, Request::Revoke { lease: 7 }, Response::Unknown);
    scenario.call(62, 63, Request::TimeToLive { lease: 7 }, Response::LeaseNotFound);
    assert_eq!(scenario.passes().leases.revoked, 1);
}

#[test]
fn a_key_that_is_lost_or_on_another_lease_is_found() {
    let mut scenario = deleted_at(&[150, 150]);
    scenario.changes[0].lease = 8;
    scenario.reports("wrong lease");
    scenario.changes.retain(|change| change.key != "a");
    scenario.reports("lost");
}
