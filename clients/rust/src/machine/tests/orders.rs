//! Exact orders of events. Each step returns its actions as short texts.

use std::time::Duration;

use super::{attached, granted, lock, settings};
use crate::error::{Cause, Error, Loss};
use crate::machine::{Action, Closed, Event, Machine, Routing, Settings, Update, Wish};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_request::{Relax, Request};
use crate::pb::holdfast::session_response::refused::Command;
use crate::pb::holdfast::session_response::{self as answer, Response};

struct Scene {
    machine: Machine,
    now: Duration,
    attempt: u64,
}

impl Scene {
    /// A session that was opened at time 0.
    fn open(settings: Settings) -> Scene {
        let mut scene = Scene { machine: Machine::new(settings), now: Duration::ZERO, attempt: 0 };
        assert_eq!(scene.step(Event::Start), "connect 0, open");
        assert_eq!(scene.receive(attached(7, 1)), "");
        scene
    }

    /// Ticket 1 holds `x` with id 1.
    fn holding(settings: Settings) -> Scene {
        let mut scene = Scene::open(settings);
        assert_eq!(scene.step(Event::Enter(1, lock("x"))), "enter 1");
        assert_eq!(scene.receive(granted(1, 5)), "1 granted");
        scene
    }

    /// Ticket 1 waits for `x` with id 1.
    fn waiting(settings: Settings, wish: Wish) -> Scene {
        let mut scene = Scene::open(settings);
        assert_eq!(scene.step(Event::Enter(1, wish)), "enter 1");
        assert_eq!(scene.receive(Response::Queued(answer::Queued { id: 1, token: 5 })), "");
        scene
    }

    fn step(&mut self, event: Event) -> String {
        let actions = self.machine.handle(self.now, event);
        let texts = actions.into_iter().map(|action| match action {
            Action::Connect { attempt, endpoint } => {
                self.attempt = attempt;
                format!("connect {endpoint}")
            }
            Action::Disconnect => "disconnect".to_owned(),
            Action::Send(Request::Open(_)) => "open".to_owned(),
            Action::Send(Request::Attach(it)) => format!("attach {}", it.epoch),
            Action::Send(Request::Ping(it)) => format!("ping {}", it.id),
            Action::Send(Request::Enter(it)) => format!("enter {}", it.id),
            Action::Send(Request::Leave(it)) => format!("leave {}", it.id),
            Action::Send(Request::Relax(it)) => format!("relax {}", it.limit),
            Action::Send(Request::Close(_)) => "close".to_owned(),
            Action::Update(ticket, update) => format!("{ticket} {}", describe(update)),
        });
        texts.collect::<Vec<_>>().join(", ")
    }

    fn at(&mut self, seconds: f64) -> &mut Scene {
        self.now = Duration::from_secs_f64(seconds);
        self
    }

    fn tick(&mut self) -> String {
        self.step(Event::Tick)
    }

    fn receive(&mut self, response: Response) -> String {
        self.step(Event::Received(self.attempt, response))
    }

    fn fail(&mut self, reason: Reason) -> String {
        self.step(Event::Failed(self.attempt, Error::refusal(reason, "failed")))
    }

    fn refuse(&mut self, id: u64, command: Command, reason: Reason) -> String {
        let (command, reason) = (command.into(), reason.into());
        self.receive(Response::Refused(answer::Refused {
            id,
            command,
            reason,
            message: "no".into(),
        }))
    }

    fn relax(&mut self, weight: u32, limit: u32) -> String {
        self.step(Event::Relax(1, Relax { id: 0, name: "x".into(), weight, limit }))
    }
}

fn describe(update: Update) -> String {
    match update {
        Update::Granted { .. } => "granted".to_owned(),
        Update::Failed(Error::Busy(_)) => "busy".to_owned(),
        Update::Failed(Error::Unavailable(text)) => format!("unavailable ({text})"),
        Update::Failed(Error::Closed) => "closed".to_owned(),
        Update::Failed(error) => format!("failed {:?}", error.reason()),
        Update::Asked(_) => "asked".to_owned(),
        Update::Lost(loss) => format!("lost {:?}", loss.cause),
        Update::Relaxed(Ok(places)) => format!("relaxed {}", places[0].limit),
        Update::Relaxed(Err(_)) => "not relaxed".to_owned(),
        Update::Left(None) => "left".to_owned(),
        Update::Left(Some(loss)) => format!("left {:?}", loss.cause),
    }
}

