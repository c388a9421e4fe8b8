//! Defects of locks, elections and fencing.

use std::time::Duration;

use holdfast_rules::{Request, Response, Rule, Wait, queue_of};

use crate::scenario::{MS, Scenario, at};

impl Scenario {
    /// Creates a queue key.
    fn enqueue(&mut self, revision: i64, key: &str) {
        let (_, hex) = key.rsplit_once('/').expect("a queue key");
        self.put(revision, key, "", i64::from_str_radix(hex, 16).expect("a lease id"));
    }

    /// Releases a queue key.
    fn release(&mut self, revision: i64, key: &str) {
        self.delete(revision, key);
        let request = Request::Release { key: key.to_owned() };
        self.call(revision, revision, request, Response::Done { revision });
    }

    fn acquire(&mut self, began: i64, ended: i64, key: &str, response: Response) {
        let name = queue_of(key).expect("a queue key").to_owned();
        self.call(
            began,
            ended,
            Request::Acquire { name, key: Some(key.to_owned()), value: None, wait: Wait::OnServer },
            response,
        );
    }

    /// Records an acquire call that starts at `began` and is promptly granted at `revision` with
    /// `token`.
    fn granted(&mut self, began: i64, key: &str, token: i64, revision: i64) {
        let (key, granted) = (key.to_owned(), (Some(token), Some(revision)));
        let response =
            Response::Granted { key: key.clone(), token: granted.0, revision: granted.1 };
        self.acquire(began, revision + 1, &key, response);
    }

    /// Records a keep-alive of A's one-second lease.
    fn renew(&mut self, at: i64, response: Response) {
        self.call(at, at, Request::KeepAlive { lease: 0xa }, response);
    }

    fn fenced_put(&mut self, revision: i64, key: &str, token: i64, response: Response) {
        let value = format!("{token} at {revision}");
        if matches!(response, Response::Done { .. }) {
            self.put(revision, "h/g/m", &value, 0);
        }
        let request =
            Request::FencedPut { key: "h/g/m".to_owned(), holder: key.to_owned(), token, value };
        self.call(revision, revision, request, response);
    }

    fn leader(&mut self, revision: i64, key: &str, token: i64, mod_revision: i64, value: &str) {
        let (key, value) = (key.to_owned(), value.to_owned());
        let response =
            Response::Leader { revision, key, create_revision: token, mod_revision, value };
        self.call(revision, revision, Request::Leader { name: NAME.to_owned() }, response);
    }
}

const NAME: &str = "h/q/m";
const RENEWED: Response = Response::Lease { id: 0xa, ttl_seconds: 1 };
const A: &str = "h/q/m/a";
const B: &str = "h/q/m/b";
const C: &str = "h/q/m/c";

/// A holds the lock, and B and C wait.
fn holder_and_two_waiters() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.enqueue(2, A);
    scenario.granted(1, A, 2, 2);
    scenario.enqueue(3, B);
    scenario.enqueue(4, C);
    scenario.fenced_put(5, A, 2, Response::Done { revision: 5 });
    scenario
}

/// As [`holder_and_two_waiters`], after which B and C each acquire and release the lock in turn.
fn granted_in_turn() -> Scenario {
    let mut scenario = holder_and_two_waiters();
    scenario.release(10, A);
    scenario.granted(2, B, 3, 10);
    scenario.fenced_put(12, B, 3, Response::Done { revision: 12 });
    scenario.release(15, B);
    scenario.granted(3, C, 4, 15);
    scenario.fenced_put(16, C, 4, Response::Done { revision: 16 });
    scenario.release(18, C);
    scenario
}

#[test]
fn a_good_history_is_accepted_and_counted() {
    let mut scenario = granted_in_turn();
    scenario.fenced_put(19, C, 4, Response::Refused { revision: 19 });
    scenario.acquire(2, 19, "h/q/other/d", Response::Unknown);
    let summary = scenario.passes();
    assert_eq!(
        (summary.locks.grants, summary.waiters.waited, summary.waiters.queue_keys),
        (3, 2, 3)
    );
    assert_eq!(
        (summary.fencing.accepted, summary.fencing.refused, summary.waiters.failed),
        (3, 1, 1)
    );
    assert_eq!(summary.waiters.wake_ups.0, [10 * MS; 2]);
}

