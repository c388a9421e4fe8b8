//! Each rule finds its planted violation, and each exception applies only where the manual states it.

use super::*;
use crate::company::entries::{Record, State};

const NONE: [&str; 0] = [];

/// Holds are `a` to `c` on the ledger, and `j` to `l` in the job. Each has a machine of that name.
struct Scene {
    calls: BTreeMap<&'static str, Call>,
    /// The tokens whose rows are losses.
    losses: Vec<i64>,
    record: Record,
    others: Vec<Entry>,
    outages: Vec<Period>,
}

/// The last part of each outage.
const REPAIR: Duration = Duration::from_secs(2);

fn period(began: u64, ended: u64) -> Period {
    Period { began: Duration::from_secs(began), ended: Duration::from_secs(ended) }
}

impl Scene {
    /// `a`, `b` and `c` work in turn. In the job, `j` fails, `k` succeeds and `l` is a standby.
    fn new() -> Scene {
        let mut scene = Scene {
            calls: BTreeMap::new(),
            losses: Vec::new(),
            record: Record { state: State::Succeeded, attempt: 2, owner: "k".into(), token: 12 },
            others: Vec::new(),
            outages: Vec::new(),
        };
        scene.add("a", 1, None, period(100, 110));
        scene.add("b", 2, None, period(111, 120));
        scene.add("c", 3, None, period(121, 130));
        scene.add("j", 11, Some(1), period(100, 102));
        scene.add("k", 12, Some(2), period(103, 105));
        scene.add("l", 13, Some(3), period(106, 107));
        scene.end("j", Fate::Failed, "other");
        scene.call("l").work = None;
        scene
    }

    fn add(&mut self, caller: &'static str, token: i64, attempt: Option<u32>, period: Period) {
        let call = Call {
            caller: caller.to_owned(),
            kind: Kind::Java,
            name: if attempt.is_some() { "job" } else { "ledger" }.to_owned(),
            id: attempt.map(|_| "1".to_owned()),
            period: Period { began: Duration::from_secs(100), ..period },
            work: Some(Work { token, attempt, fate: Fate::Finished, period }),
            error: None,
            message: String::new(),
        };
        self.calls.insert(caller, call);
    }

    fn call(&mut self, caller: &str) -> &mut Call {
        self.calls.get_mut(caller).unwrap()
    }

    fn work(&mut self, caller: &str) -> &mut Work {
        self.call(caller).work.as_mut().unwrap()
    }

    fn end(&mut self, caller: &str, fate: Fate, error: &str) {
        self.work(caller).fate = fate;
        self.call(caller).error = Some(error.to_owned());
    }

    fn hit(&mut self, what: Blow, caller: &str, name: Option<&str>, period: Period) {
        let (caller, name) = (caller.to_owned(), name.map(str::to_owned));
        self.others.push(Entry::Hit(Hit { what, caller, name, period }));
    }

    fn write(&mut self, token: i64, at: u64, refusal: Option<&str>) {
        let (name, refusal) = ("ledger".to_owned(), refusal.map(str::to_owned));
        self.others.push(Entry::Write(Write { name, token, period: period(at, at), refusal }));
    }

    /// Lets `c` begin its work only at this second.
    fn delay_c(&mut self, until: u64) {
        self.add("c", 3, None, period(until, until + 1));
    }

    fn check(&self) -> (Summary, Vec<String>) {
        let mut entries = self.others.clone();
        for call in self.calls.values() {
            entries.push(Entry::Call(call.clone()));
            // No hold has the token 0, so it stands for a missing row.
            entries.extend(call.work.iter().filter(|work| work.token != 0).map(|work| {
                let (name, is_loss) = (call.name.clone(), self.losses.contains(&work.token));
                Entry::Row(Row { name, token: work.token, is_loss, how: String::new() })
            }));
        }
        let (name, id) = ("job".to_owned(), "1".to_owned());
        entries.push(Entry::Run(Run { name, id, record: self.record.clone() }));
        let repair = |outage: &Period| Period { began: outage.ended - REPAIR, ..*outage };
        let repairs = Vec::from_iter(self.outages.iter().map(repair));
        check(&Vec::from_iter(&entries), &self.outages, &repairs)
    }

    fn broken(&self) -> Vec<String> {
        self.check().1.iter().map(|it| it.split(':').next().unwrap().to_owned()).collect()
    }
}

/// The rules that the scene breaks after `base` and then `change`.
fn broken(base: fn(&mut Scene), change: impl FnOnce(&mut Scene)) -> Vec<String> {
    let mut scene = Scene::new();
    base(&mut scene);
    change(&mut scene);
    scene.broken()
}

fn nothing(_: &mut Scene) {}

#[test]
fn a_correct_run_passes_but_needs_every_kind_of_caller() {
    let (summary, violations) = Scene::new().check();
    assert_eq!(violations, NONE);
    let shortcomings = summary.shortcomings();
    assert!(shortcomings.contains(&"no caller of Java has had a term".to_owned()));
    assert!(!shortcomings.contains(&"no caller of Java has had a job".to_owned()));
    assert!(shortcomings.contains(&"no stale write was refused".to_owned()));
}

