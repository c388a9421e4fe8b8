//! When the session checks its member, and where it goes after a stall.

use super::scene::Scene;
use super::{attached, granted, lock, queued, settings};
use crate::machine::Event;
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_response::{Lost, Response, lost};

fn showing(mut scene: Scene) -> Scene {
    scene.shows_checks = true;
    scene
}

/// The times in milliseconds of the next checks of the stream, if each finds its member healthy.
fn check_times<const N: usize>(scene: &mut Scene) -> [u128; N] {
    [(); N].map(|()| {
        assert_eq!(scene.advance(), "check 1");
        assert_eq!(scene.step(Event::Checked(1, None)), "");
        scene.now.as_millis()
    })
}

#[test]
fn a_slow_command_causes_ever_fewer_checks_and_no_search() {
    let mut scene = showing(Scene::holding(settings()));
    assert_eq!(scene.step(Event::Leave(1)), "1 lost Released, leave 1");
    assert_eq!(check_times(&mut scene), [500, 1_500, 3_500, 7_500]);
    scene.at(8.0).step(Event::Enter(2, lock("y")));
    assert_eq!(check_times(&mut scene), [8_500]);
}

#[test]
fn a_holder_that_waits_for_nothing_causes_no_check() {
    assert_eq!(showing(Scene::holding(settings())).advance(), "ping 1");
}

#[test]
fn a_waiter_without_heartbeats_checks_ever_less_often_until_one_comes() {
    let mut scene = showing(Scene::waiting(settings(), lock("x")));
    scene.at(1.0).step(Event::Heartbeat(1));
    assert_eq!(check_times(&mut scene), [2_500, 5_500, 11_500]);
    scene.at(12.0).step(Event::Heartbeat(1));
    assert_eq!(check_times(&mut scene), [13_500]);
}

#[test]
fn the_checks_of_one_wait_do_not_delay_those_of_the_next() {
    let mut scene = showing(Scene::waiting(settings(), lock("x")));
    assert_eq!(check_times(&mut scene), [1_500, 4_500]);
    scene.at(5.0).step(Event::Enter(2, lock("y")));
    scene.receive(queued(2, 6));
    assert_eq!(check_times(&mut scene), [6_500]);
}

#[test]
fn after_a_stall_the_search_begins_at_the_winner_and_the_command_is_repeated() {
    let mut scene = showing(Scene::open(settings()));
    scene.step(Event::Enter(1, lock("x")));
    assert_eq!(scene.advance(), "check 1");
    assert_eq!(scene.step(Event::Checked(1, Some(2))), "connect 2, disconnect, attach 2");
    assert_eq!(scene.receive(attached(7, 2)), "enter 2");
    assert_eq!(scene.receive(granted(2, 5)), "1 granted");
}

#[test]
fn a_command_during_a_search_checks_the_newest_attempt() {
    let mut scene = showing(Scene::holding(settings()));
    assert_eq!(scene.at(2.0).fail(Reason::NoLeader), "disconnect, connect 1, attach 2");
    scene.at(3.0).step(Event::Leave(1));
    assert_eq!((scene.advance().as_str(), scene.now.as_millis()), ("check 2", 3_500));
    assert_eq!(scene.step(Event::Checked(2, Some(0))), "connect 0, attach 2");
}

#[test]
fn an_avoided_member_is_tried_last() {
    let mut scene = Scene::open(settings());
    scene.machine.set_avoided(vec![1]);
    let tried = [(); 3].map(|()| scene.at(5.0).fail(Reason::NoLeader));
    assert_eq!(
        tried.map(|it| it.split(", ").nth(1).unwrap().to_owned()),
        ["connect 2", "connect 0", "connect 1"]
    );
}

#[test]
fn an_attach_reports_a_removal_by_force_even_before_queued_and_its_repetition_is_ignored() {
    let forced =
        || Response::Lost(Lost { id: 1, cause: lost::Cause::Forced.into(), ..Lost::default() });
    let mut scene = Scene::open(settings());
    scene.step(Event::Enter(1, lock("x")));
    scene.at(2.0).fail(Reason::NoLeader);
    assert_eq!(scene.receive(forced()), "1 failed Unknown");
    assert_eq!(scene.receive(attached(7, 2)), "leave 1");
    scene.receive(Response::Left(crate::pb::holdfast::session_response::Left { id: 1 }));
    scene.at(4.0).fail(Reason::NoLeader);
    assert_eq!([scene.receive(forced()), scene.receive(attached(7, 3))], ["", ""]);
}