#[test]
fn a_double_grant_is_found() {
    let mut scenario = granted_in_turn();
    scenario.granted(2, B, 3, 8);
    scenario.finds(Rule::OneHolder);
}

#[test]
fn a_hold_that_ends_by_itself_is_found() {
    let mut scenario = granted_in_turn();
    scenario.enqueue(20, A);
    scenario.granted(19, A, 20, 20);
    scenario.delete(25, A);
    scenario.finds(Rule::Lasting);
    // An unlock that completed before the hold cannot explain the delete, but one with an unknown
    // outcome can.
    let request = || Request::Release { key: A.to_owned() };
    scenario.call(18, 19, request(), Response::Done { revision: 19 });
    scenario.finds(Rule::Lasting);
    scenario.call(21, 90, request(), Response::Unknown);
    scenario.passes();
}

#[test]
fn a_retry_with_the_same_lease_keeps_the_key() {
    let retries = || {
        let mut scenario = granted_in_turn();
        scenario.enqueue(19, A);
        scenario.granted(18, A, 19, 19);
        scenario.enqueue(20, B);
        scenario.acquire(19, 21, B, Response::Cancelled);
        scenario.release(80, A);
        scenario.granted(22, B, 20, 80);
        scenario
    };
    let mut scenario = retries();
    scenario.release(90, B);
    assert_eq!(scenario.passes().waiters.retried, 1);
    // The clean-up of the first call deletes the key that the retry holds.
    let mut scenario = retries();
    scenario.delete(81, B);
    scenario.finds(Rule::Lasting);
}

#[test]
fn a_reordered_grant_is_found() {
    let mut scenario = holder_and_two_waiters();
    scenario.release(10, A);
    scenario.granted(3, C, 4, 11);
    scenario.release(15, C);
    scenario.release(16, B);
    scenario.finds(Rule::InOrder);
}

#[test]
fn the_token_of_another_hold_is_found() {
    let mut scenario = granted_in_turn();
    scenario.enqueue(20, A);
    scenario.granted(19, A, 2, 20);
    scenario.release(21, A);
    scenario.finds(Rule::Token);
    let mut scenario = granted_in_turn();
    scenario.enqueue(20, A);
    scenario.granted(19, A, 7, 20);
    scenario.release(21, A);
    scenario.finds(Rule::Token);
}

#[test]
fn a_lock_taken_again_has_the_same_token() {
    let mut scenario = granted_in_turn();
    scenario.granted(6, A, 2, 7);
    scenario.passes();
}

#[test]
fn a_grant_of_a_key_that_never_existed_is_found() {
    let mut scenario = granted_in_turn();
    scenario.granted(2, "h/q/m/d", 9, 16);
    scenario.finds(Rule::NoPhantom);
    let mut scenario = granted_in_turn();
    scenario.granted(2, "h/q/nowhere/d", 9, 16);
    scenario.finds(Rule::NoPhantom);
}

#[test]
fn a_phantom_leader_is_found_even_when_its_grant_names_no_revision() {
    let mut scenario = holder_and_two_waiters();
    // B's lease ends while it waits.
    scenario.release(6, B);
    scenario.release(10, A);
    let granted = Response::Granted { key: B.to_owned(), token: Some(3), revision: None };
    scenario.acquire(2, 11, B, granted);
    scenario.granted(3, C, 4, 10);
    scenario.release(18, C);
    scenario.finds(Rule::NoPhantom);
}

#[test]
fn a_grant_after_the_end_of_the_lease_is_found() {
    let mut scenario = granted_in_turn();
    scenario.call(14, 16, Request::Revoke { lease: 0xb }, Response::Done { revision: 15 });
    scenario.passes();
    scenario.granted(2, B, 3, 17);
    scenario.finds(Rule::LeaseEnds);
}