#[test]
fn work_overlaps_only_if_its_very_holder_was_paused_or_revoked() {
    let overlap = |scene: &mut Scene| scene.add("a", 1, None, period(100, 115));
    let after =
        |what, caller, name| broken(overlap, |it| it.hit(what, caller, name, period(105, 114)));
    assert_eq!(broken(overlap, nothing), ["NeverTwo/overlap"]);
    assert_eq!(after(Blow::Pause, "a", None), NONE);
    assert_eq!(after(Blow::Revoke, "a", Some("ledger")), NONE);
    assert_eq!(after(Blow::Revoke, "a", Some("job")), ["NeverTwo/overlap"]);
    assert_eq!(after(Blow::Pause, "b", None), ["NeverTwo/overlap"]);
    assert_eq!(after(Blow::Kill, "a", None), ["NeverTwo/overlap"]);
    assert_eq!(broken(overlap, |it| it.outages.push(period(100, 130))), ["NeverTwo/overlap"]);
    assert_eq!(
        broken(overlap, |it| it.hit(Blow::Pause, "a", None, period(1, 40))),
        ["NeverTwo/overlap"]
    );
    let paused_wrapper = |scene: &mut Scene| {
        scene.call("a").kind = Kind::Command;
        scene.hit(Blow::Pause, "a", None, period(105, 114));
    };
    assert_eq!(broken(overlap, paused_wrapper), ["NeverTwo/overlap"]);
}

#[test]
fn a_stale_write_must_fail_whatever_has_hit_its_holder() {
    let paused = |scene: &mut Scene| scene.hit(Blow::Pause, "a", None, period(105, 114));
    assert_eq!(broken(paused, |it| it.write(1, 105, None)), NONE);
    assert_eq!(broken(paused, |it| it.write(1, 112, Some("stale"))), NONE);
    assert_eq!(broken(paused, |it| it.write(1, 112, None)), ["NeverTwo/fence"]);
}

#[test]
fn finished_work_repeats_only_if_its_caller_was_interrupted_and_reported_that() {
    let repeat = |scene: &mut Scene| scene.end("j", Fate::Finished, "killed");
    let killed = |scene: &mut Scene| scene.hit(Blow::Kill, "j", None, period(102, 102));
    assert_eq!(broken(repeat, nothing), ["NeverTwo/repeat", "NeverNone/error"]);
    assert_eq!(broken(repeat, killed), NONE);
    let reported_success = |scene: &mut Scene| {
        killed(scene);
        scene.call("j").error = None;
    };
    assert_eq!(broken(repeat, reported_success), ["NeverTwo/repeat", "TrueAccount/answer"]);
}

fn lose_a(scene: &mut Scene) {
    scene.end("a", Fate::Lost, "lost");
    scene.losses.push(1);
}

#[test]
fn a_holder_loses_its_lock_only_to_a_long_outage_or_its_own_hit() {
    assert_eq!(broken(lose_a, nothing), ["NeverNone/loss"]);
    assert_eq!(broken(lose_a, |it| it.outages.push(period(85, 112))), NONE);
    assert_eq!(broken(lose_a, |it| it.outages.push(period(104, 112))), ["NeverNone/loss"]);
    assert_eq!(broken(lose_a, |it| it.outages = vec![period(95, 100), period(104, 112)]), NONE);
    assert_eq!(broken(lose_a, |it| it.outages.push(period(10, 50))), ["NeverNone/loss"]);
    let revoke =
        |caller| move |it: &mut Scene| it.hit(Blow::Revoke, caller, None, period(109, 109));
    assert_eq!(broken(lose_a, revoke("a")), NONE);
    assert_eq!(broken(lose_a, revoke("b")), ["NeverNone/loss"]);
}

#[test]
fn only_a_full_store_refuses_for_space() {
    let refused = |scene: &mut Scene| scene.write(1, 105, Some("mvcc: database space exceeded"));
    assert_eq!(broken(refused, nothing), ["NeverNone/space"]);
    assert_eq!(broken(refused, |it| it.others.push(Entry::FullStore(period(100, 110)))), NONE);
}

#[test]
fn a_call_fails_only_with_a_cause() {
    let failed = |scene: &mut Scene| scene.call("l").error = Some("other".to_owned());
    assert_eq!(broken(failed, nothing), ["NeverNone/error"]);
    assert_eq!(broken(failed, |it| it.hit(Blow::Shutdown, "l", None, period(106, 107))), NONE);
}

#[test]
fn a_waiter_runs_in_time_unless_it_has_a_reason_to_wait() {
    assert_eq!(broken(|it| it.delay_c(142), nothing), NONE);
    let late = |scene: &mut Scene| scene.delay_c(150);
    assert_eq!(broken(late, nothing), ["NeverNone/wait"]);
    assert_eq!(broken(late, |it| it.hit(Blow::Kill, "b", None, period(119, 119))), NONE);
    assert_eq!(
        broken(late, |it| it.hit(Blow::Kill, "j", None, period(101, 101))),
        ["NeverNone/wait"]
    );
    assert_eq!(broken(late, |it| it.outages.push(period(121, 129))), NONE);
    // Locks are granted from the reserve.
    let full = |scene: &mut Scene| scene.others.push(Entry::FullStore(period(120, 150)));
    assert_eq!(broken(late, full), ["NeverNone/wait"]);
}

