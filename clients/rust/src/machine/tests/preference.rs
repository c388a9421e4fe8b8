//! Returns to the preferred address, and renewals that leave their step.

use std::time::Duration;

use super::scene::{Scene, renewed};
use super::{granted, lock, machine, settings};
use crate::machine::{Event, Settings};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::Request;
use crate::pb::holdfast::session_response::{Attached, Response};

fn with_hold(lease: i64, ttl_seconds: i64) -> Response {
    Response::Attached(Attached { lease, epoch: 1, ttl_seconds, granted: vec![1] })
}

/// A holder that has failed over to the second endpoint, whose stream is attempt 2.
fn displaced(settings: Settings, lease: i64, ttl_seconds: i64) -> Scene {
    let mut scene = Scene::new(machine(settings));
    scene.step(Event::Enter(1, lock("x")));
    scene.receive(Response::Attached(Attached { lease, epoch: 1, ttl_seconds, granted: vec![] }));
    assert_eq!(scene.receive(granted(1, 5)), "1 granted");
    assert_eq!(scene.at(1.0).fail(Reason::NoLeader), "disconnect, connect 1, attach 2");
    scene.machine.set_away(true);
    assert_eq!(scene.receive(with_hold(lease, ttl_seconds)), "");
    scene.is_manual = true;
    scene
}

/// Answers the next Ping after so many seconds, and returns the orders that follow.
fn renew(scene: &mut Scene, took: f64) -> String {
    while !scene.advance().contains("ping") {}
    let Some(Request::Ping(ping)) = &scene.last_sent else { unreachable!("it was just sent") };
    let (answer, stream) = (renewed(ping.id), scene.machine.stream_id().expect("it is attached"));
    scene.now += Duration::from_secs_f64(took);
    scene.step(Event::Received(stream, answer))
}

/// Renews until a return begins, and returns the seconds until then.
fn until_return(scene: &mut Scene) -> u64 {
    let began = scene.now;
    while renew(scene, 0.0) != "connect 0" {
        assert!((scene.now - began).as_secs() < 3_600, "the session does not return");
    }
    (scene.now - began).as_secs()
}

fn returning() -> Scene {
    let mut scene = displaced(settings(), 7, 60);
    assert!((5..=50).contains(&until_return(&mut scene)));
    scene
}

#[test]
fn a_return_keeps_the_stream_until_it_is_accepted() {
    for reason in [Reason::NoLeader, Reason::SessionEnded, Reason::Unauthenticated] {
        let mut scene = returning();
        assert_eq!(scene.fail(reason), "drop 3");
        assert!(scene.advance().starts_with("ping"));
    }
    let mut scene = returning();
    let began = scene.now;
    assert_eq!((scene.advance().as_str(), (scene.now - began).as_secs()), ("drop 3", 5));
    assert_eq!(returning().step(Event::Close), "1 lost Closed, drop 3");

    let mut scene = returning();
    assert_eq!(scene.connect(3), "drop 2, attach 3");
    assert_eq!(scene.receive(with_hold(7, 60)), "");
    assert_eq!(scene.machine.status().endpoint.as_deref(), Some("a"));
}

#[test]
fn no_return_begins_while_answers_are_slow_or_the_validity_is_short() {
    let short = Settings { grace: Duration::from_secs(1), ..settings() };
    for (mut scene, took) in [(displaced(settings(), 7, 60), 1.1), (displaced(short, 7, 4), 0.0)] {
        while scene.now.as_secs() < 100 {
            assert_eq!(renew(&mut scene, took), "");
        }
    }
}

#[test]
fn returns_back_off_up_to_a_cap_unless_they_are_refused() {
    let mut scene = returning();
    let pauses = Vec::from_iter((0..8).map(|_| until_return(&mut scene)));
    assert!(pauses[3] >= 80 && pauses[5..].iter().all(|it| (300..=345).contains(it)), "{pauses:?}");

    let mut scene = returning();
    for _ in 0..8 {
        scene.fail(Reason::NoLeader);
        assert!(until_return(&mut scene) <= 50);
    }
}

#[test]
fn a_search_begins_at_the_preferred_address_unless_that_has_just_flapped() {
    assert_eq!(displaced(settings(), 7, 60).at(3.0).fail(Reason::NoLeader), "drop 2, connect 0");
    let mut scene = displaced(settings(), 7, 60);
    assert_eq!(scene.step(Event::Stopping(2)), "connect 0");
    assert_eq!(scene.fail(Reason::NoLeader), "drop 3, connect 2");

    let mut scene = returning();
    scene.advance();
    scene.attempt = 2;
    assert_eq!(scene.fail(Reason::NoLeader), "drop 2, connect 2");
}

#[test]
fn displaced_clients_renew_at_different_times_and_then_keep_their_interval() {
    let mut seconds = std::collections::BTreeSet::new();
    for lease in 1..200 {
        let mut scene = displaced(settings(), lease, 60);
        renew(&mut scene, 0.0);
        let first = scene.now;
        renew(&mut scene, 0.0);
        assert_eq!((scene.now - first).as_secs(), 15);
        seconds.insert(first.as_secs());
    }
    assert!((1..16).all(|second| seconds.contains(&second)), "{seconds:?}");
}

#[test]
fn a_return_that_a_suspension_has_interrupted_leads_to_a_search() {
    let mut scene = returning();
    (scene.now, scene.attempt) = (scene.now + Duration::from_secs(3_600), 2);
    assert!(scene.fail(Reason::NoLeader).contains("connect"));
}
