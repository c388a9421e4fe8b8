"""The state machine, in virtual time. tests/clients has the scenarios of all clients."""

import random
from collections.abc import Callable
from math import inf
from typing import Any, TypeVar, Unpack

import pytest

from holdfast_client import _errors as errors
from holdfast_client import _machine as m
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._errors import Cause
from holdfast_client._settings import Options, resolve

A = TypeVar("A")
WANT = pb.Want(b"a", 1, 1)


class Bench:
    """A machine with a TTL of 12 s, a grace of 2 s and two endpoints. Streams are found at once."""

    def __init__(self, **options: Unpack[Options]) -> None:
        options.update({"ttl": 12, "grace": 2})
        self.machine = m.Machine(resolve("a:1,b:1", options, {}), "me", jitter=0)
        self.now, self.stream = 100.0, 0
        self.actions: list[steps.Action] = []

    def step(self, event: steps.Event = None, after: float = 0) -> None:
        self.now += after
        self.actions = self.machine.step(self.now, event)
        if self.machine.need():
            self.actions += self.machine.step(self.now, steps.Found())
        for connect in self.did(steps.Connect):
            self.stream = connect.stream
        assert self.machine.deadline() > self.now or self.machine.phase is m.Phase.FINISHED

    def receive(self, message: pb.Response, after: float = 0) -> None:
        self.step(steps.Received(self.stream, message), after)

    def fail(self, error: errors.HoldfastError | None = None) -> None:
        self.step(steps.Failed(self.stream, error or errors.Unavailable("down")))

    def attached(self) -> None:
        self.receive(pb.Attached(7, 1, 12))

    def hold(self) -> "Bench":
        self.step(steps.Acquire(1, (WANT,)))
        self.attached()
        self.receive(pb.Granted(1, 50))
        assert self.did(steps.Notify)
        return self

    def did(self, kind: type[A]) -> list[A]:
        return [action for action in self.actions if isinstance(action, kind)]

    def sent(self) -> list[pb.Request]:
        return [send.message for send in self.did(steps.Send)]

    def outcomes(self) -> dict[int, Any]:
        return {it.handle: getattr(it.error, "cause", it.error) for it in self.did(steps.Resolve)}


def test_a_renewal_that_arrives_with_the_deadline_revives_nothing() -> None:
    bench = Bench().hold()
    bench.step(after=9)
    assert bench.sent() == [pb.Ping(1)]
    bench.receive(pb.Renewed(1), after=0.41)
    assert bench.outcomes() == {1: Cause.UNCONFIRMED}
    assert [type(action) for action in bench.actions] == [steps.Resolve, steps.Confirm]
    assert bench.did(steps.Confirm)[0].usable_until == pytest.approx(109 + 9.4)


@pytest.mark.parametrize(
    ("also_waits", "failed_after", "waited"),
    [(False, 1, 4), (False, 3.9, 3.5), (False, 7, 2), (True, 1, 2.5)],
)
def test_an_attach_after_an_error_waits_longer_but_leaves_time_for_another_member(
    also_waits: bool, failed_after: float, waited: float
) -> None:
    bench = Bench().hold()
    bench.step(steps.Acquire(2, (WANT,)) if also_waits else None, after=failed_after)
    bench.fail()
    assert bench.machine.deadline() == pytest.approx(bench.now + waited)
    bench.step(after=waited + 0.001)
    assert bench.did(steps.Connect)
    assert bench.machine.deadline() <= bench.now + 2


def test_an_attach_is_kept_if_another_would_have_no_time() -> None:
    bench = Bench().hold()
    bench.step(after=4)
    bench.step(after=2.001)
    assert bench.did(steps.Connect)
    assert bench.machine.deadline() == pytest.approx(109.4)


def test_retries_begin_at_once_and_slow_down_to_a_bound() -> None:
    bench, pauses = Bench().hold(), []
    for _ in range(10):
        bench.fail()
        pauses.append(0 if bench.did(steps.Connect) else bench.machine.deadline() - bench.now)
        bench.step(after=pauses[-1] + 1e-9)
    assert pauses == pytest.approx([0, 0, 0.05, 0.1, 0.2, 0.4, 0.8, 1, 1, 1])


def test_a_member_that_fails_after_each_attach_causes_no_busy_loop() -> None:
    bench = Bench().hold()
    for _ in range(3):
        bench.fail()
        bench.attached()
    assert bench.machine.phase is m.Phase.PAUSED


def test_slow_members_get_more_time_after_each_round() -> None:
    bench, waits = Bench(), []
    bench.step(steps.Use(1))
    for _ in range(8):
        waits.append(bench.machine.deadline() - bench.now)
        bench.step(after=waits[-1] + 1e-9)
        if bench.machine.phase is m.Phase.PAUSED:
            bench.step(after=1)
    assert waits == pytest.approx([2, 2, 4, 4, 8, 8, 8, 8])


