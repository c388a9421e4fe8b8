//! Verdicts on a correct record and on records with injected defects.

use std::time::Duration;

use holdfast_e2e::timestamp;
use holdfast_rules::{Change, Pair, Request, Response};

use super::*;
use crate::cell::Fault;
use crate::witness::Witnessed;
use holdfast_e2e::contention::Contention;

const KEY: &str = "load/k";

fn at(millis: u64) -> Instant {
    timestamp::at(millis * 1000)
}

fn call(member: usize, began_ms: u64, request: Request, response: Response) -> Line {
    let [began, ended] = [began_ms, began_ms + 5].map(Duration::from_millis);
    Line::Call(Call { member: Some(member), request, response, began, ended })
}

fn event(millis: u64, kind: EventKind) -> Event {
    Event { at: at(millis), kind }
}

/// A run of `register` with one kill, 100 puts a second before it, and nothing wrong.
fn good() -> (Vec<Line>, Vec<Event>) {
    let setup = Setup::example(Workload::Register, Fault::Kill);
    let mut lines = Vec::new();
    for n in 0..500 {
        let (began, revision) = (n * 10, i64::try_from(n).expect("the number fits") + 2);
        let value = format!("v{n}");
        let request = Request::Put { key: KEY.to_owned(), value: value.clone(), lease: 0 };
        let response = Response::Done { revision };
        lines.push(call(0, began, request, response));
        let change = Change {
            key: KEY.to_owned(),
            value,
            revision,
            deleted: false,
            create_revision: 2,
            version: revision - 1,
            lease: 0,
        };
        let seen = vec![began * 1000 + 4000; 3];
        lines.push(Line::Revision(Witnessed { revision, changes: vec![change], seen }));
    }
    let hashes = vec![Some((1, -1)), Some((1, -1)), Some((1, -1))];
    let events = vec![
        event(0, EventKind::Setup(setup)),
        event(0, EventKind::Baseline),
        event(5000, EventKind::Injecting { fault: Fault::Kill, leader: 0 }),
        event(5001, EventKind::Injected { targets: vec![0], description: String::new() }),
        event(6000, EventKind::Availability { serving: 2, required: 2, limit_ms: 10_000 }),
        event(7000, EventKind::Confirmed { by: String::new() }),
        event(7001, EventKind::Healed { description: String::new() }),
        event(8000, EventKind::Serving),
        event(8100, EventKind::Hashes { revision: 3, hashes }),
        event(10_000, EventKind::Finished),
    ];
    (lines, events)
}

fn verdict(lines: &[Line], events: &[Event]) -> Verdict {
    judge(lines, events, &[]).expect("it is a record").verdict
}

fn read(began: u64, revision: i64, mod_revision: i64, value: &str) -> Line {
    let request = Request::Get { key: KEY.to_owned(), serializable: false };
    let pairs = vec![Pair { key: KEY.to_owned(), mod_revision, value: value.to_owned() }];
    call(1, began, request, Response::Found { revision, pairs })
}

