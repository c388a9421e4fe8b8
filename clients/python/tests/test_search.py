"""The clock, racing attempts, hedging and backoff, in virtual time."""

from collections.abc import Callable
from math import inf

import pytest
from bench import WANT, Bench

from holdfast_client import _errors as errors
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._errors import Cause

EACH_ROLE = pytest.mark.parametrize("role", [Bench.hold, Bench.wait])


def broken(bench: Bench) -> Bench:
    """Breaks a stream that has worked for a second."""
    bench.step(after=1)
    bench.fail()
    return bench


def next_attempt(bench: Bench) -> float:
    bench.step()
    return bench.until(steps.Dial)


def running(bench: Bench) -> str:
    return "".join(attempt.endpoint.host for attempt in bench.search.attempts)


def first_message(bench: Bench) -> pb.Open | pb.Attach:
    (begin,) = bench.did(steps.Begin)
    return begin.first


def pauses(bench: Bench, failures: int) -> list[float]:
    found = []
    for _ in range(failures):
        bench.fail()
        found.append(bench.until(steps.Dial))
    return found


# The clock.


@EACH_ROLE
@pytest.mark.parametrize(("ttl", "ping", "late"), [(12, 3, 2), (60, 15, 10), (600, 15, 10)])
def test_holders_and_waiters_keep_one_clock(
    role: Callable[[Bench], Bench], ttl: int, ping: float, late: float
) -> None:
    bench = role(Bench(ttl=ttl))
    assert bench.until(steps.Send) == ping
    assert bench.until(steps.Overdue) == late
    assert running(bench) == "b"


def test_the_clock_and_the_default_grace_follow_the_granted_ttl() -> None:
    bench = Bench(ttl=None, grace=None)
    bench.granted_ttl = 30
    bench.hold()
    assert bench.until(steps.Send) == 7.5
    assert bench.until(steps.Resolve) == 30 * 0.95 - 6 - 7.5
    bench.step(steps.Acquire(2, (WANT,)))
    bench.fail(errors.SessionEnded())
    assert first_message(bench) == pb.Open("me", 10)


@pytest.mark.parametrize(
    ("role", "took", "late"),
    [(Bench.hold, 4, 10), (Bench.hold, 6, 12), (Bench.hold, 14, 20), (Bench.wait, 14, 28)],
)
def test_a_slow_answer_gives_the_next_more_time(
    role: Callable[[Bench], Bench], took: float, late: float
) -> None:
    bench = role(Bench(ttl=60))
    bench.connects = False
    bench.until(steps.Send)
    bench.receive(pb.Renewed(1), after=took)
    bench.until(steps.Send)
    assert bench.until(steps.Overdue) == late


def test_a_request_without_an_answer_leaves_a_silent_member_early() -> None:
    bench = Bench(ttl=60).hold()
    bench.step(steps.Acquire(2, (WANT,)), after=5)
    bench.step()
    assert bench.until(steps.Send) == 0.5
    bench.receive(pb.Renewed(1), after=1)
    assert bench.until(steps.Send) == 1
    assert bench.until(steps.Overdue) == 2


def test_a_request_does_not_postpone_the_limit_of_a_renewal() -> None:
    bench = Bench().hold()
    bench.until(steps.Send)
    bench.step(steps.Acquire(2, (WANT,)), after=1.5)
    assert bench.until(steps.Overdue) == 0.5


def test_each_late_open_gives_the_next_twice_the_time() -> None:
    bench = Bench()
    bench.step(steps.Use(1))
    assert [next_attempt(bench) for _ in range(7)] == [2, 4, 8, 16, 32, 60, 60]
    assert not bench.search.attempts


def test_a_late_stream_serves_until_an_attempt_is_connected() -> None:
    bench = Bench().hold()
    bench.connects = False
    bench.until(steps.Overdue)
    (attempt,) = bench.search.attempts
    bench.receive(pb.Renewed(1))
    assert bench.did(steps.Ready)
    bench.step(steps.Found(attempt))
    assert (bench.actions, bench.search.is_running()) == ([], False)


# Races.


def racing() -> Bench:
    """A holder whose Attach went to b at 101 s, and to c at 103.8 s."""
    bench = broken(Bench("abc").hold())
    assert first_message(bench) == pb.Attach(7, 2)
    assert next_attempt(bench) == 2.8
    assert (first_message(bench), running(bench)) == (pb.Attach(7, 2), "bc")
    return bench


@pytest.mark.parametrize("winner", [0, 1])
def test_the_first_response_wins_and_renews_from_the_first_sending(winner: int) -> None:
    bench = racing()
    won, lost = bench.search.attempts[winner], bench.search.attempts[1 - winner]
    bench.receive(pb.Move(), on=lost)
    bench.receive(pb.Granted(1, 50), on=won)
    assert (bench.machine.stream, running(bench)) == (won, "")
    bench.attached(on=lost)
    assert not bench.actions
    bench.attached(on=won)
    assert bench.did(steps.Confirm)[0].usable_until == pytest.approx(101 + 9.4)
    assert not bench.outcomes()


