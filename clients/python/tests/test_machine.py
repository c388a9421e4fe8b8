"""The state machine, in virtual time. tests/clients has the scenarios of all clients."""

import random
from collections.abc import Callable
from math import inf

import pytest
from bench import WANT, Bench

from holdfast_client import _errors as errors
from holdfast_client import _machine as m
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._errors import Cause
from holdfast_client._requests import MOST_UNANSWERED, Phase


def test_a_renewal_that_arrives_with_the_deadline_revives_nothing() -> None:
    bench = Bench().hold()
    bench.step(after=9)
    assert bench.sent() == [pb.Ping(1)]
    bench.receive(pb.Renewed(1), after=0.41)
    assert bench.outcomes() == {1: Cause.UNCONFIRMED}
    assert [type(action) for action in bench.actions] == [steps.Resolve, steps.Confirm]
    assert bench.did(steps.Confirm)[0].usable_until == pytest.approx(109 + 9.4)


def test_a_denied_session_is_not_retried_until_the_next_request() -> None:
    bench, denied = Bench(), errors.PermissionDenied("no")
    bench.step(steps.Acquire(1, (WANT,)))
    bench.fail(denied)
    assert bench.outcomes() == {1: denied}
    assert bench.machine.deadline() == inf
    bench.step(steps.Acquire(2, (WANT,)))
    assert bench.did(steps.Begin)


def test_a_ping_overtakes_a_flood_of_commands() -> None:
    bench = Bench()
    for handle in range(1, 1001):
        bench.step(steps.Acquire(handle, (WANT,)))
    bench.attached()
    assert len(bench.sent()) == MOST_UNANSWERED
    bench.step(steps.Release(MOST_UNANSWERED + 1), after=4)
    assert bench.sent() == [pb.Ping(1)]
    bench.receive(pb.Queued(1, 50))
    assert bench.sent() == [pb.Enter(MOST_UNANSWERED + 2, (WANT,), kind=pb.Kind.LOCK)]


def test_an_explain_follows_queued_and_needs_no_answer() -> None:
    bench = Bench()
    bench.step(steps.Acquire(1, (WANT,)))
    bench.attached()
    bench.step(steps.Explain(1))
    assert not bench.sent()
    bench.receive(pb.Queued(1, 50))
    assert bench.sent() == [pb.Explain(1)]
    assert bench.machine.deadline() == Bench().wait().machine.deadline()
    bench.receive(pb.Explained(1, b"a"))
    assert bench.actions == [steps.Notify(1, pb.Explained(1, b"a"))]


def test_a_refused_leave_is_repeated_on_a_new_stream() -> None:
    bench = Bench().hold()
    bench.step(steps.Release(1))
    bench.receive(pb.Refused(1, pb.Command.LEAVE, pb.Reason.TOO_MANY_REQUESTS))
    bench.receive(pb.Granted(1, 50))
    bench.attached()
    assert bench.sent() == [pb.Leave(1)]


@pytest.mark.parametrize("took_effect", [False, True])
def test_a_downgrade_in_doubt_is_repeated_only_if_needed(took_effect: bool) -> None:
    bench = Bench().hold()
    bench.step(steps.Relax(1, pb.Want(b"a", 1, 9), receipt=2))
    bench.fail()
    bench.receive(pb.Granted(1, 50, 0, (pb.Held(b"a", b"", 1, 9 if took_effect else 1),)))
    assert bench.outcomes() == ({2: None} if took_effect else {})
    bench.attached()
    assert bench.sent() == ([] if took_effect else [pb.Relax(1, b"a", 1, 9)])


def test_a_grant_with_another_token_is_a_loss() -> None:
    bench = Bench().hold()
    bench.fail()
    bench.receive(pb.Granted(1, 51))
    assert bench.outcomes() == {1: Cause.REMOVED}


def test_a_member_of_a_group_enters_again_after_a_loss() -> None:
    bench = Bench()
    bench.step(steps.Acquire(1, (WANT,), role=steps.Role.MEMBER))
    bench.attached()
    bench.receive(pb.Granted(1, 50))
    bench.receive(pb.Lost(1, cause=3))
    assert bench.sent() == [pb.Leave(1), pb.Enter(2, (WANT,), kind=pb.Kind.LOCK)]


@pytest.mark.parametrize("saw_queued", [False, True])
def test_a_waiter_that_was_removed_while_it_was_away_stays_removed(saw_queued: bool) -> None:
    bench = Bench()
    bench.step(steps.Acquire(1, (WANT,)))
    bench.attached()
    if saw_queued:
        bench.receive(pb.Queued(1, 50))
    bench.fail()
    bench.receive(pb.Lost(1, pb.LossCause.FORCED, "stuck"))
    assert isinstance(bench.did(steps.Resolve)[0].error, errors.Dismissed)
    bench.attached()
    assert bench.sent() == [pb.Leave(1)]
    # Each Attach repeats the removal.
    bench.receive(pb.Left(1))
    bench.fail()
    bench.receive(pb.Lost(1, pb.LossCause.FORCED, "stuck"))
    assert not bench.outcomes()


