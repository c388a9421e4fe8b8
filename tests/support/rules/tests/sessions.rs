//! Defects of readers, semaphores and requests for several locks, in the order of the invariants.

use holdfast_rules::{Call, Database, Held, Request, Response, Rule, Share, Wait};

use crate::scenario::{Scenario, at};

const WRITER: Share = Share::EXCLUSIVE;
const READER: Share = Share::READER;
const ONE_OF_TWO: Share = Share { weight: 1, limit: 2 };
const ONE_OF_THREE: Share = Share { weight: 1, limit: 3 };
const TWO_OF_THREE: Share = Share { weight: 2, limit: 3 };

/// The key in the queue `name` of the request whose id and token are `token`.
fn key(name: &str, token: i64) -> String {
    format!("{name}/a.{token}")
}

fn held(name: &str, token: i64, slot: u32, floor: i64) -> Held {
    Held { key: key(name, token), slot, floor }
}

/// Each request is named by its token, which is also its value.
impl Scenario {
    /// A request that waits until it leaves or is granted.
    fn enter(&mut self, token: i64, wants: &[(&str, Share)]) {
        let value = token.to_string();
        wants.iter().for_each(|(name, _)| self.put(token, &key(name, token), &value, 0xa));
        let wants = wants.iter().map(|(name, share)| ((*name).to_owned(), *share)).collect();
        let request = Request::Enter { wants, value, only_if_free: false, ttl_seconds: 1 };
        self.call(token, 1000, request, Response::Cancelled);
    }

    fn request(&mut self, token: i64) -> &mut Call {
        let is_it = |call: &&mut Call| match &call.request {
            Request::Enter { value, .. } => *value == token.to_string(),
            _ => false,
        };
        self.calls.iter_mut().find(is_it).expect("it has entered")
    }

    fn grant_all(&mut self, token: i64, revision: i64, places: Vec<Held>) {
        let call = self.request(token);
        (call.ended, call.response) = (at(revision), Response::Entered { token, revision, places });
    }

    /// Grants a request for the lock `x`.
    fn grant(&mut self, token: i64, revision: i64, slot: u32, floor: i64) {
        self.grant_all(token, revision, vec![held("x", token, slot, floor)]);
    }

    /// The program leaves at `left`, and its keys are deleted at `revision`.
    fn end(&mut self, token: i64, left: i64, revision: i64) {
        let call = self.request(token);
        call.ended = call.ended.min(at(left));
        let Request::Enter { wants, value, .. } = call.request.clone() else { unreachable!() };
        wants.iter().for_each(|(name, _)| self.delete(revision, &key(name, token)));
        self.call(left, left, Request::Leave { value }, Response::Unknown);
    }

    fn leave(&mut self, token: i64, revision: i64) {
        self.end(token, revision, revision);
    }

    fn valid(&mut self, token: i64, share: Share, (from, to): (i64, i64), end: Response) {
        self.call(from, to, Request::Valid { key: key("x", token), share }, end);
    }

    fn store(&mut self, token: i64, slot: Option<u32>, accepted: bool) {
        let request = Request::Store { key: key("x", token), slot };
        self.call(0, 0, request, Response::Stored { accepted });
    }
}

/// Requests for the lock `x` with the tokens 2, 3 and so on. They leave in that order, at 10, 20 and so on.
fn queue(shares: &[Share]) -> Scenario {
    let mut scenario = Scenario::default();
    for (token, share) in (2..).zip(shares) {
        scenario.enter(token, &[("x", *share)]);
        scenario.leave(token, 10 * (token - 1));
    }
    scenario
}

/// Two readers, a writer and a reader, each granted in its turn.
fn readers_and_a_writer() -> Scenario {
    let mut scenario = queue(&[READER, READER, WRITER, READER]);
    scenario.grant(2, 2, 0, 2);
    scenario.grant(3, 3, 1, 2);
    scenario.grant(4, 20, 0, 4);
    scenario.grant(5, 30, 0, 5);
    scenario
}

