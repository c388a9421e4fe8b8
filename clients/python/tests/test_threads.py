"""What is particular to threads and processes: signals, exit, collection and fork."""

import gc
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from conftest import PATIENCE, Member

import holdfast_client as holdfast
from holdfast_client import _clock, _holds, _machine
from holdfast_client import _messages as pb


@pytest.fixture
def hf(member: Member) -> Iterator[holdfast.Client]:
    with holdfast.connect(member.endpoint, ttl=600, grace=PATIENCE, timeout=PATIENCE) as client:
        yield client


def run(member: Member, program: str) -> list[type]:
    """Runs a program with the client `hf`, and returns the kinds of its requests."""
    start = f"import holdfast_client as h; hf = h.Client({member.endpoint!r}, ttl=600)\n"
    variables = os.environ | {"PYTHONPATH": str(Path(holdfast.__file__).parents[1])}
    subprocess.run(
        [sys.executable, "-c", start + program], env=variables, check=True, timeout=PATIENCE
    )
    return [type(request) for request in member.rest()]


@pytest.mark.parametrize(("ttl", "mark"), [(None, "1"), (10, None)])
def test_only_a_default_ttl_is_left_to_the_cluster(
    member: Member, ttl: int | None, mark: str | None
) -> None:
    # A copy, as the child of a process pool gets it.
    copy = pickle.loads(pickle.dumps(holdfast.Client(member.endpoint, ttl=ttl, timeout=PATIENCE)))
    with copy as hf, hf.lock("a"):
        assert member.expect(pb.Open).ttl_seconds == 10
        assert {it.get("holdfast-default-ttl") for it in member.sessions} == {mark}
        assert hf._engine().grace() == member.ttl / 5


def test_a_keyboard_interrupt_leaves_the_queue(member: Member, hf: holdfast.Client) -> None:
    def interrupt(thread: int) -> None:
        member.expect(pb.Enter)
        signal.pthread_kill(thread, signal.SIGUSR1)

    former = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        threading.Thread(target=interrupt, args=(threading.get_ident(),)).start()
        hf.lock("busy").acquire()
    signal.signal(signal.SIGUSR1, former)
    assert member.expect(pb.Leave).id == 1


def test_a_loss_is_raised_unless_the_work_has_failed(member: Member, hf: holdfast.Client) -> None:
    with pytest.raises(holdfast.LockLost, match="by force"), hf.lock("a") as held:
        member.send(pb.Lost(held.token, reason="by force"))
        assert not held.sleep(PATIENCE)
    held.release()
    with pytest.raises(KeyError), hf.lock("a") as held:
        member.send(pb.Lost(held.token))
        held.sleep(PATIENCE)
        raise KeyError


def test_threads_can_share_a_lock_object_but_not_reenter_it(hf: holdfast.Client) -> None:
    permits, meeting = hf.semaphore("s", 2), threading.Barrier(2, timeout=PATIENCE)

    def work(leaves_first: bool) -> bool:
        with permits as permit:
            with pytest.raises(RuntimeError, match="reentrant"), permits:
                pass
            meeting.wait()
            if not leaves_first:
                meeting.wait()
                return permit.valid
        meeting.wait()
        return permit.valid

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(work, [True, False])) == [False, True]
    assert hf.lock("busy").try_acquire() is None


def test_a_term_swallows_only_its_own_end(member: Member, hf: holdfast.Client) -> None:
    terms = iter(hf.lead("e"))
    with next(terms) as term:
        member.send(pb.Asked(term.token))
        term.sleep(PATIENCE)
        term.check()
    with pytest.raises(holdfast.LockLost, match="another"), next(terms):
        raise holdfast.LockLost("another lock")


def test_break_resigns(member: Member, hf: holdfast.Client) -> None:
    for term in hf.lead("e"):
        assert term.valid
        break
    assert member.expect(pb.Leave).id == term.token


def test_loops_outlast_an_outage_that_ends_their_work(hf: holdfast.Client) -> None:
    failures: list[Exception] = []

    def work(guard: holdfast.Held) -> None:
        if failures:
            raise KeyError
        failures.append(ValueError("of the application"))
        raise failures[0] from holdfast.OutcomeUnknown("no quorum")

    with pytest.raises(KeyError):
        for term in hf.lead("e"):
            with term:
                work(term)
    failures.clear()
    with pytest.raises(KeyError):
        hf.shards("g", count=1, member="me").run(work)


def test_only_a_try_awaits_its_release(
    member: Member, hf: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_holds, "_TRY_RELEASE_SECONDS", PATIENCE)
    member.answers_leaves = False
    hf.lock("a").acquire().release()
    member.expect(pb.Leave)
    with ThreadPoolExecutor() as pool:
        release = pool.submit(hf.lock("a", wait=0).acquire().release)
        leave = member.expect(pb.Leave)
        assert hf.lock("busy").try_acquire() is None
        assert not release.done()
        member.send(pb.Left(leave.id))
        release.result()
    monkeypatch.setattr(_holds, "_TRY_RELEASE_SECONDS", 0.01)
    hf.lock("a", wait=0).acquire().release()


