//! Requests, renewals and closing in exact orders of events.

use std::time::Duration;

use super::scene::{Scene, renewed};
use super::{attached, granted, lock, machine, queued, settings};
use crate::error::{Cause, Error, Loss};
use crate::machine::{Closed, Event, Order, Settings, Update, Wish};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Relax, Request};
use crate::pb::holdfast::session_response::refused::Command;
use crate::pb::holdfast::session_response::{self as answer, Response};

fn left(id: u64) -> Response {
    Response::Left(answer::Left { id })
}

fn lost(id: u64) -> Response {
    Response::Lost(answer::Lost { id, ..answer::Lost::default() })
}

fn waits(seconds: u64) -> Wish {
    Wish { wait: Some(Duration::from_secs(seconds)), ..lock("x") }
}

#[test]
fn a_renewal_counts_from_its_sending() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.deadline(), Some(Duration::from_secs(15)));
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    assert_eq!(scene.at(29.0).receive(renewed(1)), "");
    assert_eq!(scene.at(64.9).tick(), "ping 2");
    assert_eq!(scene.deadline(), Some(Duration::from_secs(65)));
    assert_eq!(scene.at(65.0).tick(), "1 lost Unconfirmed");
}

#[test]
fn an_answer_that_is_read_after_a_pause_does_not_save_the_hold() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    assert_eq!(scene.at(46.0).receive(renewed(1)), "1 lost Unconfirmed, ping 2");
    assert_eq!(scene.step(Event::Leave(1)), "leave 1");
    assert_eq!(scene.receive(left(1)), "1 left Unconfirmed");
}

#[test]
fn a_holder_is_invalid_before_its_leave_is_sent() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.step(Event::Leave(1)), "1 lost Released, leave 1");
    assert_eq!(scene.receive(left(1)), "1 left");
}

#[test]
fn stopped_work_keeps_its_place() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.step(Event::Stop(1, Loss::new(Cause::Released))), "1 lost Released");
    assert_eq!(scene.step(Event::Leave(1)), "leave 1");
    assert_eq!(scene.receive(left(1)), "1 left");
}

#[test]
fn a_loss_that_crosses_the_release_is_reported_to_it() {
    let mut scene = Scene::holding(settings());
    scene.step(Event::Leave(1));
    assert_eq!(scene.receive(lost(1)), "");
    assert_eq!(scene.refuse(1, Command::Leave, Reason::UnknownId), "1 left Removed");
}

#[test]
fn a_refused_leave_is_repeated() {
    let mut scene = Scene::holding(settings());
    scene.step(Event::Leave(1));
    let moved = scene.refuse(1, Command::Leave, Reason::PermissionDenied);
    assert_eq!(moved, "disconnect, connect 1, attach 2");
    assert_eq!(scene.receive(granted(1, 5)), "");
    assert_eq!(scene.receive(attached(7, 2)), "leave 1");
}

#[test]
fn messages_of_an_abandoned_stream_are_ignored() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    scene.fail(Reason::NoLeader);
    assert_eq!(scene.step(Event::Received(1, attached(7, 1))), "");
    assert_eq!(scene.step(Event::Failed(1, Error::refusal(Reason::SessionEnded, ""))), "");
    assert!(scene.machine.status().lease.is_some());
}

#[test]
fn a_hold_that_comes_back_with_another_token_or_as_a_waiter_is_lost() {
    for report in [granted(1, 6), queued(1, 5)] {
        let mut scene = Scene::holding(settings());
        scene.fail(Reason::NoLeader);
        assert_eq!(scene.receive(report), "1 lost Removed");
        assert_eq!(scene.receive(attached(7, 2)), "");
    }
}

#[test]
fn a_wait_is_busy_when_attached_and_names_the_failures_otherwise() {
    assert_eq!(Scene::waiting(settings(), waits(2)).at(2.0).tick(), "leave 1, 1 busy");
    let mut scene = Scene::waiting(settings(), waits(2));
    scene.fail(Reason::NoLeader);
    assert_eq!(scene.at(2.0).tick(), "1 unavailable (a: failed), connect 2, attach 2");
}