/// Three requests for a semaphore of two. The third takes the slot of the first.
fn semaphore() -> Scenario {
    let mut scenario = queue(&[ONE_OF_TWO; 3]);
    scenario.grant(2, 2, 0, 2);
    scenario.grant(3, 3, 1, 2);
    scenario.grant(4, 10, 0, 3);
    scenario
}

/// A request for `x` and `y` that has `y` at once, and `x` from revision 10.
fn two_names() -> Scenario {
    let mut scenario = queue(&[WRITER]);
    scenario.grant(2, 2, 0, 2);
    scenario.enter(3, &[("x", WRITER), ("y", READER)]);
    scenario.grant_all(3, 10, vec![held("x", 3, 0, 3), held("y", 3, 0, 3)]);
    scenario.leave(3, 20);
    scenario
}

#[test]
fn good_histories_of_all_modes_are_accepted_and_counted() {
    let summary = readers_and_a_writer().passes().sessions;
    assert_eq!((summary.grants, summary.waited, summary.shared), (4, 2, 1));
    assert_eq!(semaphore().passes().sessions.shared, 2);
    assert_eq!(two_names().passes().sessions.several, 1);
}

#[test]
fn a_downgrade_admits_readers_from_its_revision() {
    let mut scenario = queue(&[WRITER, READER]);
    scenario.grant(2, 2, 0, 2);
    scenario.put(6, &key("x", 2), "2", 0xa);
    scenario.grant(3, 6, 1, 2);
    scenario.finds(Rule::Write);
    scenario.call(5, 6, Request::Relax { key: key("x", 2), share: READER }, Response::Unknown);
    assert_eq!(scenario.passes().sessions.relaxed, 1);
    scenario.grant(3, 5, 1, 2);
    scenario.finds(Rule::WithinLimit);
}

#[test]
fn readers_and_a_plain_lock_exclude_each_other() {
    let with_plain_lock = |granted_at, reader_granted_at| {
        let (mut scenario, key) = (queue(&[READER]), "x/b".to_owned());
        scenario.grant(2, 2, 0, 2);
        scenario.put(3, &key, "", 0xb);
        let (name, value) = ("x".to_owned(), Some(String::new()));
        let request = Request::Acquire { name, key: Some(key.clone()), value, wait: Wait::Never };
        let granted =
            Response::Granted { key: key.clone(), token: Some(3), revision: Some(granted_at) };
        scenario.call(3, granted_at, request, granted);
        scenario.delete(20, &key);
        scenario.call(20, 20, Request::Release { key }, Response::Done { revision: 20 });
        scenario.enter(4, &[("x", READER)]);
        scenario.grant(4, reader_granted_at, 0, 4);
        scenario.leave(4, 30);
        scenario
    };
    with_plain_lock(10, 20).passes();
    with_plain_lock(4, 20).finds(Rule::InOrder);
    with_plain_lock(10, 10).finds(Rule::WithinLimit);
}

#[test]
fn a_reader_that_is_reported_as_leader_is_found() {
    let mut scenario = readers_and_a_writer();
    let mut leader = |revision, token: i64| {
        let (key, value) = (key("x", token), token.to_string());
        let response =
            Response::Leader { revision, key, create_revision: token, mod_revision: token, value };
        scenario.call(revision, revision, Request::Leader { name: "x".to_owned() }, response);
    };
    leader(20, 4);
    leader(30, 5);
    scenario.finds(Rule::Leader);
    scenario.calls.pop();
    scenario.passes();
}

#[test]
fn a_grant_at_which_a_place_does_not_hold_is_found() {
    let both = || vec![held("x", 3, 0, 3), held("y", 3, 0, 3)];
    for (revision, places) in [(3, both()), (20, both()), (10, vec![held("y", 3, 0, 3)])] {
        let mut scenario = two_names();
        scenario.grant_all(3, revision, places);
        scenario.finds(Rule::AllHold);
    }
    let mut scenario = readers_and_a_writer();
    scenario.grant_all(3, 3, vec![held("x", 2, 1, 2)]);
    scenario.finds(Rule::Token);
}