def test_close_keeps_the_lock_of_another_thread(member: Member, hf: holdfast.Client) -> None:
    with ThreadPoolExecutor() as pool:
        held = hf.lock("a").acquire()
        closing = pool.submit(hf.close)
        assert not held.sleep(PATIENCE)
        with pytest.raises(holdfast.Closed):
            hf.lock("b").acquire()
        assert [type(request) for request in member.rest()] == [pb.Open, pb.Enter]
        with pytest.raises(holdfast.LockLost, match="closed"):
            held.release()
        closing.result()
    assert pb.Close() in member.rest()


def test_a_close_without_a_member_fails_once(
    member: Member, hf: holdfast.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_machine, "CLOSE_SECONDS", 0.1)
    held = hf.lock("a").acquire()
    member.server.stop(None).wait()
    with pytest.raises(holdfast.Unavailable, match="locks stay"):
        hf.close()
    assert not held.valid
    hf.close()


def test_no_outage_fails_the_close_of_a_client_whose_work_has_finished(
    member: Member,
    hf: holdfast.Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(_machine, "CLOSE_SECONDS", 0.1)
    with hf.lock("a"):
        member.server.stop(None).wait()
    hf.close()
    assert "locks stay" in caplog.text


def test_work_may_write_in_the_grace_of_an_unconfirmed_hold(hf: holdfast.Client) -> None:
    with pytest.raises(holdfast.LockLost), hf.lock("a") as held:
        held._ticket.end(holdfast.Cause.UNCONFIRMED)
        held.put("k", "v")
        held._ticket.ended_at -= PATIENCE
        with pytest.raises(holdfast.StaleToken):
            held.put("k", "v")


@pytest.mark.parametrize("reports", [False, True])
@pytest.mark.parametrize(
    ("watchdog", "cause"), [(300, holdfast.Cause.WATCHDOG), (900, holdfast.Cause.UNCONFIRMED)]
)
def test_after_a_pause_past_both_deadlines_the_earlier_is_the_cause(
    member: Member,
    monkeypatch: pytest.MonkeyPatch,
    watchdog: float,
    cause: holdfast.Cause,
    reports: bool,
) -> None:
    with holdfast.connect(member.endpoint, ttl=600, watchdog=watchdog, timeout=PATIENCE) as hf:
        held = hf.lock("a").acquire()
        # Only the work sees this clock, as if it woke before the engine's thread.
        monkeypatch.setattr(_holds, "_clock", SimpleNamespace(now=lambda: _clock.now() + 1000))
        if reports:
            held.progress()
        with pytest.raises(holdfast.LockLost) as lost:
            held.release()
        assert lost.value.cause is cause


def test_a_failing_shard_stops_the_others_first(hf: holdfast.Client) -> None:
    meeting, stopped = threading.Barrier(3, timeout=PATIENCE), []

    def work(shard: holdfast.Shard) -> None:
        meeting.wait()
        if shard.number == 0:
            raise KeyError
        stopped.append(shard.sleep(PATIENCE))

    with pytest.raises(KeyError):
        hf.shards("g", count=3, member="me").run(work)
    assert stopped == [False, False]


def test_shards_need_members_that_assign_them(member: Member, hf: holdfast.Client) -> None:
    member.shards = None
    with pytest.raises(holdfast.Unsupported, match=r"0\.10\.0"):
        hf.shards("g", count=3).run(print)
    member.expect(pb.Leave)


def test_a_forgotten_client_closes_but_not_under_a_guard(member: Member) -> None:
    held = holdfast.Client(member.endpoint, ttl=600).lock("a").acquire()
    held.downgrade()
    held.release()
    del held
    member.expect(pb.Close)


def test_exit_frees_the_locks(member: Member) -> None:
    assert run(member, "hf.lock('a').acquire()")[-1] is pb.Close


def test_exit_does_not_free_the_lock_of_a_running_thread(member: Member) -> None:
    program = """
import threading
has_lock = threading.Event()
def work():
    with hf.lock('a'):
        has_lock.set()
        threading.Event().wait()
threading.Thread(target=work, daemon=True).start()
has_lock.wait()"""
    assert run(member, program) == [pb.Open, pb.Enter]


def test_a_child_that_ends_abruptly_has_released(member: Member) -> None:
    program = """
import os
if os.fork() == 0:
    with hf.lock('a'):
        pass
    os._exit(0)
assert os.wait()[1] == 0"""
    assert run(member, program) == [pb.Open, pb.Enter, pb.Leave]


def test_a_wait_for_an_enclosing_block_is_refused(hf: holdfast.Client) -> None:
    with hf.lock("a") as held, hf.semaphore("s", 2), hf.semaphore("s", 2):
        for inner in (hf.lock("a"), hf.read("a"), hf.all("b", "a"), hf.semaphore("s", 2)):
            with pytest.raises(RuntimeError, match="reentrant"), inner:
                pass
        held.downgrade()
        with hf.read("a"), ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, hf.lock("a").acquire).result().release()
    hf.lock("a").acquire().release()