#[test]
fn only_a_caller_that_ends_in_an_outage_may_leave_its_lock_behind() {
    let short_outage = |scene: &mut Scene| {
        scene.delay_c(152);
        scene.outages.push(period(119, 122));
    };
    assert_eq!(broken(short_outage, nothing), ["NeverNone/wait"]);
    assert_eq!(broken(short_outage, |it| it.call("b").kind = Kind::Command), NONE);
    assert_eq!(broken(short_outage, |it| it.call("a").kind = Kind::Command), ["NeverNone/wait"]);
}

#[test]
fn the_work_of_much_later_callers_is_no_reason_to_wait() {
    let busy = |scene: &mut Scene| {
        scene.delay_c(200);
        scene.add("d", 4, None, period(131, 199));
    };
    assert_eq!(broken(busy, nothing), NONE);
    assert_eq!(
        broken(busy, |it| it.call("d").period.began = period(130, 130).began),
        ["NeverNone/wait"]
    );
}

#[test]
fn an_attempt_without_work_needs_a_crash_and_a_shutdown_is_none() {
    let spent = |scene: &mut Scene| {
        scene.record.attempt = 3;
        scene.work("k").attempt = Some(3);
    };
    let after = |what| broken(spent, |it| it.hit(what, "l", None, period(102, 103)));
    assert_eq!(broken(spent, nothing), ["TrueAccount/attempts"]);
    assert_eq!(after(Blow::Shutdown), ["TrueAccount/attempts"]);
    assert_eq!(after(Blow::Kill), NONE);
    assert_eq!(broken(spent, |it| it.outages.push(period(60, 99))), ["TrueAccount/attempts"]);
    assert_eq!(broken(spent, |it| it.outages.push(period(102, 130))), NONE);
    assert_eq!(broken(nothing, |it| it.work("k").attempt = Some(1)), ["TrueAccount/attempts"]);
}

#[test]
fn the_record_and_the_answers_follow_the_work() {
    assert_eq!(broken(nothing, |it| it.end("k", Fate::Failed, "other")), ["TrueAccount/record"]);
    for state in [State::Failed, State::Started] {
        let found = broken(nothing, |it| it.record.state = state);
        assert_eq!(found, ["TrueAccount/record", "TrueAccount/answer"]);
    }
    assert_eq!(
        broken(nothing, |it| it.call("l").period = period(100, 104)),
        ["TrueAccount/answer"]
    );
    let exhausted = |scene: &mut Scene| scene.call("l").error = Some("exhausted".to_owned());
    assert_eq!(broken(nothing, exhausted), ["TrueAccount/answer"]);
}

#[test]
fn the_history_shows_each_loss_and_no_other() {
    let hidden = |scene: &mut Scene| {
        scene.end("a", Fate::Lost, "lost");
        scene.outages.push(period(85, 112));
    };
    assert_eq!(broken(hidden, nothing), ["TrueAccount/loss"]);
    let hit = |what, at| broken(hidden, |it| it.hit(what, "a", None, period(at, at)));
    assert_eq!(hit(Blow::Shutdown, 111), NONE);
    assert_eq!(hit(Blow::Kill, 111), NONE);
    assert_eq!(hit(Blow::Pause, 111), ["TrueAccount/loss"]);
    assert_eq!(hit(Blow::Shutdown, 113), ["TrueAccount/loss"]);
    assert_eq!(broken(nothing, |it| it.losses.push(2)), ["TrueAccount/release"]);
    assert_eq!(broken(nothing, |it| it.work("a").token = 0), ["TrueAccount/history"]);
}

#[test]
fn a_loss_may_go_unreported_only_if_its_program_ends_just_as_the_outage_does() {
    let command = |scene: &mut Scene| {
        scene.end("a", Fate::Lost, "lost");
        scene.call("a").kind = Kind::Command;
        scene.outages.push(period(85, 112));
    };
    assert_eq!(broken(command, nothing), NONE);
    assert_eq!(broken(command, |it| it.call("a").period = period(100, 113)), ["TrueAccount/loss"]);
    assert_eq!(broken(command, |it| it.outages = vec![period(85, 113)]), ["TrueAccount/loss"]);
}

#[test]
fn a_release_that_is_still_on_its_way_can_be_overtaken_by_a_hit() {
    let as_loss = |scene: &mut Scene| scene.losses.push(2);
    let revoked =
        |caller, at| broken(as_loss, |it| it.hit(Blow::Revoke, caller, None, period(at, at)));
    assert_eq!(revoked("b", 121), NONE);
    assert_eq!(revoked("b", 126), ["TrueAccount/release"]);
    assert_eq!(revoked("c", 121), ["TrueAccount/release"]);
    let command = |scene: &mut Scene| {
        scene.call("b").kind = Kind::Command;
        scene.hit(Blow::Revoke, "b", None, period(121, 121));
    };
    assert_eq!(broken(as_loss, command), ["TrueAccount/release"]);
}