#[test]
fn weight_beyond_the_limit_of_any_holder_is_found() {
    for shares in [[TWO_OF_THREE, TWO_OF_THREE], [ONE_OF_TWO, TWO_OF_THREE], [READER, WRITER]] {
        let mut scenario = queue(&shares);
        scenario.grant(2, 2, 0, 2);
        scenario.grant(3, 10, 0, 3);
        scenario.passes();
        scenario.grant(3, 3, 1, 2);
        scenario.finds(Rule::WithinLimit);
    }
}

#[test]
fn a_place_that_fits_and_passes_a_waiter_is_found() {
    let mut scenario = queue(&[TWO_OF_THREE, TWO_OF_THREE, ONE_OF_THREE]);
    scenario.grant(4, 10, 1, 3);
    scenario.passes();
    scenario.grant(4, 4, 1, 2);
    scenario.finds(Rule::InOrder);
}

#[test]
fn a_try_that_waits_is_found() {
    let mut scenario = readers_and_a_writer();
    let Request::Enter { only_if_free, .. } = &mut scenario.request(4).request else { panic!() };
    *only_if_free = true;
    scenario.finds(Rule::InOrder);
}

#[test]
fn a_hold_that_ends_by_itself_is_found() {
    let mut scenario = readers_and_a_writer();
    scenario.valid(2, READER, (2, 12), Response::Unknown);
    scenario.finds(Rule::Lasting);
    let mut scenario = readers_and_a_writer();
    scenario.valid(2, READER, (2, 8), Response::Lost);
    scenario.finds(Rule::NeverNone);
    scenario.faults.push((at(4), at(6)));
    assert_eq!(scenario.passes().sessions.lost, 1);
}

#[test]
fn a_waiter_that_goes_to_the_back_without_a_fault_is_found() {
    let mut scenario = queue(&[WRITER, WRITER]);
    scenario.put(5, &key("x", 5), "3", 0xa);
    scenario.delete(21, &key("x", 5));
    scenario.finds(Rule::NeverNone);
    scenario.faults.push((at(3), at(4)));
    scenario.passes();
}

#[test]
fn a_slot_that_is_taken_or_too_high_is_found() {
    for slot in [1, 2] {
        let mut scenario = semaphore();
        scenario.grant(4, 10, slot, 3);
        scenario.finds(Rule::Slot);
    }
}

#[test]
fn a_slot_whose_token_falls_is_found() {
    // The request for two names enters the prefix of `x` first, but takes its slot only when it is granted.
    let mut scenario = Scenario::default();
    scenario.enter(2, &[("y", WRITER)]);
    scenario.enter(3, &[("x", ONE_OF_TWO), ("y", WRITER)]);
    scenario.enter(4, &[("x", ONE_OF_TWO)]);
    [(4, 6), (2, 8), (3, 10)].into_iter().for_each(|(token, at)| scenario.leave(token, at));
    scenario.grant_all(3, 8, vec![held("x", 3, 0, 3), held("y", 3, 0, 3)]);
    scenario.grant(4, 4, 1, 3);
    scenario.passes();
    scenario.grant(4, 4, 0, 3);
    scenario.finds(Rule::Slot);
}

#[test]
fn an_id_with_two_tokens_is_found() {
    let mut scenario = readers_and_a_writer();
    scenario.put(41, &key("x", 5), "5", 0xa);
    scenario.delete(42, &key("x", 5));
    scenario.finds(Rule::OneToken);
    let mut scenario = two_names();
    let second = scenario.changes.iter_mut().find(|change| change.key == key("y", 3));
    second.expect("it has the key").revision = 4;
    scenario.finds(Rule::OneToken);
}

