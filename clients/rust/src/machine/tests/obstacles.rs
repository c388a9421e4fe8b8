//! What a waiter asks about its obstacle, and what a holder receives about its waiters.

use std::time::Duration;

use super::scene::Scene;
use super::{attached, granted, lock, queued, settings};
use crate::machine::{Event, Wish};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::Request;
use crate::pb::holdfast::session_response::{Blocking, Busy, Granted, Queued, Response};

fn behind(position: i64) -> Busy {
    Busy { id: 1, name: "x".into(), holder: None, position }
}

#[test]
fn the_shortest_wait_receives_its_obstacle_before_it_fails() {
    let mut scene = Scene::open(settings());
    let wish = Wish { wait: Some(Duration::from_millis(1)), explain: true, ..lock("x") };
    assert_eq!(scene.step(Event::Enter(1, wish)), "enter 1");
    let queued = Response::Queued(Queued { id: 1, token: 5, obstacle: Some(behind(3)) });
    assert_eq!(scene.at(0.5).receive(queued), "1 behind 3, leave 1, 1 busy");
}

#[test]
fn an_explain_waits_until_the_request_is_queued() {
    let mut scene = Scene::open(settings());
    scene.step(Event::Enter(1, lock("x")));
    assert_eq!(scene.step(Event::Explain(1)), "");
    assert_eq!(scene.receive(queued(1, 5)), "explain 1");
    assert_eq!(scene.receive(Response::Explained(behind(2))), "1 behind 2");
}

#[test]
fn an_explain_during_an_outage_follows_the_attach_or_goes_with_the_next_enter() {
    let detached = || {
        let mut scene = Scene::waiting(settings(), lock("x"));
        scene.fail(Reason::NoLeader);
        assert_eq!(scene.step(Event::Explain(1)), "");
        scene
    };
    let mut scene = detached();
    assert_eq!(scene.receive(queued(1, 5)), "");
    assert_eq!(scene.receive(attached(7, 2)), "explain 1");

    let mut scene = detached();
    assert_eq!(scene.receive(attached(7, 2)), "enter 2");
    assert!(matches!(scene.last_sent, Some(Request::Enter(enter)) if enter.explain));
}

#[test]
fn a_holder_keeps_the_obstacle_of_its_grant() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    let Response::Granted(grant) = granted(1, 5) else { unreachable!() };
    let grant = Response::Granted(Granted { obstacle: Some(Box::new(behind(1))), ..grant });
    assert_eq!(scene.receive(grant), "1 behind 1, 1 granted");
    assert_eq!(scene.receive(Response::Explained(behind(2))), "");
    assert_eq!(scene.step(Event::Explain(1)), "");
}

#[test]
fn only_a_request_that_has_its_locks_is_blocking() {
    let blocking = |id| Response::Blocking(Blocking { id, ..Blocking::default() });
    assert_eq!(Scene::waiting(settings(), lock("x")).receive(blocking(1)), "");
    let mut scene = Scene::holding(settings());
    assert_eq!([scene.receive(blocking(2)), scene.receive(blocking(1))], ["", "1 blocking"]);
}
