"""The return to the preferred address, and the jitter of renewals, in virtual time."""

from collections.abc import Callable

import pytest
from bench import Bench

from holdfast_client import _errors as errors
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._preference import LookupPace
from holdfast_client._search import Need

DOUBLING = [12, 21, 42, 81, 162, 300, 300]


def succeed(bench: Bench) -> None:
    bench.step(steps.Found(bench.search.attempts[-1]))
    bench.receive(pb.Granted(1, 50))
    bench.attached()


def displaced(chance: float = 0, ttl: int = 12) -> Bench:
    """A holder that prefers a, and has just attached at b."""
    bench = Bench("abc", chance, ttl=ttl).hold()
    bench.preferred, bench.connects = "a", False
    bench.step(after=1)
    bench.fail()
    succeed(bench)
    return bench


def renew(bench: Bench, took: float = 0) -> bool:
    """Answers the next Ping, and returns whether that begins a return."""
    bench.until(steps.Send)
    (ping,) = bench.sent()
    assert isinstance(ping, pb.Ping)
    bench.receive(pb.Renewed(ping.id), after=took)
    return bench.search.need is Need.RETURN


def until_return(bench: Bench) -> float:
    began = bench.now
    assert any(renew(bench) for _ in range(200))
    return round(bench.now - began, 3)


def dialled(bench: Bench) -> str:
    return "".join(it.attempt.endpoint.host for it in bench.did(steps.Dial))


def flap(bench: Bench) -> None:
    succeed(bench)
    bench.fail()
    succeed(bench)


@pytest.mark.parametrize(("chance", "pause"), [(0, 6), (1, 36)])
def test_a_return_follows_a_random_pause_and_a_renewal(chance: float, pause: float) -> None:
    bench = displaced(chance)
    assert (until_return(bench), dialled(bench)) == (pause, "a")
    succeed(bench)
    assert not any(renew(bench) for _ in range(200))


@pytest.mark.parametrize("error", [errors.SessionEnded(), errors.PermissionDenied()])
def test_a_refused_return_changes_nothing(error: errors.HoldfastError) -> None:
    bench = displaced()
    until_return(bench)
    bench.fail(error)
    assert (bench.actions, bench.search.is_running()) == ([], False)


def test_a_return_that_is_accepted_too_late_keeps_the_stream() -> None:
    bench = displaced()
    until_return(bench)
    bench.step(steps.Found(bench.search.attempts[0]), after=3)
    assert bench.actions == [steps.Send(pb.Ping(3))]


def test_a_return_delays_no_failover() -> None:
    bench = displaced()
    until_return(bench)
    bench.fail(on=bench.machine.stream)
    assert dialled(bench) == "c"


def test_a_return_waits_while_answers_are_slow_or_validity_is_short() -> None:
    bench = displaced()
    assert not any(renew(bench, took=0.61) for _ in range(20))
    assert renew(bench, took=0.59)
    bench = displaced(ttl=5)
    assert not any(renew(bench) for _ in range(20))
    bench.step(steps.Release(1))
    bench.receive(pb.Left(1))
    assert renew(bench)


@pytest.mark.parametrize(
    ("react", "pauses"),
    [(Bench.fail, [6, 6, 6]), (Bench.step, DOUBLING), (flap, DOUBLING)],
    ids=["down", "slow", "flaps"],
)
def test_returns_back_off_unless_they_are_refused(
    react: Callable[[Bench], None], pauses: list[float]
) -> None:
    bench = displaced()
    until_return(bench)
    for pause in pauses:
        react(bench)
        assert until_return(bench) == pause


@pytest.mark.parametrize(("renewals", "pause"), [(19, 12), (20, 6)])
def test_a_minute_at_the_preferred_address_resets_the_backoff(renewals: int, pause: float) -> None:
    bench = displaced()
    until_return(bench)
    succeed(bench)
    assert not any(renew(bench) for _ in range(renewals))
    bench.fail()
    succeed(bench)
    assert until_return(bench) == pause


@pytest.mark.parametrize(("stays", "first"), [(False, "a"), (True, "b")])
def test_a_search_begins_at_the_preferred_address(stays: bool, first: str) -> None:
    bench = displaced()
    bench.step(steps.Failed(bench.begun[-1], errors.Unavailable("down"), stays), after=1)
    assert dialled(bench) == first
    bench.fail()
    assert dialled(bench) == "c"


def test_one_ping_is_early_after_an_attach_or_a_stall() -> None:
    bench = displaced(chance=0.5)
    began, sent = bench.now, []
    for took in (0, 0, 1.6, 0, 0, 0):
        renew(bench, took)
        sent.append(bench.now - took - began)
    assert sent == pytest.approx([1.5, 4.5, 7.5, 10.5, 12, 15])


def test_lookups_back_off_until_the_answer_changes() -> None:
    pace = LookupPace()
    seconds = [at for at in range(15, 901, 15) if pace.is_due("old" if at < 810 else "new")]
    assert seconds == [15, 45, 105, 225, 465, 765, 810, 840, 900]