def test_the_time_of_a_raced_attach_counts_from_its_own_sending() -> None:
    bench = racing()
    bench.receive(pb.Granted(1, 50))
    bench.attached(after=1.25)
    assert bench.sent() == [pb.Ping(1)]
    assert bench.until(steps.Overdue) == 2.5


def test_a_winner_that_falls_silent_is_replaced() -> None:
    bench = racing()
    bench.receive(pb.Granted(1, 50), after=1)
    assert bench.until(steps.Overdue) == 2
    assert first_message(bench) == pb.Attach(7, 3)


def test_after_superseded_the_next_attempt_waits_and_raises_the_epoch() -> None:
    bench = racing()
    older = bench.search.attempts[0]
    bench.fail(errors.Superseded())
    assert running(bench) == "b"
    assert bench.until(steps.Dial) == pytest.approx((109.4 - 103.8) / 3, abs=0.001)
    assert (first_message(bench), running(bench)) == (pb.Attach(7, 3), "a")
    bench.attached(on=older)
    assert not bench.actions


def test_an_older_racer_can_win_after_superseded() -> None:
    bench = racing()
    bench.fail(errors.Superseded())
    bench.attached(on=bench.search.attempts[0])
    assert bench.did(steps.Ready)


def test_a_race_lasts_only_while_one_of_its_attempts_runs() -> None:
    bench = racing()
    bench.fail()
    assert first_message(bench) == pb.Attach(7, 2)
    bench.connects = False
    for racer in bench.search.attempts.copy():
        bench.fail(on=racer)
    bench.step(steps.Found(bench.search.attempts[0]))
    assert first_message(bench) == pb.Attach(7, 3)


def test_any_racer_can_report_the_end_of_the_session() -> None:
    bench = racing()
    ended, other = bench.search.attempts
    bench.step(steps.Acquire(2, (WANT,)))
    bench.fail(errors.SessionEnded(), on=ended)
    assert bench.outcomes() == {1: Cause.SESSION_ENDED}
    assert first_message(bench) == pb.Open("me", 12)
    bench.attached(on=other)
    assert not bench.actions


def test_no_racer_attaches_after_the_cluster_was_replaced() -> None:
    bench = racing()
    racer = bench.search.attempts[0]
    bench.step(steps.Replaced())
    bench.attached(on=racer)
    assert not bench.actions


# Hedging and backoff.


@pytest.mark.parametrize(
    ("hosts", "delays", "attempts"),
    [
        ("abc", [2, 2], "bca"),
        ("aaab", [2, 2, 4], "baaa"),
        ("a", [2, 2, 4, 8, 10, 10, 10], "a" * 8),
    ],
)
def test_a_waiter_hedges_ever_more_slowly_up_to_a_limit(
    hosts: str, delays: list[float], attempts: str
) -> None:
    bench = broken(Bench(hosts).wait())
    assert [next_attempt(bench) for _ in delays] == delays
    assert running(bench) == attempts
    assert bench.machine.deadline() == inf


def test_a_holder_hedges_after_a_third_of_its_time() -> None:
    bench = Bench("a").hold()
    bench.step(after=8.5)
    bench.fail()
    assert bench.until(steps.Dial) == 0
    assert [next_attempt(bench) for _ in range(5)] == [0.3, 0.2, 0.133, 0.1, 0.1]


def test_stale_attempts_leave_room_for_a_few_more_and_continue() -> None:
    bench = racing()
    assert [next_attempt(bench) for _ in range(3)] == [1.867, 1.244, 0.83]
    bench.until(steps.Resolve)
    assert running(bench) == "bca" * 3
    assert bench.machine.deadline() == inf


def test_the_pause_after_a_round_grows_to_a_third_of_the_ttl() -> None:
    found = pauses(broken(Bench("abc").wait()), failures=27)
    assert found[2::3] == [0.1, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 4, 4]
    assert found[0::3] + found[1::3] == [0] * 18


def test_jitter_shortens_a_pause_by_up_to_a_quarter() -> None:
    assert pauses(broken(Bench("a", chance=1).wait()), failures=1) == [0.075]


def test_a_holder_pauses_for_at_most_a_third_of_its_time() -> None:
    found = pauses(broken(Bench("a").hold()), failures=8)
    assert found == [0.1, 0.1, 0.2, 0.4, 0.8, 1.6, 1.733, 1.156]


def test_a_round_leaves_out_the_address_of_a_running_attempt() -> None:
    bench = racing()
    # After the second round, the attempt at b is stale.
    for attempts in ("bc", "bb"):
        assert [pause > 0 for pause in pauses(bench, failures=2)] == [False, True]
        assert running(bench) == attempts