#[test]
fn a_key_of_a_lease_that_ended_is_found() {
    let mut scenario = granted_in_turn();
    scenario.call(12, 13, Request::Revoke { lease: 0xb }, Response::Done { revision: 13 });
    scenario.finds(Rule::LeaseEnds);
}

#[test]
fn a_ghost_key_is_found() {
    let stays_until = |deleted: Option<i64>| {
        let mut scenario = granted_in_turn();
        scenario.enqueue(19, A);
        scenario.granted(18, A, 19, 19);
        scenario.enqueue(20, "h/q/m/d");
        scenario.acquire(19, 21, "h/q/m/d", Response::Cancelled);
        if let Some(deleted) = deleted {
            scenario.release(deleted, "h/q/m/d");
        }
        scenario.release(90, A);
        scenario
    };
    stays_until(None).finds(Rule::NoGhost);
    stays_until(Some(80)).finds(Rule::NoGhost);
    stays_until(Some(30)).passes();
    // A fault just after the cancellation may have prevented the clean-up; a fault before the call
    // cannot have.
    let mut scenario = stays_until(Some(80));
    scenario.faults.push((at(22), at(23)));
    scenario.passes();
    let mut scenario = stays_until(Some(80));
    scenario.faults.push((at(10), at(12)));
    scenario.finds(Rule::NoGhost);
}

#[test]
fn an_orphan_that_blocks_its_queue_is_found() {
    let mut scenario = granted_in_turn();
    scenario.enqueue(20, "h/q/m/d");
    scenario.release(30, "h/q/m/d");
    assert_eq!(scenario.passes().waiters.orphans, 1);
    scenario.enqueue(31, "h/q/m/d");
    scenario.release(100, "h/q/m/d");
    scenario.finds(Rule::NoGhost);
    // Unless the grant crossed a cancellation.
    let request =
        Request::Acquire { name: NAME.to_owned(), key: None, value: None, wait: Wait::OnServer };
    scenario.call(31, 33, request, Response::Cancelled);
    scenario.passes();
}

#[test]
fn a_key_that_survives_its_release_is_found() {
    let mut scenario = holder_and_two_waiters();
    scenario.call(8, 9, Request::Release { key: A.to_owned() }, Response::Done { revision: 9 });
    scenario.finds(Rule::NoGhost);
    scenario.reports("survived");
}

#[test]
fn a_lost_wake_up_is_found_and_a_fault_excuses_it() {
    let mut scenario = holder_and_two_waiters();
    scenario.release(10, A);
    scenario.acquire(2, 80, B, Response::Unknown);
    scenario.release(80, B);
    scenario.granted(3, C, 4, 80);
    scenario.release(90, C);
    scenario.finds(Rule::NoLostWakeUp);
    scenario.faults.push((at(9), at(40)));
    assert_eq!(scenario.passes().waiters.wake_ups.0, [10 * MS]);
}

#[test]
fn a_waiter_that_is_not_notified_of_its_deleted_key_is_found() {
    let mut scenario = holder_and_two_waiters();
    scenario.release(6, B);
    scenario.release(10, A);
    scenario.acquire(2, 70, B, Response::Unknown);
    scenario.granted(3, C, 4, 10);
    scenario.release(18, C);
    scenario.finds(Rule::WaitEnds);
    // A recipe does not notice the loss of its own key.
    for call in &mut scenario.calls {
        if let Request::Acquire { wait, .. } = &mut call.request {
            *wait = Wait::OnClient;
        }
    }
    scenario.passes();
}

#[test]
fn a_write_outside_of_its_hold_is_found() {
    // After the hold, between other holders' writes, and before the hold.
    for revision in [13, 17] {
        let mut scenario = granted_in_turn();
        scenario.fenced_put(revision, A, 2, Response::Done { revision });
        scenario.finds(Rule::Fencing);
    }
    let mut scenario = holder_and_two_waiters();
    scenario.fenced_put(6, B, 3, Response::Done { revision: 6 });
    scenario.finds(Rule::Fencing);
}

