//! Defects of leases that only an environment with exact knowledge of its faults can show.

use std::time::Duration;

use holdfast_rules::{Call, Environment, Request, Response, Tolerances, WallClock};

use crate::scenario::{Scenario, at};

/// Answers arrive at once, and each member reaches the leader, except during the outages.
struct Exact {
    clock: WallClock,
    outages: Vec<(Duration, Duration)>,
}

impl Environment for Exact {
    fn tolerances(&self) -> Tolerances {
        Tolerances { delivery: Some(Duration::ZERO), ..self.clock.tolerances() }
    }

    fn outages(&self) -> &[(Duration, Duration)] {
        &self.outages
    }

    fn reaches_leader(&self, call: &Call) -> bool {
        !self.is_disturbed(call.began, call.ended)
    }

    fn end(&self) -> Duration {
        self.clock.end()
    }

    fn committed_by(&self, revision: i64) -> Duration {
        self.clock.committed_by(revision)
    }

    fn pending_until(&self, revision: Option<i64>) -> Duration {
        self.clock.pending_until(revision)
    }

    fn wake_up_deadline(&self, since: Duration) -> Duration {
        self.clock.wake_up_deadline(since)
    }

    fn clean_up_deadline(&self, since: Duration) -> Duration {
        self.clock.clean_up_deadline(since)
    }

    fn expiry_deadline(&self, renewed: Duration, ttl: Duration) -> Duration {
        self.clock.expiry_deadline(renewed, ttl)
    }

    fn may_renew_until(&self, call: &Call) -> Option<Duration> {
        self.clock.may_renew_until(call)
    }

    fn is_disturbed(&self, from: Duration, to: Duration) -> bool {
        self.clock.is_disturbed(from, to)
    }

    fn excuses_silence(&self, call: &Call, deadline: Duration) -> bool {
        self.clock.excuses_silence(call, deadline)
    }

    fn excuses_ghost(&self, abandoned: &Call, attempts: &[&Call]) -> bool {
        self.clock.excuses_ghost(abandoned, attempts)
    }
}

const ALIVE: Response = Response::Lease { id: 7, ttl_seconds: 3 };

/// The violations for a lease of three seconds with one keep-alive from tick 50 to `answered`, whose key is deleted at
/// tick `deleted`.
fn violations(
    response: Response,
    answered: i64,
    deleted: i64,
    outage: Option<(i64, i64)>,
) -> String {
    let mut scenario = Scenario::default();
    scenario.call(1, 1, Request::Grant { ttl_seconds: 3 }, ALIVE);
    scenario.acknowledged_put(2, "a", "", 7);
    scenario.call(50, answered, Request::KeepAlive { lease: 7 }, response);
    scenario.delete(deleted, "a");
    scenario.faults.extend(outage.map(|(from, to)| (at(from), at(to))));
    let found = scenario.check_in(|clock| Exact { outages: clock.faults.clone(), clock }).1;
    found.iter().map(ToString::to_string).collect()
}

#[test]
fn an_answer_promises_its_ttl_less_a_second() {
    assert_eq!(violations(ALIVE, 250, 450, None), "");
    assert!(violations(ALIVE, 250, 449, None).contains("too early"));
}

#[test]
fn an_outage_does_not_count_against_a_lease() {
    assert_eq!(violations(ALIVE, 51, 650, Some((100, 400))), "");
    assert!(violations(ALIVE, 51, 649, Some((100, 400))).contains("too early"));
}

#[test]
fn a_keep_alive_is_answered_while_its_member_reaches_the_leader() {
    assert_eq!(violations(Response::Unknown, 90, 400, Some((40, 60))), "");
    assert!(violations(Response::Unknown, 90, 400, None).contains("was not renewed"));
}