def test_the_watchdog_takes_only_the_lock_of_work_without_progress() -> None:
    bench = Bench("abc", ttl=600, watchdog=3).hold()
    bench.step(steps.Acquire(2, (WANT,)))
    bench.receive(pb.Granted(2, 51))
    # The machine's thread runs only after both deadlines.
    bench.machine.note_progress(bench.now + 2, 2)
    bench.step(after=4)
    assert (bench.sent(), bench.outcomes()) == ([], {1: Cause.WATCHDOG})


def test_work_that_hangs_after_its_loss_is_evicted_after_a_ttl() -> None:
    bench = Bench("abc", watchdog=2).hold()
    bench.until(steps.Resolve)
    for ping in range(1, 5):
        bench.until(steps.Send)
        assert bench.sent() == [pb.Ping(ping)]
        bench.receive(pb.Renewed(ping))
    assert bench.until(steps.Evicted) == 2
    assert bench.sent() == [pb.Leave(1)]


def test_close_waits_for_running_work() -> None:
    bench = Bench().hold()
    bench.step(steps.Shutdown())
    assert (bench.sent(), bench.outcomes()) == ([], {1: Cause.CLOSED})
    bench.step(steps.Release(1))
    assert bench.sent() == [pb.Leave(1), pb.Close()]
    bench.step(after=m.CLOSE_SECONDS)
    assert bench.machine.has_left_its_lease()


def closing_during_open() -> Bench:
    bench = Bench()
    bench.step(steps.Acquire(1, (WANT,)))
    bench.step(steps.Shutdown())
    return bench


def test_close_ends_a_session_that_is_being_opened() -> None:
    bench = closing_during_open()
    bench.attached()
    assert bench.sent() == [pb.Close()]


@pytest.mark.parametrize("ending", [Bench.fail, lambda bench: bench.step(after=2)])
def test_close_does_not_repeat_an_open(ending: Callable[[Bench], None]) -> None:
    bench = closing_during_open()
    ending(bench)
    assert bench.machine.phase is Phase.FINISHED
    assert not bench.did(steps.Begin)


@pytest.mark.parametrize("seed", range(20))
def test_any_order_of_events_keeps_the_invariants(seed: int) -> None:
    chance = random.Random(seed)
    bench = Bench(watchdog=chance.choice([None, 20]))
    ids: dict[int, int] = {}
    working: set[int] = set()
    granted: set[int] = set()
    usable_until, epoch, ping = -inf, 0, 0
    first_sent_at = bench.now
    failures = [errors.Unavailable(), errors.Superseded(), errors.SessionEnded()]
    bench.step(steps.Use(0))
    for handle in range(1, 1500):
        some_id = max(ids, default=0) - chance.randrange(4)
        some_handle = chance.choice([*working, ids.get(some_id, 0)]) or -1
        answers: list[pb.Response] = [
            *(pb.Attached(7, 1, 12), pb.Renewed(ping), pb.Granted(some_id, some_id)) * 3,
            *(kind(some_id) for kind in (pb.Queued, pb.Lost, pb.Asked, pb.Busy, pb.Left)),
        ]
        attempt = chance.choice(bench.begun[-3:] + bench.begun[-1:] * 9)
        events: list[steps.Event] = [
            *[
                steps.Acquire(
                    handle, (pb.Want(b"%d" % handle),), role=chance.choice(list(steps.Role))
                )
            ]
            * 2,
            *[steps.Release(some_handle)] * 3,
            steps.Failed(attempt, chance.choice(failures)),
            *(steps.Received(attempt, answer) for answer in answers),
        ]
        event = chance.choice(events)
        if isinstance(event, steps.Release):
            working.discard(event.handle)
        bench.step(event, after=chance.choice([0] * 20 + [1, 3, 11]))
        working -= {it.handle for it in bench.did(steps.Evicted)}
        for action in bench.actions:
            match action:
                case steps.Confirm():
                    usable_until = action.usable_until
                    if isinstance(event, steps.Received) and isinstance(event.message, pb.Attached):
                        assert usable_until == pytest.approx(first_sent_at + 9.4)
                case steps.Notify(owner, pb.Granted()):
                    assert bench.now < usable_until
                    assert owner not in granted
                    granted.add(owner)
                    working.add(owner)
                case steps.Send(pb.Enter(entered, wants)):
                    assert entered not in ids
                    ids[entered] = int(wants[0].name)
                    assert ids[entered] not in granted
                case steps.Send(pb.Leave(left)) if ids.get(left) in working:
                    assert left != max(it for it in ids if ids[it] == ids[left])
                case steps.Send(pb.Ping()):
                    ping += 1
                # A real member would not report the ids of these two cases again.
                case steps.Begin(first=pb.Open()):
                    ids, first_sent_at = dict.fromkeys(ids, 0), bench.now
                case steps.Resolve(missing) if bench.did(steps.Ready):
                    ids = {it: 0 if owner == missing else owner for it, owner in ids.items()}
                case steps.Begin(first=pb.Attach(_, sent)) if sent != epoch:
                    assert sent > epoch
                    epoch, first_sent_at = sent, bench.now
    assert granted