#[test]
fn an_unanswered_try_is_left_after_the_time_limit() {
    let mut scene = Scene::open(settings());
    scene.step(Event::Enter(1, waits(0)));
    assert_eq!(scene.at(5.0).tick(), "leave 1, 1 unavailable (no response in time)");
}

#[test]
fn a_grant_ends_the_limit_of_its_wait_and_an_endless_wait_does_not_overflow() {
    for wish in [waits(2), waits(u64::MAX)] {
        let mut scene = Scene::waiting(settings(), wish);
        assert_eq!(scene.at(1.0).receive(granted(1, 5)), "1 granted");
        assert_eq!(scene.at(3.0).tick(), "");
    }
}

#[test]
fn a_grant_on_an_old_renewal_waits_for_the_next() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    assert_eq!(scene.at(31.0).receive(granted(1, 5)), "ping 1");
    assert_eq!(scene.receive(renewed(1)), "1 granted");
}

#[test]
fn a_waiter_that_is_removed_fails_but_a_loop_enters_again_after_the_leave_of_its_plain_key() {
    assert_eq!(Scene::waiting(settings(), lock("x")).receive(lost(1)), "leave 1, 1 failed Unknown");
    let endless = Wish { is_endless: true, ..lock("x") };
    assert_eq!(Scene::waiting(settings(), endless.clone()).receive(lost(1)), "leave 1, enter 2");
    let mut scene = Scene::waiting(settings(), Wish { plain_keys: true, ..endless });
    assert_eq!(scene.receive(lost(1)), "leave 1");
    assert_eq!(scene.step(Event::Enter(2, Wish { plain_keys: true, ..lock("y") })), "enter 2");
    assert_eq!(scene.refuse(1, Command::Leave, Reason::UnknownId), "enter 3");
}

#[test]
fn an_alarm_fails_new_requests_but_not_one_that_was_queued() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    assert_eq!(scene.fail(Reason::SessionEnded), "disconnect, connect 0, open");
    scene.step(Event::Enter(2, lock("y")));
    assert_eq!(scene.fail(Reason::NoSpace), "disconnect, 2 failed NoSpace");
    assert_eq!(scene.at(0.5).tick(), "connect 1, open");
    assert_eq!(scene.receive(attached(8, 1)), "enter 2");
    assert_eq!(scene.refuse(2, Command::Enter, Reason::NoSpace), "");
    assert_eq!(scene.at(1.0).tick(), "enter 3");
}

#[test]
fn a_refused_login_fails_waiters_and_is_tried_again_only_for_holders() {
    let mut scene = Scene::waiting(settings(), lock("x"));
    assert_eq!(scene.fail(Reason::Unauthenticated), "disconnect, 1 failed Unauthenticated");
    assert_eq!(scene.deadline(), None);
    assert_eq!(scene.step(Event::Enter(2, lock("x"))), "connect 1, attach 2");

    let mut scene = Scene::holding(settings());
    assert_eq!(scene.fail(Reason::Unauthenticated), "disconnect");
    assert_eq!(scene.at(0.5).tick(), "connect 1, attach 2");
}

#[test]
fn stalled_work_is_cancelled_and_left_a_ttl_later_if_it_hangs() {
    let mut scene =
        Scene::holding(Settings { watchdog: Some(Duration::from_secs(5)), ..settings() });
    scene.at(4.0).step(Event::Progress(1));
    assert_eq!(scene.at(8.0).tick(), "");
    assert_eq!(scene.at(9.0).step(Event::Progress(1)), "1 lost Stalled");
    assert_eq!(scene.at(68.0).tick(), "ping 1");
    assert_eq!(scene.at(69.0).tick(), "leave 1");
    assert_eq!(scene.step(Event::Leave(1)), "1 left Stalled");
}

