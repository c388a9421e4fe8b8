//! The clock and the search for a stream, in exact orders of events.

use std::time::Duration;

use super::scene::{Scene, renewed};
use super::{attached, granted, lock, machine, queued, settings};
use crate::error::Error;
use crate::machine::{Event, Grace, Machine, Settings};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::Request;
use crate::pb::holdfast::session_response::{Attached, Response};

fn manual(mut scene: Scene) -> Scene {
    scene.is_manual = true;
    scene
}

/// A holder whose Ping of 15 s has become late at 25 s. Attempt 2 is dialled, and the work is cancelled at 45 s.
fn late_holder() -> Scene {
    let mut scene = manual(Scene::holding(settings()));
    assert_eq!(scene.advance(), "ping 1");
    assert_eq!(scene.advance(), "connect 1");
    assert_eq!(scene.now.as_secs(), 25);
    scene
}

/// Attempts 2 and 3 race with epoch 2, which was first sent at 25 s.
fn two_racers() -> Scene {
    let mut scene = late_holder();
    assert_eq!(scene.connect(2), "drop 1, attach 2");
    assert_eq!(scene.advance(), "connect 2");
    assert_eq!(scene.connect(3), "attach 2");
    scene
}

fn with_ttl(ttl_seconds: i64, epoch: u64) -> Response {
    Response::Attached(Attached { lease: 7, epoch, ttl_seconds, granted: vec![1] })
}

fn refusal(attempt: u64, reason: Reason) -> Event {
    Event::Failed(attempt, Error::refusal(reason, "failed"))
}

#[test]
fn a_queued_waiter_keeps_the_clock_of_a_holder() {
    for mut scene in [Scene::holding(settings()), Scene::waiting(settings(), lock("x"))] {
        assert_eq!((scene.advance().as_str(), scene.now.as_secs()), ("ping 1", 15));
        assert!(scene.advance().starts_with("connect 1"));
        assert_eq!(scene.now.as_secs(), 25);
    }
}

#[test]
fn the_clock_and_the_grace_follow_the_granted_ttl() {
    for (ttl, ping_at, cancel_at) in [(30, 7_500, 22_500), (600, 15_000, 450_000)] {
        let asked = Settings { ttl: Duration::from_secs(10), ..settings() };
        let mut scene = Scene::new(Machine::new(asked, Grace::new(|ttl| ttl / 5)));
        scene.step(Event::Enter(1, lock("x")));
        assert!(matches!(&scene.last_sent, Some(Request::Open(it)) if it.ttl_seconds == 10));
        let opened = Attached { lease: 7, epoch: 1, ttl_seconds: ttl, granted: Vec::new() };
        scene.receive(Response::Attached(opened));
        assert_eq!(scene.receive(granted(1, 5)), "1 granted");
        assert_eq!((scene.advance().as_str(), scene.now.as_millis()), ("ping 1", ping_at));
        while !scene.advance().contains("1 lost") {}
        assert_eq!(scene.now.as_millis(), cancel_at);
    }
}

#[test]
fn at_a_proxy_a_request_without_any_answer_tests_the_stream() {
    let proxied = || Scene::open(Settings { endpoints: vec!["a".into()], ..settings() });
    let mut scene = proxied();
    scene.at(4.0).step(Event::Enter(1, lock("x")));
    assert_eq!((scene.advance().as_str(), scene.now.as_secs()), ("ping 1", 5));
    assert_eq!(scene.advance(), "connect 0, disconnect, attach 2");
    assert_eq!(scene.now.as_secs(), 7);

    let mut scene = proxied();
    scene.step(Event::Enter(1, lock("x")));
    scene.receive(queued(1, 5));
    assert_eq!(scene.deadline(), Some(Duration::from_secs(15)));
}

#[test]
fn a_slow_answer_gives_the_next_one_twice_its_time_but_leaves_holds_time_to_search() {
    for (took, limit) in [(1.0, 10), (8.0, 16), (14.0, 20)] {
        let mut scene = manual(Scene::holding(settings()));
        assert_eq!(scene.advance(), "ping 1");
        scene.at(15.0 + took).receive(renewed(1));
        assert_eq!(scene.advance(), "ping 2");
        assert_eq!((scene.advance().as_str(), scene.now.as_secs()), ("connect 1", 30 + limit));
    }
}

