"""Checks of a silent member: their times in virtual time, and their effect on real connections."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from math import inf

import pytest
from bench import WANT, Bench
from conftest import PATIENCE, Member, Put, running_member

import holdfast_client as holdfast
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._settings import Endpoint
from holdfast_client._silence import Avoidance

C = Endpoint("c:2379", False)


def pass_checks(bench: Bench, count: int) -> list[float]:
    """Returns the time before each check, which the own member wins."""
    found = []
    for _ in range(count):
        found.append(bench.until(steps.Check))
        bench.step(steps.Checked(bench.did(steps.Check)[0].attempt))
    return found


def test_each_check_doubles_the_patience_of_the_calls_that_have_waited() -> None:
    bench = Bench("abc", ttl=60).hold()
    bench.step(steps.Acquire(2, (WANT,)), after=1)
    assert pass_checks(bench, 3) == [0.5, 1, 2]
    bench.step(steps.Release(1))
    assert pass_checks(bench, 2) == [0.5, 1]
    assert not bench.search.is_running()


def test_behind_a_proxy_a_call_starts_one_check_and_is_then_late() -> None:
    bench = Bench("a", ttl=60).hold()
    bench.step(steps.Acquire(2, (WANT,)))
    assert pass_checks(bench, 1) == [0.5]
    while not bench.did(steps.Overdue):
        bench.step(after=0.25)
        assert not bench.did(steps.Check)


def test_a_heartbeat_resets_the_patience_of_a_waiter() -> None:
    bench = Bench("abc", ttl=60).wait()
    assert pass_checks(bench, 2) == [1.5, 3]
    assert bench.machine.stream
    bench.step(steps.Heartbeat(bench.machine.stream), after=1)
    assert pass_checks(bench, 1) == [1.5]


def test_the_checks_of_one_wait_or_call_do_not_delay_those_of_the_next_wait() -> None:
    bench = Bench("abc", ttl=60).wait()
    assert pass_checks(bench, 2) == [1.5, 3]
    bench.step(steps.Acquire(2, (WANT,)))
    assert pass_checks(bench, 1) == [0.5]
    bench.receive(pb.Queued(2, 51))
    assert pass_checks(bench, 1) == [1.5]


@pytest.mark.parametrize("role", [steps.Role.LOCK, steps.Role.MEMBER])
def test_a_session_without_calls_or_waiters_checks_nothing(role: steps.Role) -> None:
    bench = Bench("abc", ttl=60)
    bench.step(steps.Acquire(1, (WANT,), role=role))
    bench.attached()
    bench.receive(pb.Queued(1, 50))
    bench.receive(pb.Granted(1, 50))
    assert bench.machine.deadline() == bench.now + 15


def test_a_stall_starts_the_search_at_the_winner() -> None:
    bench = Bench("abc", ttl=60).hold()
    bench.step(steps.Release(1))
    bench.until(steps.Check)
    bench.step(steps.Checked(bench.did(steps.Check)[0].attempt, C))
    (begin,) = bench.did(steps.Begin)
    assert (begin.attempt.endpoint, begin.first) == (C, pb.Attach(7, 2))


def test_a_call_does_not_wait_for_the_hedging_delay_of_a_holder() -> None:
    bench = Bench("abc", ttl=60).hold()
    bench.step(after=2)
    bench.fail()
    (silent,) = bench.search.attempts
    bench.step(steps.Acquire(2, (WANT,)))
    assert bench.until(steps.Check) == 0.5
    bench.step(steps.Checked(silent, C))
    assert [it.endpoint.host for it in bench.search.attempts] == ["b", "c"]


def test_a_member_that_has_stalled_is_tried_last_in_each_round() -> None:
    bench = Bench("abc").hold()
    bench.stalled = "b"
    bench.step(after=2)
    order = ""
    for _ in range(6):
        bench.fail()
        bench.until(steps.Dial)
        order += bench.begun[-1].endpoint.host
    assert order == "cabcab"


def test_each_further_stall_doubles_the_avoidance() -> None:
    avoidance, now, found = Avoidance(), 0.0, []
    for pause in (1, 1, 1, 1, 1, 1, 1, 601):
        avoidance.note_stall(now := now + pause, "a")
        found.append(next(it for it in range(1000) if not avoidance.covers(now + it, "a")))
    assert found == [30, 60, 120, 240, 480, 600, 600, 30]
    assert not avoidance.covers(-inf, "b")


@pytest.fixture
def members() -> Iterator[list[Member]]:
    with ExitStack() as stack:
        yield [stack.enter_context(running_member()) for _ in range(3)]


def connect(members: list[Member]) -> tuple[holdfast.Client, Member]:
    """Returns a client that has written, and the member that has received that."""
    hf = holdfast.Client([it.endpoint for it in members], timeout=PATIENCE)
    hf.put("k", "v")
    (own,) = (it for it in members if it.rest())
    return hf, own


def test_a_write_leaves_a_stalled_member_with_its_number(members: list[Member]) -> None:
    hf, own = connect(members)
    with hf:
        own.answers_puts.clear()
        own.answers_probes.clear()
        hf.put("k", "w")
        first = own.expect(Put)
        assert {put for it in members if it is not own for put in it.numbers()} == {first.number}
        route = hf._engine().calls.route
        assert own.endpoint in [it.address for it in route.endpoints() if route.has_stalled(it)]


def test_a_slow_write_is_not_repeated(members: list[Member]) -> None:
    hf, own = connect(members)
    with hf, ThreadPoolExecutor() as pool:
        # So the own member wins even on a slow machine.
        for other in set(members) - {own}:
            other.answers_probes.clear()
        own.answers_puts.clear()
        write = pool.submit(hf.put, "k", "w")
        for _ in range(2):
            assert own.probes.acquire(timeout=PATIENCE)
        own.answers_puts.set()
        write.result()
        assert sum(len(it.numbers()) for it in members) == 1
