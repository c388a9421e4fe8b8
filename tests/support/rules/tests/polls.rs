//! Locks over plain HTTP.

use holdfast_rules::polls::{self, Hold};
use holdfast_rules::{History, Rule};

use crate::scenario::{Scenario, at};

/// The place with token 2 lasts until tick 10, and that with token 3 stays.
fn broken_rule(holds: &[Hold]) -> Option<Rule> {
    let mut scenario = Scenario::default();
    scenario.put(2, "a/1.1", "", 1);
    scenario.put(3, "a/2.1", "", 2);
    scenario.delete(10, "a/1.1");
    let changes = scenario.witness();
    let history = History::new(&[], &changes);
    polls::check(holds, &history, &scenario.clock()).err().map(|violation| violation.rule)
}

fn hold(token: i64, began: i64, ended: i64) -> Hold {
    Hold { name: "a".to_owned(), token, began: at(began), ended: at(ended) }
}

#[test]
fn holds_in_turn_pass_and_so_does_a_grant_that_arrives_too_late() {
    assert_eq!(broken_rule(&[hold(2, 2, 9), hold(3, 10, 20)]), None);
    assert_eq!(broken_rule(&[hold(2, 15, 9), hold(3, 10, 20)]), None);
}

#[test]
fn an_overlap_an_early_end_and_a_foreign_token_are_found() {
    assert_eq!(broken_rule(&[hold(2, 2, 9), hold(3, 8, 20)]), Some(Rule::ValidTogether));
    assert_eq!(broken_rule(&[hold(2, 2, 11)]), Some(Rule::Lasting));
    assert_eq!(broken_rule(&[hold(4, 2, 9)]), Some(Rule::Token));
}