def test_a_generator_releases_its_own_hold_on_any_thread(hf: holdfast.Client) -> None:
    permits = hf.semaphore("s", 2)

    def dependency() -> Iterator[holdfast.Held]:
        with ExitStack() as stack:
            yield stack.enter_context(permits)

    requests = [dependency(), dependency()]
    guards = [copy_context().run(request.__next__) for request in requests]
    with ThreadPoolExecutor() as pool:
        pool.submit(list, requests[0]).result()
    assert [guard.valid for guard in guards] == [False, True]
    assert not list(requests[1])


def test_an_exit_that_a_signal_cuts_short_still_releases(
    member: Member, hf: holdfast.Client
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    shared = hf.lock("a")
    with suppress(KeyboardInterrupt), shared as held:
        # As a signal can, this raises before the first line of the next function.
        sys.settrace(interrupt)
    assert member.expect(pb.Leave).id == held.token
    with shared as again:
        assert again.valid


def test_a_decorated_function_runs_under_the_lock_of_its_arguments(hf: holdfast.Client) -> None:
    @hf.locked("invoice/{year}/{number}")
    def bill(number: int, year: int = 2030) -> holdfast.Held:
        assert hf.current().valid
        return hf.current()

    assert (bill(7).name, bill(number=8).valid) == ("invoice/2030/7", False)
    with pytest.raises(RuntimeError, match="no lock"):
        hf.current()
    with pytest.raises(TypeError, match="generator"):
        hf.locked("a")(lambda: (yield))


def test_a_thread_that_cannot_start_fails_one_call(member: Member) -> None:
    with holdfast.Client(member.endpoint, ttl=600) as hf:
        threading.stack_size(1 << 60)
        try:
            with pytest.raises(holdfast.Unavailable, match="cannot start"):
                hf.lock("a").acquire()
        finally:
            threading.stack_size(0)
        hf.lock("a").acquire().release()
        assert repr(pickle.loads(pickle.dumps(hf))) == repr(hf)


def test_no_closed_client_keeps_an_earlier_one_where_threads_inherit_contexts(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = threading.Thread.start

    def start_as_free_threaded_python(thread: Any) -> None:
        thread.run = partial(copy_context().run, thread.run)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_as_free_threaded_python)
    engines = []
    for _ in range(3):
        with holdfast.connect(member.endpoint, timeout=PATIENCE) as client, client.lock("a"):
            engines.append(weakref.ref(client._engine()))
    deadline = time.monotonic() + PATIENCE
    # The threads of a client end shortly after its close.
    while engines[0]() and time.monotonic() < deadline:
        gc.collect()
        time.sleep(0.01)
    assert engines[0]() is None


def test_in_a_drain_a_guard_makes_its_thread_a_job_until_another_uses_it(
    hf: holdfast.Client,
) -> None:
    with ThreadPoolExecutor() as pool:
        outer = hf.lock("outer").acquire()
        waiter = pool.submit(hf.lock("busy").acquire)
        closing = pool.submit(hf.close, drain=PATIENCE)
        assert isinstance(waiter.exception(), holdfast.Closed)
        hf.lock("inner").acquire().release()
        pool.submit(outer.check).result()
        with pytest.raises(holdfast.Closed):
            hf.lock("next").acquire()
        outer.release()
        closing.result()


def test_in_a_drain_a_job_takes_locks_while_another_thread_watches_its_guard(
    hf: holdfast.Client,
) -> None:
    with ThreadPoolExecutor() as pool:
        outer = hf.lock("outer").acquire()
        assert pool.submit(lambda: outer.valid).result()
        waiter = pool.submit(hf.lock("busy").acquire)
        closing = pool.submit(hf.close, drain=PATIENCE)
        assert isinstance(waiter.exception(), holdfast.Closed)
        hf.lock("inner").acquire().release()
        outer.release()
        closing.result()


def test_close_keeps_a_guard_that_another_thread_watches(hf: holdfast.Client) -> None:
    def watch() -> None:
        assert held.valid
        has_read.set()
        assert not held.sleep(PATIENCE)
        with pytest.raises(holdfast.LockLost, match="closed"):
            held.release()

    held, has_read = hf.lock("a").acquire(), threading.Event()
    with ThreadPoolExecutor() as pool:
        watching = pool.submit(watch)
        assert has_read.wait(PATIENCE)
        hf.close()
        watching.result()


def test_a_name_that_would_differ_between_processes_is_refused(hf: holdfast.Client) -> None:
    @hf.locked("invoice/{invoice}")
    def pay(invoice: object) -> str:
        return hf.current().name

    assert pay("0x42") == "invoice/0x42"
    for invoice, cause in ((object(), "address"), ([pay], "address"), ({"a", "b"}, "a set")):
        with pytest.raises(holdfast.InvalidArgument, match=cause):
            pay(invoice)
    with pytest.raises(holdfast.InvalidArgument, match="address"):
        hf.lock(f"invoice/{object()}")
    with pytest.raises(holdfast.InvalidArgument, match="address"):
        hf.once("invoices", str(object()), print)