#[test]
fn the_options_shorten_the_clock() {
    let (waiting_ping_interval, answer_timeout) =
        (Some(Duration::from_secs(3)), Some(Duration::from_secs(1)));
    let settings = Settings { waiting_ping_interval, answer_timeout, ..settings() };
    assert_eq!(Scene::holding(settings.clone()).at(3.0).tick(), "");
    let mut scene = Scene::waiting(settings, lock("x"));
    assert_eq!(scene.at(3.0).tick(), "ping 1");
    assert_eq!(scene.at(4.0).tick(), "connect 1, disconnect, attach 2");
    assert_eq!(scene.at(5.0).tick(), "connect 2, attach 2");
}

#[test]
fn a_late_stream_serves_until_an_attempt_is_connected() {
    let mut scene = late_holder();
    assert_eq!(scene.step(Event::Received(1, renewed(1))), "drop 2");
    assert_eq!(scene.connect(2), "");
    assert_eq!(scene.machine.status().endpoint.as_deref(), Some("a"));
}

#[test]
fn the_refusal_of_an_attempt_does_not_end_a_stream_with_holds() {
    let mut scene = late_holder();
    assert_eq!(scene.fail(Reason::Unauthenticated), "drop 2");
    assert_eq!(scene.step(Event::Received(1, renewed(1))), "");
}

#[test]
fn either_racer_can_win_and_its_validity_counts_from_the_first_sending() {
    for (winner, loser) in [(2, 3), (3, 2)] {
        let mut scene = two_racers();
        assert_eq!(scene.step(Event::Received(winner, with_ttl(60, 2))), format!("drop {loser}"));
        assert_eq!(scene.machine.status().lease.unwrap().confirmed_at.as_secs(), 25);
        assert_eq!(scene.step(Event::Received(loser, attached(7, 2))), "");
    }
}

#[test]
fn the_epoch_rises_if_the_winner_of_a_superseded_attempt_does_not_appear() {
    let mut scene = two_racers();
    assert_eq!(scene.fail(Reason::Superseded), "drop 3");
    assert_eq!(scene.advance(), "connect 0");
    assert_eq!(scene.connect(4), "drop 2, attach 3");

    let mut scene = two_racers();
    scene.fail(Reason::Superseded);
    scene.step(Event::Received(2, with_ttl(60, 2)));
    assert_eq!(scene.machine.status().endpoint.as_deref(), Some("b"));
}

#[test]
fn a_supervised_grace_paces_the_search_but_cancels_nothing() {
    let grace = Grace::new(|_| Duration::from_secs(12)).supervised();
    let mut scene = Scene::new(Machine::new(settings(), grace));
    scene.step(Event::Enter(1, lock("x")));
    scene.receive(attached(7, 1));
    assert_eq!(scene.receive(granted(1, 5)), "1 granted");
    scene.at(15.0).fail(Reason::NoLeader);
    let pauses = pauses(&mut scene, 45);
    assert!(scene.now < Duration::from_millis(45_200), "{pauses:?}");
    assert_eq!(scene.at(56.0).receive(with_ttl(60, 0)), "");
}

/// The times in milliseconds at which attempts begin in the next `seconds`, if none is ever connected.
fn dial_times(scene: &mut Scene, seconds: u64) -> Vec<u128> {
    let (began, mut times) = (scene.now, Vec::new());
    while scene.deadline().is_some_and(|at| (at - began).as_secs() < seconds) {
        if scene.advance().contains("connect") {
            times.push((scene.now - began).as_millis());
        }
    }
    times
}

#[test]
fn a_holder_hedges_by_its_remaining_time_and_searches_beyond_silent_attempts() {
    let mut scene = late_holder();
    let times = dial_times(&mut scene, 60);
    assert_eq!(times[..3], [6_666, 11_111, 14_074]);
    assert!(times.len() <= 7 && times.iter().all(|it| *it < 18_500), "{times:?}");
    // A minute is over.
    assert_eq!(scene.advance(), "drop 2");
    assert_eq!(scene.now.as_secs(), 85);
}

#[test]
fn a_proxy_gets_eight_attempts_beside_the_stale_ones() {
    let mut scene = manual(Scene::holding(Settings { endpoints: vec!["a".into()], ..settings() }));
    assert_eq!(scene.at(25.0).fail(Reason::NoLeader), "drop 1, connect 0");
    let times = dial_times(&mut scene, 60);
    assert!(times.len() == 7 && times[6] < 20_000, "{times:?}");
}