#[test]
fn a_write_that_was_wrongly_refused_or_lost_is_found() {
    let mut scenario = granted_in_turn();
    scenario.fenced_put(13, B, 3, Response::Refused { revision: 13 });
    scenario.finds(Rule::Fencing);
    let mut scenario = granted_in_turn();
    scenario.fenced_put(13, B, 3, Response::Done { revision: 13 });
    scenario.changes.retain(|c| c.revision != 13);
    scenario.finds(Rule::Fencing);
}

#[test]
fn a_wrong_leader_is_found() {
    let proclaim = |scenario: &mut Scenario, revision, key: &str, token, value: &str| {
        scenario.put(revision, key, value, 0xb);
        let (key, value) = (key.to_owned(), value.to_owned());
        let request = Request::Proclaim { key, token, value };
        scenario.call(revision, revision, request, Response::Done { revision });
    };
    let mut scenario = granted_in_turn();
    proclaim(&mut scenario, 13, B, 3, "mine");
    scenario.leader(11, B, 3, 3, "");
    scenario.leader(13, B, 3, 13, "mine");
    assert_eq!(scenario.passes().elections.leader_reads, 2);
    for (revision, key, token, mod_revision, value) in
        [(12, B, 3, 13, "mine"), (13, B, 3, 3, ""), (16, B, 3, 13, "mine"), (9, B, 3, 3, "")]
    {
        let mut scenario = granted_in_turn();
        proclaim(&mut scenario, 13, B, 3, "mine");
        scenario.leader(revision, key, token, mod_revision, value);
        scenario.finds(Rule::Leader);
    }
    // C is still waiting.
    let mut scenario = granted_in_turn();
    proclaim(&mut scenario, 13, C, 4, "theirs");
    scenario.finds(Rule::Leader);
}

#[test]
fn a_stream_that_reports_a_wrong_leader_or_goes_backward_is_found() {
    let observe =
        |scenario: &mut Scenario, at: i64, key: &str, token: i64, modified: i64, value: &str| {
            let (key, value) = (key.to_owned(), value.to_owned());
            let (create_revision, mod_revision) = (token, modified);
            let response =
                Response::Leader { revision: at, key, create_revision, mod_revision, value };
            scenario.call(
                at,
                at,
                Request::Observe { name: NAME.to_owned(), observer: 1, may_repeat: false },
                response,
            );
        };
    let proclaimed = || {
        let mut scenario = granted_in_turn();
        scenario.put(13, B, "mine", 0xb);
        let request = Request::Proclaim { key: B.to_owned(), token: 3, value: "mine".to_owned() };
        scenario.call(13, 13, request, Response::Done { revision: 13 });
        scenario
    };
    let mut scenario = proclaimed();
    observe(&mut scenario, 5, A, 2, 2, "");
    observe(&mut scenario, 11, B, 3, 3, "");
    observe(&mut scenario, 14, B, 3, 13, "mine");
    assert_eq!(scenario.passes().elections.observations, 3);
    // B is reported before its turn, with a value that it never had, and with another key's token.
    for (at, key, token, modified, value) in
        [(9, B, 3, 3, ""), (13, B, 3, 13, "yours"), (13, B, 4, 13, "mine")]
    {
        let mut scenario = proclaimed();
        observe(&mut scenario, at, key, token, modified, value);
        scenario.finds(Rule::Leader);
    }
    for (first, second) in [((14, 13, "mine"), (14, 3, "")), ((14, 13, "mine"), (14, 13, "mine"))] {
        let mut scenario = proclaimed();
        observe(&mut scenario, first.0, B, 3, first.1, first.2);
        observe(&mut scenario, second.0, B, 3, second.1, second.2);
        scenario.finds(Rule::Leader);
    }
}

#[test]
fn a_stale_response_is_found() {
    let mut scenario = granted_in_turn();
    scenario.call(9, 12, Request::Revoke { lease: 9 }, Response::Done { revision: 12 });
    scenario.granted(13, B, 3, 11);
    let call = scenario.calls.last_mut().expect("not empty");
    call.ended = call.began + MS;
    scenario.finds(Rule::RealTime);
}