#[test]
fn the_watchdog_does_not_hurry_work_that_stops_after_another_loss() {
    let watchdog = Some(Duration::from_secs(1));
    let mut scene = Scene::holding(Settings { watchdog, ..settings() });
    assert_eq!(scene.receive(lost(1)), "1 lost Removed");
    assert_eq!(scene.at(10.0).step(Event::Progress(1)), "");
    assert_eq!(scene.at(69.0).tick(), "ping 1");
    assert_eq!(scene.at(70.0).tick(), "leave 1");
}

#[test]
fn a_membership_needs_no_progress() {
    let settings = Settings { watchdog: Some(Duration::from_secs(5)), ..settings() };
    let mut scene = Scene::waiting(settings, Wish { unwatched: true, ..lock("x") });
    assert_eq!(scene.receive(granted(1, 5)), "1 granted");
    assert_eq!(scene.at(9.0).tick(), "");
}

#[test]
fn each_request_to_leave_is_reported_but_not_its_repetition_after_an_attach() {
    let asked = || Response::Asked(answer::Asked { id: 1, ..answer::Asked::default() });
    let mut scene = Scene::holding(settings());
    assert_eq!([scene.receive(asked()), scene.receive(asked())], ["1 asked"; 2]);
    scene.fail(Reason::NoLeader);
    scene.receive(granted(1, 5));
    scene.receive(attached(7, 2));
    assert_eq!([scene.receive(asked()), scene.receive(asked())], ["", "1 asked"]);
}

#[test]
fn relaxes_are_sent_one_at_a_time_and_repeated_after_an_attach() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.relax(2, 5), "1 not relaxed");
    assert_eq!(scene.relax(1, 1), "1 relaxed 1");
    assert_eq!(scene.relax(1, 3), "relax 3");
    assert_eq!(scene.relax(1, 2), "");
    scene.fail(Reason::NoLeader);
    scene.receive(granted(1, 5));
    assert_eq!(scene.receive(attached(7, 2)), "relax 3");
    let relaxed = answer::Relaxed { id: 1, name: "x".into(), weight: 1, limit: 3 };
    assert_eq!(scene.receive(Response::Relaxed(relaxed)), "1 relaxed 3, 1 not relaxed");
}

#[test]
fn close_waits_for_the_work_and_renews_meanwhile() {
    let mut scene = Scene::holding(settings());
    assert_eq!(scene.step(Event::Close), "1 lost Closed");
    assert_eq!(scene.step(Event::Enter(2, lock("y"))), "2 closed");
    assert_eq!(scene.step(Event::Leave(1)), "leave 1, close");
    scene.receive(Response::Closed(answer::Closed::default()));
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::Revoked)));
    assert_eq!(scene.deadline(), None);

    let mut scene = Scene::holding(settings());
    scene.step(Event::Close);
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    assert_eq!(scene.step(Event::Leave(1)), "leave 1, close");
}

#[test]
fn close_moves_to_another_member_and_reports_its_outcome() {
    let closing = || {
        let mut scene = Scene::open(settings());
        assert_eq!(scene.step(Event::Close), "close");
        scene
    };
    let mut scene = closing();
    scene.fail(Reason::SessionEnded);
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::NoSession)));

    let mut scene = closing();
    assert_eq!(scene.at(2.0).tick(), "connect 1, disconnect, attach 2");
    scene.fail(Reason::SessionEnded);
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::Revoked)));

    let mut scene = closing();
    assert_eq!(scene.at(5.0).tick(), "disconnect");
    assert!(matches!(scene.machine.status().closed, Some(Err(Error::Unavailable(_)))));
}

