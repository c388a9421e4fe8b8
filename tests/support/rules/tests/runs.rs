//! The records of `once`.

use holdfast_rules::runs::{self, Job, Record, Runs, State, Withdrawal, Work};
use holdfast_rules::{History, Rule};

use crate::scenario::{Scenario, at};

const KEY: &str = "a.once/1";

/// Token 2 starts at revision 4 and fails. Token 3 holds from revision 10, starts at 11, and succeeds at 15.
fn correct() -> (Scenario, Runs) {
    let mut scenario = Scenario::default();
    scenario.put(2, "a/1.1", "", 1);
    scenario.put(3, "a/2.1", "", 2);
    scenario.put(4, KEY, "started 1 2", 0);
    scenario.put(8, KEY, "failed 1 2", 0);
    scenario.delete(10, "a/1.1");
    scenario.put(11, KEY, "started 2 3", 0);
    scenario.put(15, KEY, "succeeded 2 3", 0);
    scenario.delete(20, "a/2.1");
    let work = |token, attempt, ended, state| {
        let (key, ended, offered) = (KEY.to_owned(), at(ended), Some(state));
        Work { key, token, attempt, ended, offered, is_confirmed: true }
    };
    let runs = Runs {
        jobs: vec![Job { name: "a".to_owned(), attempts: 3, retention: None }],
        works: vec![work(2, 1, 7, State::Failed), work(3, 2, 14, State::Succeeded)],
        done: vec![KEY.to_owned()],
        ..Runs::default()
    };
    (scenario, runs)
}

fn parse(value: &str) -> Option<Record> {
    let mut words = value.split(' ');
    let state = match words.next()? {
        "started" => State::Started,
        "succeeded" => State::Succeeded,
        _ => State::Failed,
    };
    let (attempt, token) = (words.next()?.parse().ok()?, words.next()?);
    Some(Record { state, attempt, owner: format!("call {token}"), token: token.parse().ok()? })
}

fn broken_rule(change: impl FnOnce(&mut Scenario, &mut Runs)) -> Option<Rule> {
    let (mut scenario, mut runs) = correct();
    change(&mut scenario, &mut runs);
    let changes = scenario.witness();
    let history = History::new(&[], &changes);
    runs::check(&runs, &history, &scenario.clock(), parse).err().map(|violation| violation.rule)
}

#[test]
fn a_failure_and_a_success_pass() {
    assert_eq!(broken_rule(|_, _| {}), None);
}

#[test]
fn a_write_without_the_lock_is_found() {
    for (revision, value) in [(21, "succeeded 2 3"), (9, "started 2 3")] {
        assert_eq!(broken_rule(|it, _| it.put(revision, KEY, value, 0)), Some(Rule::Fencing));
    }
}

#[test]
fn a_second_attempt_of_one_place_a_second_result_and_too_many_attempts_are_found() {
    for (revision, value) in
        [(5, "started 2 2"), (9, "succeeded 1 2"), (16, "started 3 3"), (5, "")]
    {
        assert_eq!(broken_rule(|it, _| it.put(revision, KEY, value, 0)), Some(Rule::Once));
    }
    assert_eq!(broken_rule(|_, runs| runs.jobs[0].attempts = 1), Some(Rule::Once));
}

#[test]
fn an_answer_that_the_records_contradict_is_found() {
    let changes: [fn(&mut Scenario, &mut Runs); 5] = [
        |_, runs| runs.works[0].attempt = 2,
        |_, runs| runs.works[0].offered = None,
        |scenario, _| scenario.changes.retain(|change| change.revision != 8),
        |_, runs| runs.done.push("a.once/2".to_owned()),
        |_, runs| runs.exhausted.push(KEY.to_owned()),
    ];
    for change in changes {
        assert_eq!(broken_rule(change), Some(Rule::Once));
    }
}

#[test]
fn a_record_ends_only_after_its_work_and_its_retention() {
    assert_eq!(broken_rule(|scenario, _| scenario.delete(90, KEY)), Some(Rule::Once));
    for (revision, expected) in [(12, Some(Rule::Lasting)), (30, Some(Rule::Lasting)), (70, None)] {
        let found = broken_rule(|scenario, runs| {
            runs.jobs[0].retention = Some(at(50));
            scenario.delete(revision, KEY);
        });
        assert_eq!(found, expected, "{revision}");
    }
}

#[test]
fn a_start_is_taken_back_if_and_only_if_its_work_never_began() {
    let rule = |has_worked: bool, is_taken_back: bool| {
        broken_rule(|scenario, runs| {
            scenario.changes.retain(|change| change.revision != 15);
            runs.done.clear();
            (runs.works[1].offered, runs.works[1].is_confirmed) = (None, false);
            if !has_worked {
                runs.works.pop();
                runs.withdrawals.push(Withdrawal { owner: "call 3".to_owned(), at: at(14) });
            }
            if is_taken_back {
                scenario.put(15, KEY, "failed 1 2", 0);
            }
        })
    };
    assert_eq!((rule(false, true), rule(true, false)), (None, None));
    assert_eq!((rule(false, false), rule(true, true)), (Some(Rule::Once), Some(Rule::Fencing)));
}