def test_a_refusal_that_all_members_would_give_ends_the_round() -> None:
    bench = broken(Bench("abc").hold())
    bench.fail(errors.PermissionDenied())
    assert bench.until(steps.Dial) == 0.1


@pytest.mark.parametrize(("worked", "pause"), [(0.9, 1.7), (1.1, 0)])
def test_a_stream_that_breaks_at_once_continues_its_search(worked: float, pause: float) -> None:
    bench = broken(Bench("a").wait())
    assert sum(pauses(bench, failures=4)) == pytest.approx(0.8)
    bench.attached()
    bench.step(after=worked)
    assert pauses(bench, failures=1) == [pause]


def test_the_reuse_of_a_connection_is_no_failure() -> None:
    bench = broken(Bench("ab").wait())
    for _ in range(2):
        (attempt,) = bench.search.attempts
        bench.step(steps.Failed(attempt, errors.OtherCluster("foreign"), stays=True))
        assert running(bench) == attempt.endpoint.host
        bench.fail()
    assert bench.until(steps.Dial) == 0.1


def test_a_member_that_always_invites_a_reuse_causes_no_busy_loop() -> None:
    bench, found = broken(Bench("a").wait()), []
    for _ in range(6):
        bench.step(steps.Failed(bench.search.attempts[0], errors.TokenRefused(), stays=True))
        found.append(bench.until(steps.Dial))
    assert found == [0, 0.1, 0, 0.1, 0, 0.2]


def test_an_open_that_fails_backs_off() -> None:
    bench = Bench()
    bench.step(steps.Use(1))
    assert pauses(bench, failures=6) == [0, 0.1, 0, 0.1, 0, 0.2]


def test_closing_waits_for_no_pause() -> None:
    bench = broken(Bench("a").wait())
    pauses(bench, failures=8)
    bench.fail()
    bench.step(steps.Shutdown())
    assert bench.did(steps.Begin)


def test_a_slow_answer_does_not_delay_closing() -> None:
    bench = Bench(ttl=60).hold()
    bench.until(steps.Send)
    bench.receive(pb.Renewed(1), after=5)
    bench.step(steps.Shutdown())
    bench.step(steps.Release(1))
    assert bench.until(steps.Overdue) == 2


@pytest.mark.parametrize("timeout", [1, 5, 600])
def test_a_close_passes_a_silent_member(timeout: float) -> None:
    bench = Bench(ttl=60, timeout=timeout).hold()
    bench.step(steps.Shutdown())
    bench.step(steps.Release(1))
    assert bench.until(steps.Begin) <= 2
    bench.attached(after=2, on=bench.begun[-1])
    assert pb.Close() in bench.sent()


# Moves.


def test_a_client_tries_each_other_address_once_when_its_member_stops() -> None:
    bench = Bench("abc").hold()
    stream, bench.connects = bench.machine.stream, False
    bench.receive(pb.Move())
    assert running(bench) == "b"
    bench.fail()
    assert running(bench) == "c"
    bench.fail()
    bench.step(after=4.9)
    assert (running(bench), bench.search.is_running()) == ("", True)
    bench.step(after=0.11)
    assert (bench.machine.stream, bench.search.is_running()) == (stream, False)


def test_a_move_continues_as_a_race_once_its_stream_is_closed() -> None:
    bench = Bench().hold()
    bench.receive(pb.Move())
    assert [it.error for it in bench.did(steps.Disconnect)] == [None]
    next_attempt(bench)
    assert (first_message(bench), running(bench)) == (pb.Attach(7, 2), "ba")


def moving() -> Bench:
    """A holder at a, whose attempt to move connects to b."""
    bench = Bench("abc").hold()
    bench.connects = False
    bench.receive(pb.Move())
    return bench


def test_the_attempts_of_a_move_continue_when_the_stream_breaks() -> None:
    bench = moving()
    (attempt,) = bench.search.attempts
    bench.fail(on=bench.machine.stream)
    assert bench.search.attempts == [attempt]
    bench.step(steps.Found(attempt))
    assert first_message(bench) == pb.Attach(7, 2)


def test_a_reuse_costs_a_move_no_address() -> None:
    bench = moving()
    bench.step(steps.Failed(bench.search.attempts[0], errors.OtherCluster("foreign"), stays=True))
    assert running(bench) == "b"
    bench.fail()
    assert running(bench) == "c"


def test_a_slow_login_for_a_new_password_is_not_hedged() -> None:
    bench = Bench("abc").wait()
    bench.connects = False
    bench.step(steps.NewPassword())
    bench.step(steps.Found(bench.search.attempts[0]), after=2.5)
    assert bench.until(steps.Dial) == 2.5