#[test]
fn a_close_that_fails_also_fails_a_release_that_was_not_answered() {
    for is_answered in [false, true] {
        let mut scene = Scene::holding(settings());
        scene.step(Event::Leave(1));
        scene.step(Event::Close);
        if is_answered {
            assert_eq!(scene.receive(left(1)), "1 left");
        }
        let orders = scene.at(5.0).tick();
        assert!(matches!(scene.machine.status().closed, Some(Err(Error::Unavailable(_)))));
        assert_eq!(orders.contains("1 not left"), !is_answered, "{orders}");
    }
}

#[test]
fn close_ends_a_session_that_is_being_opened_and_opens_no_other() {
    let closing = || {
        let mut scene = Scene::open(settings());
        assert_eq!(scene.fail(Reason::SessionEnded), "disconnect, connect 0, open");
        assert_eq!(scene.step(Event::Close), "");
        scene
    };
    let mut scene = closing();
    assert_eq!(scene.receive(attached(8, 1)), "close");
    scene.receive(Response::Closed(answer::Closed::default()));
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::Revoked)));

    let mut scene = closing();
    assert_eq!(scene.fail(Reason::Unauthenticated), "disconnect");
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::NoSession)));

    let mut scene = closing();
    assert_eq!(scene.at(2.0).tick(), "disconnect");
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::NoSession)));
}

#[test]
fn wrong_requests_fail_without_a_connection() {
    let changed = |change: fn(&mut Wish)| {
        let mut wish = lock("x");
        change(&mut wish);
        let orders = machine(settings()).step(Duration::ZERO, Event::Enter(1, wish));
        let [Order::Update(1, Update::Failed(Error::Invalid(text)))] = &orders[..] else {
            panic!("{orders:?}");
        };
        text.clone()
    };
    assert!(changed(|it| it.wants.clear()).contains("1 to 16 names"));
    assert!(changed(|it| it.wants[0].name.clear()).contains("empty"));
    assert!(changed(|it| it.wants.push(it.wants[0].clone())).contains("only once"));
    assert!(changed(|it| it.wants[0].limit = 0).contains("limit must"));
    assert!(changed(|it| it.wants[0].weight = 2).contains("weight must"));
    assert!(changed(|it| (it.plain_keys, it.wants[0].limit) = (true, 2)).contains("plain"));
    assert!(changed(|it| it.label = "é".repeat(129)).contains("at most 256 bytes, not 258"));
    assert!(changed(|it| it.wants[0].value = vec![0; 1 << 20].into()).contains("bytes"));
}

#[test]
fn requests_do_not_gather_without_limit_during_an_outage() {
    let mut scene = Scene::open(settings());
    scene.fail(Reason::NoLeader);
    for ticket in 0..10_000 {
        assert_eq!(scene.step(Event::Enter(ticket, lock("x"))), "");
    }
    assert_eq!(scene.step(Event::Enter(10_000, lock("x"))), "10000 failed TooManyPlaces");
}

#[test]
fn an_overloaded_cluster_is_asked_again() {
    let mut scene = Scene::open(settings());
    assert_eq!(scene.step(Event::Enter(1, lock("x"))), "enter 1");
    assert_eq!(scene.refuse(1, Command::Enter, Reason::TooManyRequests), "");
    assert_eq!(scene.at(1.0).tick(), "enter 2");
}

#[test]
fn a_member_that_follows_a_new_leader_gets_the_next_attach_with_the_settled_grants() {
    let mut scene = Scene::holding(settings());
    for (id, name) in [(2, "relaxing"), (3, "waiting")] {
        scene.step(Event::Enter(id, lock(name)));
    }
    scene.receive(granted(2, 6));
    let relax = Relax { id: 0, name: "x".into(), weight: 1, limit: 2 };
    assert_eq!(scene.step(Event::Relax(2, relax)), "relax 2");
    let moved = Event::Moved(scene.attempt, Error::refusal(Reason::NoLeader, "failed"));
    assert_eq!(scene.step(moved), "disconnect, connect 0, attach 2");
    let Some(Request::Attach(attach)) = scene.last_sent else { unreachable!() };
    assert_eq!(attach.granted, [1]);
}