/// A holds the lock on a lease of one second, granted at 1 and renewed at 50, while B waits. A's key is deleted at
/// this revision, and B is granted at once.
fn stops_renewing(deleted: i64) -> Scenario {
    next_is_granted(deleted, deleted)
}

/// Like [`stops_renewing`], but B is granted only at `granted_at`.
fn next_is_granted(deleted: i64, granted_at: i64) -> Scenario {
    let mut scenario = Scenario::default();
    scenario.call(1, 1, Request::Grant { ttl_seconds: 1 }, RENEWED);
    scenario.enqueue(2, A);
    scenario.granted(1, A, 2, 2);
    scenario.enqueue(3, B);
    scenario.renew(50, RENEWED);
    scenario.delete(deleted, A);
    scenario.granted(2, B, 3, granted_at);
    scenario.release(granted_at + 5, B);
    scenario
}

#[test]
fn a_hold_may_end_with_its_lease_and_neither_early_nor_late() {
    assert_eq!(stops_renewing(150).passes().locks.expired, 1);
    stops_renewing(149).finds(Rule::Lasting);
    // As if the renewal had not counted.
    stops_renewing(101).finds(Rule::Lasting);
    stops_renewing(200).passes();
    stops_renewing(202).finds(Rule::Expires);
    // A renewal without a response may or may not have taken effect.
    for deleted in [150, 202] {
        let mut scenario = stops_renewing(deleted);
        scenario.renew(90, Response::Unknown);
        scenario.passes();
    }
    // A fault extends the deadline.
    let mut scenario = stops_renewing(202);
    scenario.faults.push((at(100), at(130)));
    scenario.passes();
}

#[test]
fn a_lease_that_is_reported_missing_too_early_is_found() {
    let mut scenario = stops_renewing(150);
    scenario.renew(151, Response::LeaseNotFound);
    scenario.passes();
    let mut scenario = stops_renewing(150);
    scenario.renew(149, Response::LeaseNotFound);
    scenario.finds(Rule::Lasting);
}

#[test]
fn the_next_waiter_is_woken_when_a_lease_expires() {
    next_is_granted(150, 199).passes();
    next_is_granted(150, 201).finds(Rule::NoLostWakeUp);
}

#[test]
fn the_longest_overlap_of_two_assumed_holds_is_reported() {
    let mut scenario = granted_in_turn();
    let work = |scenario: &mut Scenario, began, ended, key: &str| {
        scenario.call(began, ended, Request::Work { key: key.to_owned() }, Response::Unknown);
    };
    work(&mut scenario, 2, 9, A);
    work(&mut scenario, 11, 17, B);
    work(&mut scenario, 12, 13, "h/q/other/d");
    assert_eq!(scenario.passes().locks.overlap, Duration::ZERO);
    work(&mut scenario, 15, 18, C);
    assert_eq!(scenario.passes().locks.overlap, 20 * MS);
}

#[test]
fn an_observer_may_repeat_a_leader_on_a_new_stream_but_not_move_backward() {
    let observe = |scenario: &mut Scenario, key: &str, token| {
        let response = Response::Leader {
            revision: 18,
            key: key.to_owned(),
            create_revision: token,
            mod_revision: token,
            value: String::new(),
        };
        scenario.call(
            1,
            20,
            Request::Observe { name: NAME.to_owned(), observer: 1, may_repeat: true },
            response,
        );
    };
    let mut scenario = granted_in_turn();
    observe(&mut scenario, B, 3);
    observe(&mut scenario, B, 3);
    scenario.passes();
    observe(&mut scenario, A, 2);
    scenario.finds(Rule::Leader);
    // C leaves before its turn.
    let mut scenario = holder_and_two_waiters();
    scenario.release(6, C);
    observe(&mut scenario, C, 4);
    scenario.finds(Rule::Leader);
}

#[test]
fn a_grant_of_a_key_that_ended_before_the_call_is_found() {
    let mut scenario = granted_in_turn();
    scenario.acquire(
        20,
        21,
        A,
        Response::Granted { key: A.to_owned(), token: Some(2), revision: None },
    );
    scenario.finds(Rule::RealTime);
}