def test_a_denied_session_is_not_retried_until_the_next_request() -> None:
    bench, denied = Bench(), errors.PermissionDenied("no")
    bench.step(steps.Acquire(1, (WANT,)))
    bench.fail(denied)
    assert bench.outcomes() == {1: denied}
    assert bench.machine.deadline() == inf
    bench.step(steps.Acquire(2, (WANT,)))
    assert bench.did(steps.Connect)


def test_a_ping_overtakes_a_flood_of_commands() -> None:
    bench = Bench()
    for handle in range(1, 1001):
        bench.step(steps.Acquire(handle, (WANT,)))
    bench.attached()
    assert len(bench.sent()) == m.MOST_UNANSWERED
    bench.step(steps.Release(m.MOST_UNANSWERED + 1), after=4)
    assert bench.sent() == [pb.Ping(1)]
    bench.receive(pb.Queued(1, 50))
    assert bench.sent() == [pb.Enter(m.MOST_UNANSWERED + 2, (WANT,))]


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
    assert bench.sent() == [pb.Leave(1), pb.Enter(2, (WANT,))]


def test_hung_work_loses_its_lease_and_waiters_get_another() -> None:
    bench = Bench(watchdog=3).hold()
    bench.step(steps.Acquire(2, (WANT,)))
    bench.step(after=9.5)
    assert (bench.sent(), bench.outcomes()) == ([], {1: Cause.WATCHDOG})
    bench.step(after=2)
    assert isinstance(bench.did(steps.Connect)[0].first, pb.Open)


def test_close_waits_for_running_work() -> None:
    bench = Bench().hold()
    bench.step(steps.Shutdown())
    assert (bench.sent(), bench.outcomes()) == ([], {1: Cause.CLOSED})
    bench.step(steps.Release(1))
    assert bench.sent() == [pb.Leave(1), pb.Close()]
    bench.step(after=m.CLOSE_SECONDS)
    assert bench.machine.phase is m.Phase.FINISHED


def granted_in_a_crowd(ttl: int, after: float) -> Bench:
    bench = Bench()
    bench.step(steps.Acquire(1, (WANT,)))
    bench.receive(pb.Attached(7, 1, ttl))
    bench.receive(pb.KeepSpare(4000))
    bench.step(after=after)
    assert bench.sent() == ([pb.Ping(1)] if after else [])
    bench.receive(pb.Granted(1, 50))
    return bench


def test_a_client_does_not_rest_while_an_early_renewal_is_unanswered() -> None:
    bench = granted_in_a_crowd(ttl=60, after=4)
    bench.fail()
    assert bench.did(steps.Connect)


def test_a_rest_leaves_the_holds_a_third_of_the_ttl() -> None:
    bench = granted_in_a_crowd(ttl=4, after=0)
    bench.fail()
    holds_end_at = bench.now + 0.95 * 4 - 2
    assert bench.machine.deadline() == pytest.approx(holds_end_at - 4 / 3)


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
    assert bench.machine.phase is m.Phase.FINISHED
    assert not bench.did(steps.Connect)


@pytest.mark.parametrize("seed", range(20))
def test_any_order_of_events_keeps_the_invariants(seed: int) -> None:
    chance = random.Random(seed)
    bench = Bench(watchdog=chance.choice([None, 20]))
    ids: dict[int, int] = {}
    working: set[int] = set()
    granted: set[int] = set()
    usable_until, epoch, ping = -inf, 0, 0
    for handle in range(1, 1500):
        some_id = max(ids, default=0) - chance.randrange(4)
        some_handle = chance.choice([*working, ids.get(some_id, 0)])
        answers: list[pb.Response] = [
            *(pb.Attached(7, 1, 12), pb.Renewed(ping), pb.Granted(some_id, some_id)) * 3,
            *(kind(some_id) for kind in (pb.Queued, pb.Lost, pb.Asked, pb.Busy, pb.Left)),
        ]
        events: list[steps.Event] = [
            *[
                steps.Acquire(
                    handle, (pb.Want(b"%d" % handle),), role=chance.choice(list(steps.Role))
                )
            ]
            * 2,
            *[steps.Release(some_handle)] * 3,
            steps.Failed(
                bench.stream, chance.choice([errors.Unavailable(), errors.SessionEnded()])
            ),
            *(steps.Received(bench.stream - (chance.random() < 0.1), answer) for answer in answers),
        ]
        event = chance.choice(events)
        if isinstance(event, steps.Release):
            working.discard(event.handle)
        bench.step(event, after=chance.choice([0] * 20 + [1, 3, 11]))
        for action in bench.actions:
            match action:
                case steps.Confirm():
                    usable_until = action.usable_until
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
                case steps.Connect(first=pb.Open()):
                    ids = dict.fromkeys(ids, 0)
                case steps.Resolve(missing) if bench.did(steps.Ready):
                    ids = {it: 0 if owner == missing else owner for it, owner in ids.items()}
                case steps.Connect(first=pb.Attach(_, attempt)):
                    assert attempt > epoch
                    epoch = attempt
    assert granted