/// Refuses each attempt at once until the time `end`. Returns the pauses in milliseconds.
fn pauses(scene: &mut Scene, end: u64) -> Vec<u128> {
    let mut pauses = Vec::new();
    while scene.now.as_secs() < end {
        let began = scene.now;
        let mut orders = scene.fail(Reason::NoLeader);
        while !orders.contains("attach") {
            orders = scene.advance();
        }
        pauses.push((scene.now - began).as_millis());
    }
    pauses
}

#[test]
fn the_backoff_follows_each_round_and_grows_with_the_outage() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    scene.at(5.0).fail(Reason::NoLeader);
    let pauses = pauses(&mut scene, 120);
    let (at_once, backoffs): (Vec<_>, Vec<_>) =
        pauses.chunks(3).map(|round| (round[0] + round[1], round[2])).unzip();
    assert!(at_once.iter().all(|it| *it == 0), "{pauses:?}");
    assert!((75..=100).contains(&backoffs[0]), "{pauses:?}");
    assert!(backoffs[10..].iter().all(|it| (7_500..=10_000).contains(it)), "{pauses:?}");
    assert!(backoffs[10] != backoffs[11], "there is no jitter");
}

#[test]
fn a_holder_still_tries_just_before_its_deadline() {
    let mut scene = Scene::holding(settings());
    scene.at(15.0).fail(Reason::NoLeader);
    let pauses = pauses(&mut scene, 44);
    assert!(scene.now < Duration::from_millis(44_500), "{pauses:?}");
    assert_eq!(scene.receive(with_ttl(60, 0)), "");
    assert!(!scene.at(46.0).tick().contains("lost"));
}

#[test]
fn a_member_that_accepts_and_drops_each_stream_causes_a_backoff_too() {
    let mut scene = Scene::open(settings());
    let flaps = (0..3).map(|_| {
        let orders = scene.fail(Reason::NoLeader);
        scene.receive(attached(7, 0));
        orders.contains("attach")
    });
    assert_eq!(Vec::from_iter(flaps), [true, true, false]);
}

#[test]
fn closing_ends_a_backoff() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    scene.at(5.0).fail(Reason::NoLeader);
    pauses(&mut scene, 40);
    while scene.fail(Reason::NoLeader).contains("attach") {}
    assert!(scene.step(Event::Close).contains("attach"));
}

#[test]
fn an_open_does_not_race_and_gets_twice_the_time_when_it_is_repeated() {
    let mut scene = Scene::new(machine(settings()));
    scene.step(Event::Start);
    let times = (0..7).map(|_| {
        let began = scene.now;
        assert!(scene.advance().ends_with("disconnect, open"));
        (scene.now - began).as_secs()
    });
    assert_eq!(Vec::from_iter(times), [10, 20, 40, 60, 60, 60, 60]);
}

#[test]
fn a_session_that_ended_during_the_outage_is_opened_without_a_backoff() {
    let mut scene =
        Scene::waiting(Settings { endpoints: vec!["a".into()], ..settings() }, lock("x"));
    scene.at(5.0).fail(Reason::NoLeader);
    pauses(&mut scene, 90);
    assert_eq!(scene.fail(Reason::SessionEnded), "disconnect, connect 0, open");
}

#[test]
fn a_stopping_member_is_left_only_for_one_that_accepts() {
    let mut scene = manual(Scene::holding(settings()));
    assert_eq!(scene.step(Event::Stopping(1)), "connect 1");
    assert_eq!(scene.fail(Reason::NoLeader), "drop 2, connect 2");
    assert_eq!(scene.step(refusal(3, Reason::NoLeader)), "drop 3");
    assert_eq!(scene.advance(), "ping 1");
    assert_eq!(scene.step(Event::Stopping(1)), "connect 1");
    assert_eq!(scene.connect(4), "drop 1, attach 2");
}

#[test]
fn an_attempt_to_move_goes_on_when_the_stream_breaks() {
    let mut scene = manual(Scene::holding(settings()));
    assert_eq!(scene.at(2.0).step(Event::Stopping(1)), "connect 1");
    assert!(!scene.step(refusal(1, Reason::Stopping)).contains("drop 2"));
    assert_eq!(scene.connect(2), "attach 2");
}