#[test]
fn a_good_record_passes_and_is_the_same_when_it_is_read_back() {
    let (lines, events) = good();
    let judgement = judge(&lines, &events, &[]).expect("it is a record");
    assert_eq!((judgement.verdict, judgement.faults), (Verdict::Passed, 1), "{judgement:?}");
    assert!((judgement.rate - 100.0).abs() < 1.0, "{judgement:?}");
    let dir = std::env::temp_dir().join(format!("holdfast-faults-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a directory");
    let (history, nemesis) = (dir.join("h"), dir.join("n"));
    crate::record::write(&history, &lines).expect("written");
    crate::record::write(&nemesis, &events).expect("written");
    let read: (Vec<Line>, Vec<Event>) = (
        crate::record::read(&history).expect("read"),
        crate::record::read(&nemesis).expect("read"),
    );
    std::fs::remove_dir_all(&dir).expect("removed");
    assert_eq!(judge(&read.0, &read.1, &[]).expect("a record"), judgement);
}

#[test]
fn a_wrong_response_is_a_violation() {
    let (good, events) = good();
    let with = |line| [&good[..], &[line]].concat();
    assert_eq!(verdict(&with(read(5000, 501, 501, "v499")), &events), Verdict::Passed);
    // A stale read, an invented value, a failed client, and a member with another history.
    assert_eq!(verdict(&with(read(5000, 400, 400, "v398")), &events), Verdict::Violated);
    assert_eq!(verdict(&with(read(5000, 501, 501, "other")), &events), Verdict::Violated);
    let failed = Line::Failed { what: "no answer".to_owned() };
    assert_eq!(verdict(&with(failed), &events), Verdict::Violated);
    let witnessed = Witnessed { revision: 600, changes: vec![], seen: vec![0] };
    assert_eq!(verdict(&with(Line::Differs { member: 2, witnessed }), &events), Verdict::Violated);
}

#[test]
fn an_outage_or_a_hash_mismatch_is_a_violation() {
    let (lines, good) = good();
    let hashes = vec![Some((1, -1)), Some((2, -1)), None];
    for kind in [
        EventKind::Availability { serving: 1, required: 2, limit_ms: 10_000 },
        EventKind::NotServing { members: vec![1], limit_ms: 20_000 },
        EventKind::Hashes { revision: 3, hashes },
    ] {
        let events = [&good[..9], &[event(9000, kind)], &good[9..]].concat();
        assert_eq!(verdict(&lines, &events), Verdict::Violated);
    }
}

#[test]
fn a_run_that_proved_nothing_is_invalid_and_never_passed() {
    let (lines, good) = good();
    let without = |at: usize| [&good[..at], &good[at + 1..]].concat();
    // No fault took effect; the hashes were never compared; it did not finish.
    assert_eq!(verdict(&lines, &without(5)), Verdict::Invalid);
    assert_eq!(verdict(&lines, &without(8)), Verdict::Invalid);
    assert_eq!(verdict(&lines, &without(9)), Verdict::Invalid);
    // A fault that did not take effect beside one that did.
    let unconfirmed = event(9000, EventKind::Unconfirmed { reason: String::new() });
    assert_eq!(
        verdict(&lines, &[&good[..9], &[unconfirmed], &good[9..]].concat()),
        Verdict::Invalid
    );
    // A quarter of the load.
    let few: Vec<Line> = lines
        .iter()
        .enumerate()
        .filter(|(n, line)| line.span().is_none() || n % 8 == 0)
        .map(|(_, line)| line.clone())
        .collect();
    let judgement = judge(&few, &good, &[]).expect("a record");
    let reason = "only 125 operations were acknowledged, and the test needs 250";
    assert!(judgement.invalid.iter().any(|it| it.contains(reason)), "{judgement:?}");
}

#[test]
fn the_report_opens_with_the_verdict_the_rules_and_the_faults_and_dumps_no_value() {
    let (lines, mut events) = good();
    let description = "SIGKILL to <0>".to_owned();
    events[3].kind = EventKind::Injected { targets: vec![0], description };
    events[5].kind = EventKind::Confirmed { by: "it has exited".to_owned() };
    let incident = EventKind::Incident { description: "a flood".to_owned() };
    events.insert(4, event(5500, incident));
    let judgement = judge(&lines, &events, &[]).expect("a record");
    let page = crate::report::page(&judgement, &lines, &events, &[]).expect("a record");

    let parts = [
        "<h1>PASSED",
        "Reads are linearizable.",
        "Kill: SIGKILL to &lt;0&gt;",
        "confirmed: it has exited",
        "a flood",
        "<svg",
    ];
    assert!(parts.map(|part| page.find(part).expect(part)).is_sorted(), "{page}");
    let (_, body) = page.split_once("</style>").expect("the page has a style");
    assert!(judgement.counters.concat().contains('{'), "{judgement:?}");
    assert!(!body.contains('{'), "{body}");
}

#[test]
fn clients_that_are_never_served_or_not_served_again_make_a_run_invalid() {
    let (lines, mut events) = good();
    let with = |line| [&lines[..], &[line]].concat();
    assert_eq!(
        verdict(&with(Line::NeverGranted { kind: "Hold".to_owned() }), &events),
        Verdict::Invalid
    );
    events.insert(9, event(9000, EventKind::Injecting { fault: Fault::Kill, leader: 1 }));
    assert_eq!(verdict(&lines, &events), Verdict::Invalid);
    assert_eq!(verdict(&with(read(9500, 501, 501, "v499")), &events), Verdict::Passed);
}

#[test]
fn a_lost_lock_is_a_violation_if_only_one_member_was_stopped() {
    let judged = |fault, targets: &[usize], loss: Option<&str>| {
        let (mut lines, mut events) = good();
        let EventKind::Setup(setup) = &mut events[0].kind else { panic!("the first line") };
        setup.workload = Workload::Holders;
        events[2].kind = EventKind::Injecting { fault, leader: 0 };
        events[3].kind =
            EventKind::Injected { targets: targets.to_vec(), description: String::new() };
        assert_eq!(verdict(&lines, &events), Verdict::Invalid, "without a holder");
        let [began, ended] = [1, 9].map(Duration::from_secs);
        let loss = loss.map(str::to_owned);
        lines.push(Line::Tenure(tenures::Tenure { holder: "go".to_owned(), began, ended, loss }));
        verdict(&lines, &events)
    };
    for fault in [Fault::Kill, Fault::Pause, Fault::Restart] {
        assert_eq!(judged(fault, &[0], None), Verdict::Passed);
        assert_eq!(judged(fault, &[0], Some("lost")), Verdict::Violated);
        assert_eq!(judged(fault, &[0, 1], Some("lost")), Verdict::Passed);
    }
    assert_eq!(judged(Fault::SlowDisk, &[0], Some("lost")), Verdict::Passed);
}

#[test]
fn incomparable_hashes_make_a_run_invalid() {
    let (lines, mut events) = good();
    for hashes in [vec![Some((1, -1)), Some((1, -1)), None], vec![Some((1, 5)), Some((2, -1))]] {
        events[8].kind = EventKind::Hashes { revision: 3, hashes };
        assert_eq!(verdict(&lines, &events), Verdict::Invalid);
    }
}

#[test]
fn faults_without_effect_make_a_run_invalid() {
    let (lines, good) = good();
    let with = |kind: &[EventKind]| {
        let more: Vec<Event> = kind.iter().map(|kind| event(7000, kind.clone())).collect();
        verdict(&lines, &[&good[..6], &more[..], &good[6..]].concat())
    };
    let cut = |lost| EventKind::PowerLost { members: 1, lost };
    assert_eq!(with(&[cut(0), cut(0)]), Verdict::Invalid);
    assert_eq!(with(&[cut(0), cut(1)]), Verdict::Passed);
    let damaged = |file: &str, refused| EventKind::Damaged {
        files: vec![file.to_owned()],
        refused,
        released: false,
    };
    let of_release = |refused| EventKind::Damaged {
        files: vec!["m2/data/state/state-1/slabs/384".to_owned()],
        refused,
        released: true,
    };
    assert_eq!(with(&[of_release(false)]), Verdict::Passed);
    assert_eq!(
        with(&[damaged("m1/data/state/CURRENT", false), of_release(true)]),
        Verdict::Invalid
    );
    assert_eq!(with(&[damaged("m1/data/log/1-2.log", false)]), Verdict::Invalid);
    assert_eq!(
        with(&[damaged("m1/data/state/CURRENT", false), damaged("m1/data/state/CURRENT", true)]),
        Verdict::Passed
    );
    assert_eq!(with(&[damaged("m1/data/lock", false)]), Verdict::Passed);
}

#[test]
fn safety_is_always_judged_and_a_deadline_only_in_a_valid_run_on_a_calm_machine() {
    let (lines, good) = good();
    let judged = |line: Option<Line>, kinds: &[&EventKind]| {
        let more = Vec::from_iter(kinds.iter().map(|kind| event(9000, (*kind).clone())));
        let lines = [&lines[..], line.as_slice()].concat();
        let judgement =
            judge(&lines, &[&good[..9], &more, &good[9..]].concat(), &[]).expect("a record");
        (judgement.verdict, judgement.unjudged.len())
    };
    let [calm, busy] =
        [0.1, 1.2].map(|taken| EventKind::Contention(Contention { cores: 2.0, taken }));
    let late = EventKind::Availability { serving: 1, required: 2, limit_ms: 10_000 };
    let invalid = EventKind::Unconfirmed { reason: String::new() };
    assert_eq!(judged(None, &[&busy]), (Verdict::Passed, 0));
    assert_eq!(judged(None, &[&late, &calm]), (Verdict::Violated, 0));
    assert_eq!(judged(None, &[&late, &busy]), (Verdict::Invalid, 1));
    assert_eq!(judged(None, &[&late, &invalid]), (Verdict::Invalid, 1));
    let stale = read(5000, 400, 400, "v398");
    assert_eq!(judged(Some(stale), &[&late, &busy, &invalid]), (Verdict::Violated, 1));
    // A cluster that stays down makes its own run invalid.
    let down = EventKind::NotServing { members: vec![1], limit_ms: 20_000 };
    assert_eq!(judged(None, &[&down, &invalid, &calm]), (Verdict::Violated, 0));
    assert_eq!(judged(None, &[&down, &invalid, &busy]), (Verdict::Invalid, 1));
}

#[test]
fn refused_calls_do_not_count_as_load() {
    let (mut lines, events) = good();
    lines.retain(|line| line.witnessed().is_none());
    for line in &mut lines {
        if let Line::Call(call) = line {
            call.response = Response::Refused { revision: 1 };
        }
    }
    let judgement = judge(&lines, &events, &[]).expect("a record");
    assert_eq!((judgement.acknowledged, judgement.rate), (0, 0.0));
    assert!(
        judgement.invalid.iter().any(|reason| reason.contains("were acknowledged")),
        "{judgement:?}"
    );
}

#[test]
fn too_few_membership_changes_make_a_run_invalid() {
    let (_, mut events) = good();
    let EventKind::Setup(setup) = &mut events[0].kind else { panic!("the first line") };
    (setup.workload, setup.least_acknowledged) = (Workload::Member, 0);
    let call =
        |member, request| call(member, 1000, request, Response::Members { list: Vec::new() });
    let mut lines: Vec<Line> = (0..3).map(|m| call(m, Request::FinalMembers)).collect();
    let judgement = judge(&lines, &events, &[]).expect("it is a record");
    let [reason] = &judgement.invalid[..] else { panic!("{judgement:?}") };
    assert!(reason.contains("only 0 members were added, updated or removed"), "{reason}");
    lines.push(call(0, Request::PromoteMember { id: 7 }));
    assert_eq!(verdict(&lines, &events), Verdict::Violated);
}

/// Samples of all members, every 10 s throughout a long run. `descriptors` maps a sample's index to
/// its descriptor count.
fn samples(descriptors: impl Fn(u64) -> u64) -> Vec<Sample> {
    let sample = |n: u64, member| Sample {
        at: at(n * 10_000),
        member,
        memory_bytes: 50 << 20,
        descriptors: descriptors(n),
        disk_bytes: 50 << 20,
    };
    (0..GROWTH_CHECK_SECONDS / 10)
        .flat_map(|n| (0..3).map(move |member| sample(n, member)))
        .collect()
}

#[test]
fn a_long_run_of_a_deployment_must_not_grow() {
    let (lines, mut events) = good();
    // A run of this length has more than one fault.
    events.insert(9, event(9000, EventKind::Confirmed { by: String::new() }));
    let last = events.len() - 1;
    events[last] = event(GROWTH_CHECK_SECONDS * 1000, EventKind::Finished);
    let (flat, growing) = (samples(|_| 40), samples(|n| 40 + 2 * n));
    let mut setup = |seconds, workload| {
        let EventKind::Setup(setup) = &mut events[0].kind else { panic!("the first line") };
        (setup.seconds, setup.workload) = (seconds, workload);
        events.clone()
    };
    let verdict = |events: &[Event], samples: &[Sample]| {
        judge(&lines, events, samples).expect("it is a record")
    };
    let long = setup(GROWTH_CHECK_SECONDS, Workload::Company);
    let level = verdict(&long, &flat);
    assert_eq!(level.violations, [""; 0]);
    assert_eq!(level.resources[2].descriptors.last_quarter, Some(40));
    let violated = verdict(&long, &growing);
    assert_eq!(violated.verdict, Verdict::Violated);
    assert!(violated.violations.iter().all(|v| v.starts_with("growth: ")), "{violated:?}");
    // No samples; an uncompacted history may grow; a short run proves nothing.
    assert_eq!(verdict(&long, &[]).invalid.len(), level.invalid.len() + 1);
    let uncompacted = setup(GROWTH_CHECK_SECONDS, Workload::Register);
    assert_eq!(verdict(&uncompacted, &growing).verdict, Verdict::Passed);
    assert_eq!(verdict(&setup(600, Workload::Company), &growing).violations, [""; 0]);
    // Floods that were asked for must have happened.
    let mut unflooded = long.clone();
    let EventKind::Setup(setup) = &mut unflooded[0].kind else { panic!("the first line") };
    setup.floods = true;
    assert_eq!(verdict(&unflooded, &flat).invalid.len(), level.invalid.len() + 1);
}