fn renewed(ping_id: u64) -> Response {
    Response::Renewed(answer::Renewed { ping_id })
}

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
    assert_eq!(scene.machine.deadline(), Some(Duration::from_secs(20)));
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    assert_eq!(scene.at(29.0).receive(renewed(1)), "");
    assert_eq!(scene.at(64.9).tick(), "ping 2");
    assert_eq!(scene.machine.deadline(), Some(Duration::from_secs(65)));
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
    for report in [granted(1, 6), Response::Queued(answer::Queued { id: 1, token: 5 })] {
        let mut scene = Scene::holding(settings());
        scene.fail(Reason::NoLeader);
        assert_eq!(scene.receive(report), "1 lost Removed");
        assert_eq!(scene.receive(attached(7, 2)), "");
    }
}

#[test]
fn attempts_pause_after_the_first_round_but_never_long() {
    let mut scene = Scene::holding(settings());
    for (endpoint, epoch) in [(1, 2), (2, 3), (0, 4)] {
        let expected = format!("disconnect, connect {endpoint}, attach {epoch}");
        assert_eq!(scene.fail(Reason::NoLeader), expected);
    }
    let pauses = (0..40).map(|_| {
        assert_eq!(scene.fail(Reason::NoLeader), "disconnect");
        let (began, next) = (scene.now, scene.machine.deadline().unwrap());
        scene.now = next;
        assert!(scene.tick().starts_with("connect"));
        next - began
    });
    let pauses: Vec<_> = pauses.collect();
    assert!(pauses.is_sorted() && pauses[0] < Duration::from_millis(50), "{pauses:?}");
    assert!((380..=500).contains(&pauses[39].as_millis()), "{pauses:?}");
}

#[test]
fn a_waiter_with_a_long_ttl_notices_a_silent_member_soon() {
    let (waiting_ping_interval, answer_timeout) =
        (Some(Duration::from_secs(3)), Some(Duration::from_secs(1)));
    let settings = Settings { waiting_ping_interval, answer_timeout, ..settings() };
    assert_eq!(Scene::holding(settings.clone()).at(3.0).tick(), "");
    let mut scene = Scene::waiting(settings, lock("x"));
    assert_eq!(scene.at(3.0).tick(), "ping 1");
    assert_eq!(scene.at(4.0).tick(), "disconnect, connect 1, attach 2");
    scene.at(5.0).tick();
    scene.at(6.0).tick();
    // No member has answered within a second, so the next gets two.
    assert_eq!(scene.at(7.9).tick(), "");
    assert_eq!(scene.at(8.0).tick(), "disconnect");
}

#[test]
fn a_wait_is_busy_when_attached_and_names_the_failures_otherwise() {
    assert_eq!(Scene::waiting(settings(), waits(2)).at(2.0).tick(), "leave 1, 1 busy");
    let mut scene = Scene::waiting(settings(), waits(2));
    scene.fail(Reason::NoLeader);
    assert_eq!(scene.at(2.0).tick(), "1 unavailable (a: failed), disconnect, connect 2, attach 3");
}

#[test]
fn an_unanswered_try_is_left_after_the_time_limit() {
    let mut scene = Scene::open(settings());
    scene.step(Event::Enter(1, waits(0)));
    assert_eq!(scene.at(5.0).tick(), "leave 1, 1 unavailable (no answer in time), ping 1");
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
fn a_waiter_that_is_removed_enters_again_and_plain_keys_wait_for_the_leave() {
    assert_eq!(Scene::waiting(settings(), lock("x")).receive(lost(1)), "leave 1, enter 2");
    let mut scene = Scene::waiting(settings(), Wish { plain_keys: true, ..lock("x") });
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
    assert_eq!(scene.machine.deadline(), None);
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
    scene.receive(Response::Closed(answer::Closed {}));
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::Revoked)));
    assert_eq!(scene.machine.deadline(), None);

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
    assert_eq!(scene.at(2.0).tick(), "disconnect, connect 1, attach 2");
    scene.fail(Reason::SessionEnded);
    assert_eq!(scene.machine.status().closed, Some(Ok(Closed::Revoked)));

    let mut scene = closing();
    assert_eq!(scene.at(5.0).tick(), "disconnect");
    assert!(matches!(scene.machine.status().closed, Some(Err(Error::Unavailable(_)))));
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
    scene.receive(Response::Closed(answer::Closed {}));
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
        let actions = Machine::new(settings()).handle(Duration::ZERO, Event::Enter(1, wish));
        let [Action::Update(1, Update::Failed(Error::Invalid(text)))] = &actions[..] else {
            panic!("{actions:?}");
        };
        text.clone()
    };
    assert!(changed(|it| it.wants.clear()).contains("1 to 16 names"));
    assert!(changed(|it| it.wants[0].name.clear()).contains("empty"));
    assert!(changed(|it| it.wants.push(it.wants[0].clone())).contains("only once"));
    assert!(changed(|it| it.wants[0].limit = 0).contains("limit must"));
    assert!(changed(|it| it.wants[0].weight = 2).contains("weight must"));
    assert!(changed(|it| (it.plain_keys, it.wants[0].limit) = (true, 2)).contains("plain"));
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
fn a_holder_outlasts_members_that_are_all_a_little_slow() {
    let mut scene =
        Scene::holding(Settings { answer_timeout: Some(Duration::from_secs(1)), ..settings() });
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    assert_eq!(scene.at(21.0).tick(), "disconnect, connect 1, attach 2");
    assert_eq!(scene.at(22.3).tick(), "");
    scene.receive(granted(1, 5));
    assert_eq!(scene.receive(attached(7, 2)), "");
    assert_eq!(scene.at(41.0).tick(), "ping 2");
    assert_eq!(scene.at(42.3).tick(), "");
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
    let actions = scene.machine.handle(scene.now, moved);
    let [_, Action::Connect { endpoint: 0, .. }, Action::Send(Request::Attach(attach))] =
        &actions[..]
    else {
        panic!("{actions:?}")
    };
    assert_eq!(attach.granted, [1]);
}

