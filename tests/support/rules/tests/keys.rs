//! Defects of reads, writes and transactions.

use holdfast_rules::transactions::{check_balances, check_counter};
use holdfast_rules::{History, Pair, Request, Response, Rule};

use crate::scenario::Scenario;

/// The accounts before and after the transfer.
const OLD: [(&str, i64, &str); 2] = [("a", 2, "100"), ("b", 3, "100")];
const NEW: [(&str, i64, &str); 2] = [("a", 4, "99"), ("b", 4, "101")];
const DONE: Response = Response::Done { revision: 4 };

fn pairs(state: &[(&str, i64, &str)]) -> Vec<Pair> {
    let pair = |&(key, mod_revision, value): &(&str, i64, &str)| Pair {
        key: key.to_owned(),
        mod_revision,
        value: value.to_owned(),
    };
    state.iter().map(pair).collect()
}

/// Two accounts, and a transfer that received `response` and made the changes `applied`.
fn transfer(response: Response, applied: &[(&str, i64, &str)]) -> Scenario {
    let mut scenario = Scenario::default();
    for (key, revision, value) in OLD {
        scenario.acknowledged_put(revision, key, value, 0);
    }
    let compares = OLD.map(|(key, revision, _)| (key.to_owned(), revision)).to_vec();
    let puts = NEW.map(|(key, _, value)| (key.to_owned(), value.to_owned())).to_vec();
    scenario.call(4, 4, Request::Txn { compares, puts }, response);
    for (key, revision, value) in applied {
        scenario.put(*revision, key, value, 0);
    }
    scenario
}

/// An acknowledged transfer, followed by a read of all accounts.
fn read(serializable: bool, revision: i64, state: &[(&str, i64, &str)]) -> Scenario {
    let mut scenario = transfer(DONE, &NEW);
    let request = Request::GetPrefix { prefix: String::new(), serializable };
    scenario.call(5, 5, request, Response::Found { revision, pairs: pairs(state) });
    scenario
}

#[test]
fn a_write_without_a_response_may_or_may_not_be_applied() {
    assert_eq!(transfer(DONE, &NEW).passes().keys.writes_done, 3);
    assert_eq!(transfer(Response::Unknown, &NEW).passes().keys.unknown_but_applied, 1);
    assert_eq!(transfer(Response::Unknown, &[]).passes().keys.unknown_but_applied, 0);
}

#[test]
fn a_lost_or_misplaced_write_is_found() {
    transfer(DONE, &[]).reports("lost");
    transfer(Response::Done { revision: 5 }, &NEW).reports("lost");
}

#[test]
fn a_write_applied_twice_or_in_parts_is_found() {
    transfer(DONE, &[NEW[0], NEW[1], ("a", 5, "100")]).reports("applied twice");
    transfer(DONE, &NEW[..1]).reports("not atomic");
    transfer(DONE, &[NEW[0], ("b", 5, "101")]).reports("not atomic");
}

#[test]
fn a_wrong_compare_is_found() {
    transfer(Response::Refused { revision: 4 }, &NEW).reports("refused yet applied");
    transfer(Response::Refused { revision: 3 }, &[]).reports("although the compare held");
    let mut scenario = transfer(DONE, &NEW);
    scenario.put(5, "a", "0", 0);
    scenario.call(5, 5, Request::swap("a", "0", 2), Response::Done { revision: 5 });
    scenario.reports("did not hold");
}

#[test]
fn a_change_without_a_call_is_found() {
    transfer(Response::Unknown, &[("c", 4, "99")]).reports("no client requested");
    let mut scenario = transfer(DONE, &NEW);
    scenario.delete(5, "a");
    scenario.reports("no client requested");
}

#[test]
fn a_read_must_match_its_revision() {
    assert_eq!(read(false, 4, &NEW).passes().keys.reads, 1);
    read(false, 4, &[NEW[0], OLD[1]]).finds(Rule::Read);
    read(false, 4, &NEW[..1]).finds(Rule::Read);
    let get = Request::Get { key: "a".to_owned(), serializable: false };
    for (request, response) in [
        (get, Response::Found { revision: 4, pairs: Vec::new() }),
        (Request::swap("a", "0", 2), Response::Conflict { revision: 4, pairs: pairs(&OLD) }),
    ] {
        let mut scenario = transfer(DONE, &NEW);
        scenario.call(5, 5, request, response);
        scenario.finds(Rule::Read);
    }
}

#[test]
fn only_a_serializable_read_may_be_stale() {
    read(true, 3, &OLD).passes();
    read(false, 3, &OLD).reports("stale: ");
}

#[test]
fn a_write_is_newer_than_every_earlier_read() {
    let mut scenario = read(true, 6, &[NEW[0], NEW[1], ("c", 6, "0")]);
    scenario.acknowledged_put(6, "c", "0", 0);
    scenario.finds(Rule::RealTime);
}

#[test]
fn lost_money_and_lost_increments_are_found() {
    assert!(check_balances(&read(false, 4, &NEW).calls, 2, 200).is_ok());
    assert!(check_balances(&read(false, 4, &[NEW[0], OLD[1]]).calls, 2, 200).is_err());
    for (second, is_correct) in [("2 y", true), ("1 y", false)] {
        let mut scenario = Scenario::default();
        scenario.acknowledged_put(2, "n", "1 x", 0);
        scenario.acknowledged_put(3, "n", second, 0);
        let result = check_counter(&History::new(&scenario.calls, &scenario.witness()), "n");
        assert_eq!(result.is_ok(), is_correct);
    }
}