#[test]
fn a_place_that_its_program_does_not_want_is_found() {
    let deleted_at = |revision| {
        let mut scenario = Scenario::default();
        scenario.enter(2, &[("x", READER)]);
        scenario.end(2, 3, revision);
        scenario
    };
    deleted_at(50).passes();
    let mut scenario = deleted_at(150);
    scenario.finds(Rule::NoGhost);
    // The places of a dead process stay for the TTL.
    let abandon = Request::Abandon { value: "2".to_owned() };
    scenario.call(3, 3, abandon.clone(), Response::Unknown);
    scenario.passes();
    let mut scenario = deleted_at(300);
    scenario.call(3, 3, abandon, Response::Unknown);
    scenario.finds(Rule::NoGhost);
}

#[test]
fn an_enter_of_an_older_epoch_that_takes_effect_is_found() {
    let mut scenario = readers_and_a_writer();
    scenario.faults.push((at(1), at(100)));
    scenario.put(90, &key("x", 90), "3", 0xa);
    scenario.delete(900, &key("x", 90));
    scenario.finds(Rule::NoGhost);
}

#[test]
fn guards_that_are_valid_together_and_do_not_fit_are_found() {
    let reader_until = |until| {
        let mut scenario = readers_and_a_writer();
        scenario.valid(2, READER, (2, 10), Response::Unknown);
        scenario.valid(3, READER, (3, until), Response::Unknown);
        scenario.valid(4, WRITER, (20, 30), Response::Unknown);
        scenario
    };
    let force = |scenario: &mut Scenario| {
        scenario.call(19, 20, Request::Release { key: key("x", 3) }, Response::Unknown);
    };
    reader_until(20).passes();
    let mut scenario = reader_until(22);
    scenario.finds(Rule::ValidTogether);
    force(&mut scenario);
    scenario.passes();
    // The loss has to be reported soon.
    let mut scenario = reader_until(90);
    force(&mut scenario);
    scenario.finds(Rule::WaitEnds);
}

#[test]
fn the_database_accepts_holders_and_refuses_those_with_a_conflicting_successor() {
    let stores = |mut scenario: Scenario, tokens: &[i64], by_slot| {
        let mut database = Database::default();
        for &token in tokens {
            let Response::Entered { places, .. } = scenario.request(token).response.clone() else {
                panic!("{token} was granted");
            };
            let (request, response) = database.store(&places[0], token, by_slot);
            scenario.call(0, 0, request, response);
        }
        let summary = scenario.passes().sessions;
        (summary.stores_accepted, summary.stores_refused)
    };
    assert_eq!(stores(readers_and_a_writer(), &[3, 2, 4, 3, 5, 4], false), (4, 2));
    assert_eq!(stores(semaphore(), &[3, 2, 4, 3, 2], true), (4, 1));
}

#[test]
fn a_database_that_refuses_a_holder_is_found() {
    let mut scenario = readers_and_a_writer();
    scenario.store(3, None, true);
    scenario.store(2, None, false);
    scenario.finds(Rule::Database);
    let mut scenario = readers_and_a_writer();
    scenario.grant(3, 3, 1, 3);
    scenario.finds(Rule::Database);
}

#[test]
fn a_database_that_accepts_a_former_holder_is_found() {
    for (mut scenario, successor, former, slot) in [
        (readers_and_a_writer(), 4, 3, None),
        (readers_and_a_writer(), 5, 4, None),
        (semaphore(), 4, 2, Some(0)),
    ] {
        scenario.store(successor, slot, true);
        scenario.store(former, slot, true);
        scenario.finds(Rule::Database);
    }
}

#[test]
fn a_request_that_waits_in_vain_is_found() {
    let mut scenario = queue(&[WRITER, READER]);
    scenario.enter(4, &[("x", READER)]);
    scenario.leave(4, 200);
    scenario.finds(Rule::NoLostWakeUp);
    scenario.faults.push((at(8), at(20)));
    scenario.passes();
    // The client has not even entered it.
    let mut scenario = Scenario::default();
    scenario.enter(2, &[("x", READER)]);
    scenario.changes.clear();
    scenario.finds(Rule::NoLostWakeUp);
}
