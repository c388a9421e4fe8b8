//! Which losses of a lock the rule "never none" reports. Times are seconds.

use std::time::Duration;

use holdfast_rules::Rule;
use holdfast_rules::tenures::{Outage, Summary, Tenure, check};

fn tenure(began: u64, ended: u64) -> Tenure {
    let [began, ended] = [began, ended].map(Duration::from_secs);
    Tenure { holder: "go".to_owned(), began, ended, loss: None }
}

fn outage(member: Option<usize>, began: u64, ended: u64) -> Outage {
    let [began, ended] = [began, ended].map(Duration::from_secs);
    Outage { began, ended, member }
}

fn is_reported(lost_at: u64, outages: &[Outage]) -> bool {
    let lost = Tenure { loss: Some("no renewal".to_owned()), ..tenure(1, lost_at) };
    let (summary, violations) = check(&[tenure(1, 100), lost], outages);
    assert_eq!(summary.excused + violations.len(), 1);
    violations.iter().any(|violation| violation.rule == Rule::NeverNone)
}

#[test]
fn holders_that_outlast_each_member_or_release_pass() {
    let outages = [outage(Some(0), 10, 20), outage(Some(1), 21, 30), outage(Some(2), 31, 40)];
    let expected = Summary { outlasted: 4, untested: 0, excused: 0 };
    assert_eq!(check(&[tenure(1, 50), tenure(1, 25)], &outages), (expected, Vec::new()));
}

#[test]
fn a_loss_is_found_before_during_and_after_the_outage_of_one_member() {
    for lost_at in [5, 15, 22, 60] {
        assert!(is_reported(lost_at, &[outage(Some(0), 10, 20)]), "{lost_at}");
    }
    assert!(is_reported(5, &[]));
}

#[test]
fn a_rolling_restart_excuses_no_loss() {
    assert!(is_reported(13, &[outage(Some(0), 10, 12), outage(Some(1), 12, 14)]));
}

#[test]
fn another_fault_excuses_losses_from_its_start_until_a_ttl_after_its_end() {
    let reported = [9, 10, 30, 31].map(|at| is_reported(at, &[outage(None, 10, 20)]));
    assert_eq!(reported, [true, false, false, true]);
}

#[test]
fn two_members_that_are_out_at_once_excuse_a_loss() {
    let outages = [outage(Some(0), 10, 50), outage(Some(1), 20, 25)];
    assert_eq!([15, 22, 40].map(|at| is_reported(at, &outages)), [true, false, true]);
    assert!(is_reported(22, &[outages[0], outage(Some(0), 20, 25)]));
}

#[test]
fn an_outage_without_a_holder_has_tested_nothing() {
    let tenures = [tenure(1, 5), tenure(12, 30)];
    let single = outage(Some(0), 10, 20);
    assert_eq!(check(&tenures, &[single]).0, Summary { untested: 1, ..Summary::default() });
    assert_eq!(check(&tenures, &[outage(None, 2, 8), single]).0, Summary::default());
}