/// A holder at the second of `members`, with a TTL of 12 s. Its work is cancelled at 9.4 s.
fn with_short_ttl(members: usize, answer_timeout: Option<Duration>) -> Scene {
    let endpoints = (0..members).map(|it| format!("member {it}")).collect();
    let grace = Duration::from_secs(2);
    let mut scene = Scene::holding(Settings { endpoints, grace, answer_timeout, ..settings() });
    scene.fail(Reason::NoLeader);
    let attached = answer::Attached { lease: 7, epoch: 2, ttl_seconds: 12, granted: vec![1] };
    assert_eq!(scene.receive(Response::Attached(attached)), "");
    scene
}

#[test]
fn an_attach_after_an_error_waits_longer_but_leaves_time_for_other_members() {
    let given_up_at = |mut scene: Scene, failed_at| {
        assert_eq!(scene.at(failed_at).fail(Reason::NoLeader), "disconnect, connect 2, attach 3");
        scene.now = scene.machine.deadline().unwrap();
        assert!(scene.tick().ends_with("attach 4"));
        scene.now.as_millis()
    };
    assert_eq!(given_up_at(with_short_ttl(3, None), 1.0), 5_000);
    assert_eq!(given_up_at(with_short_ttl(3, None), 3.5), 7_400);
    assert_eq!(given_up_at(with_short_ttl(5, None), 3.0), 5_400);
    // Such a caller may stop its work before the machine does.
    assert_eq!(given_up_at(with_short_ttl(3, Some(Duration::from_secs(1))), 1.0), 2_000);
    let mut also_waiting = with_short_ttl(3, None);
    also_waiting.step(Event::Enter(2, lock("y")));
    assert_eq!(given_up_at(also_waiting, 1.0), 3_500);
}

#[test]
fn a_client_without_locks_outwaits_a_cluster_that_is_overloaded() {
    for (answer_timeout, seconds) in [(None, 16), (Some(Duration::from_secs(1)), 4)] {
        let mut scene = with_short_ttl(3, answer_timeout);
        let waits = (0..60).map(|_| {
            let began = std::mem::replace(&mut scene.now, scene.machine.deadline().unwrap());
            scene.tick();
            scene.now - began
        });
        assert_eq!(waits.max(), Some(Duration::from_secs(seconds)));
    }
}

#[test]
fn an_attach_is_kept_if_another_would_have_no_time() {
    let machine =
        Machine::with_search(Settings { grace: Duration::from_secs(15), ..settings() }, false);
    let mut scene = Scene { machine, now: Duration::ZERO, attempt: 0 };
    let find = |scene: &mut Scene| {
        assert!(scene.machine.need().is_some());
        scene.machine.route(scene.now, Routing::Found { endpoint: 0, only_keeps: false });
        scene.attempt += 1;
    };
    scene.step(Event::Enter(1, lock("x")));
    find(&mut scene);
    scene.receive(attached(7, 1));
    assert_eq!(scene.receive(granted(1, 5)), "1 granted");
    assert_eq!(scene.at(20.0).tick(), "ping 1");
    scene.at(30.0).tick();
    find(&mut scene);
    assert_eq!(scene.at(41.9).tick(), "");
    assert_eq!(scene.machine.need(), None);
}
