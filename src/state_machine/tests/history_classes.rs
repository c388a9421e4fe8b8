//! Which rows of the history of locks outlast others.

use super::*;
use crate::testing::sessions::{annotated, command, leave, with_sessions};

#[derive(Clone, Copy)]
enum Outcome {
    Released,
    Exited(u8),
    GivenUp,
    Forced,
}

/// Holds `name` for `held_ms`.
fn hold(member: &mut Member, name: &str, label: &str, held_ms: u64, outcome: Outcome) {
    let enter = SessionAction::Enter(annotated(1, name, RequestKind::Lock, label));
    let (token, name) = (member.apply(command(1, 1, enter)).revision, key(name));
    let force = Force { by: String::new(), reason: String::new() };
    let end = match outcome {
        Outcome::Forced => {
            Command::Release(Release { forced: Some(force), ..Release::new(name.clone(), token) })
        }
        _ => leave(1, 1),
    };
    member.apply_at(member.at + held_ms, end).reply.unwrap();
    let cause = GiveUpCause::Watchdog;
    match outcome {
        Outcome::Exited(code) => _ = member.ok(Command::Note(Note::Exit { name, token, code })),
        Outcome::GivenUp => {
            _ = member.ok(Command::ReportLosses(vec![GivenUpHold { name, token, cause }]))
        }
        Outcome::Released | Outcome::Forced => {}
    }
}

fn labels(member: &Member, name: &str) -> Vec<String> {
    let places = member.machine.past_places(name.as_bytes()).into_iter();
    places.map(|place| place.label).filter(|label| !label.is_empty()).collect()
}

#[test]
fn losses_failures_and_long_holds_outlast_ordinary_ones_of_their_own_lock_and_of_others() {
    let mut member = with_sessions();
    hold(&mut member, "n", "clean", 999, Outcome::Exited(0));
    hold(&mut member, "n", "failed", 0, Outcome::Exited(3));
    hold(&mut member, "n", "given up", 0, Outcome::GivenUp);
    hold(&mut member, "n", "forced", 0, Outcome::Forced);
    hold(&mut member, "n", "hung", 60_000, Outcome::Released);
    hold(&mut member, "n", "slow", 1_000, Outcome::Released);
    (0..100).for_each(|_| hold(&mut member, "n", "", 0, Outcome::Released));
    (0..20_100).for_each(|it| hold(&mut member, &it.to_string(), "", 0, Outcome::Released));
    member.restart();
    assert_eq!(labels(&member, "n"), ["slow", "hung", "forced", "given up", "failed"]);
    assert_eq!(member.machine.past_places(b"n").len(), 5);
    let losses = member.machine.recent_losses(9, |_| true).into_iter();
    assert_eq!(Vec::from_iter(losses.map(|(_, job)| job.0.label)), ["forced", "given up"]);
}

#[test]
fn a_slow_hold_outlasts_those_that_it_has_delayed_and_they_outlast_quick_ones() {
    let mut member = with_sessions();
    for id in 1..=150 {
        let label = if id == 1 { "slow" } else { "delayed" };
        member.ok(command(
            1,
            1,
            SessionAction::Enter(annotated(id, "n", RequestKind::Lock, label)),
        ));
    }
    member.at += 1_000;
    (1..=150).for_each(|id| _ = member.ok(leave(1, id)));
    (0..100).for_each(|_| hold(&mut member, "n", "", 0, Outcome::Released));
    assert_eq!(labels(&member, "n"), [vec!["delayed"; 100], vec!["slow"]].concat());
}

#[test]
fn a_history_full_of_losses_leaves_room_for_recent_holds() {
    let (mut member, label) = (with_sessions(), "x".repeat(4_000));
    (0..1_100).for_each(|it| hold(&mut member, &format!("lost{it}"), &label, 0, Outcome::Forced));
    (0..1_100).for_each(|it| hold(&mut member, &format!("fine{it}"), &label, 0, Outcome::Released));
    let kept =
        |kind| (0..1_100).filter(|it| !labels(&member, &format!("{kind}{it}")).is_empty()).count();
    let (lost, fine) = (kept("lost"), kept("fine"));
    assert!(fine > 100 && lost.abs_diff(8 * fine) <= 9, "{lost} losses and {fine} others");
}

#[test]
fn after_any_ends_and_notes_a_restart_finds_the_same_rows() {
    let (mut random, mut member) = (Random::new(1), with_sessions());
    let outcomes = [
        Outcome::Released,
        Outcome::Exited(0),
        Outcome::Exited(1),
        Outcome::GivenUp,
        Outcome::Forced,
    ];
    let (mut most_failures, mut rare) = (0, Vec::new());
    for round in 0..4_000 {
        // Large labels fill the whole history, and two busy locks fill their own classes.
        let is_large = round % 2_000 > 1_400 && random.one_in(4);
        let name = if is_large { format!("rare{round}") } else { random.below(2).to_string() };
        let label = "x".repeat(if is_large { 40_000 } else { 9 });
        let (held_ms, outcome) = (random.pick(&[0, 0, 0, 1_000, 60_000]), random.pick(&outcomes));
        hold(&mut member, &name, &label, held_ms, outcome);
        rare.extend(is_large.then_some(name));
        if round % 97 == 0 {
            let jobs = member.machine.past_jobs(b"0");
            let failures = jobs.iter().filter(|(place, code)| place.is_loss() || *code == Some(1));
            most_failures = most_failures.max(failures.count());
            let before = member.machine.hash();
            member.restart();
            assert_eq!(member.machine.hash(), before, "round {round}");
        }
    }
    assert_eq!(most_failures, 100, "a class was full");
    assert!(rare.iter().any(|name| labels(&member, name).is_empty()), "the history was full");
}
