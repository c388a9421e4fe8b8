"""Renewals and the report of a loss do not wait for other work of the library."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from conftest import PATIENCE, Member
from test_aio import connected, for_ever, lose_while_blocked

import holdfast_client as holdfast
from holdfast_client import _clock, _codec, _jobs, aio
from holdfast_client import _messages as pb


class Gate:
    """Keeps a thread until the test opens it."""

    def __init__(self) -> None:
        self.reached, self.opened = threading.Event(), threading.Event()

    def wait(self) -> None:
        self.reached.set()
        self.opened.wait()


@contextmanager
def closed_gate() -> Iterator[Gate]:
    gate = Gate()
    try:
        yield gate
    finally:
        gate.opened.set()


def advance_clock(patch: pytest.MonkeyPatch, seconds: float) -> None:
    now = _clock.now
    patch.setattr(_clock, "now", lambda: now() + seconds)


def join_group(hf: holdfast.Client) -> None:
    with hf.group("g", member="me"):
        pass


@pytest.mark.parametrize(
    ("step", "kind", "call"),
    [
        ("encode", pb.PutRequest, lambda hf: hf.put("k", "v")),
        ("decode", pb.WatchResponse, join_group),
    ],
)
def test_a_call_that_takes_for_ever_delays_neither_a_renewal_nor_a_loss(
    member: Member,
    monkeypatch: pytest.MonkeyPatch,
    step: str,
    kind: type,
    call: Callable[[holdfast.Client], object],
) -> None:
    usual = getattr(_codec, step)

    def slow(first: object, *rest: object) -> Any:
        if kind in (first, type(first)):
            gate.wait()
        return usual(first, *rest)

    monkeypatch.setattr(_codec, step, slow)
    hf = holdfast.connect(member.endpoint, ttl=600, timeout=PATIENCE)
    with hf, ThreadPoolExecutor() as pool, closed_gate() as gate:
        held = hf.lock("a").acquire()
        pool.submit(call, hf)
        assert gate.reached.wait(PATIENCE)
        advance_clock(monkeypatch, 200)
        member.expect(pb.Ping)
        member.send(pb.Lost(held.token))
        assert not held.sleep(PATIENCE)


@connected
async def test_a_block_ends_in_time_without_the_sessions_thread(
    member: Member, hf: aio.Client
) -> None:
    held, other = await hf.lock("a").acquire(), await hf.lock("b").acquire()
    session, has_begun = hf._engine().session, False
    with closed_gate() as gate, pytest.MonkeyPatch.context() as patch:
        hf._engine().post(gate.wait)
        assert gate.reached.wait(PATIENCE)
        # The clock stands just before the deadline, so the timers must be set again.
        patch.setattr(_clock, "now", lambda: session.usable_until - 0.01)
        noticed = asyncio.create_task(other.lost())
        with pytest.raises(holdfast.LockLost) as loss:
            async with held:
                await asyncio.sleep(0.05)
                has_begun = not noticed.done()
                advance_clock(patch, 1)
                await for_ever()
        await noticed
    assert (has_begun, loss.value.cause) == (True, holdfast.Cause.UNCONFIRMED)


@connected
async def test_a_loop_over_a_backlog_is_cancelled(member: Member, hf: aio.Client) -> None:
    backlog, read = 1000, 0

    async def follow(job: _jobs.Leaders) -> None:
        job.unread.extend([None] * backlog)
        job.changes.notify()
        await job.engine.calls.loop.sleep(PATIENCE)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(holdfast.LockLost):
        patch.setattr(_jobs.Leaders, "_follow", follow)
        async with hf.lock("a") as held:
            async for _ in hf.observe("election"):
                if (read := read + 1) == 1:
                    lose_while_blocked(member, held)
                # Work that does not await.
                time.sleep(0.01)
    assert read < backlog


@connected
async def test_the_end_of_many_holds_wakes_the_loop_only_a_few_times(
    member: Member, hf: aio.Client
) -> None:
    holds = [await hf.lock(str(number)).acquire() for number in range(100)]
    loop = asyncio.get_running_loop()
    wake, wakes = loop.call_soon_threadsafe, []

    def count(callback: Callable[[], object]) -> None:
        wakes.append(wake(callback))

    waits = [asyncio.create_task(held.lost()) for held in holds]
    await asyncio.sleep(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "call_soon_threadsafe", count)
        hf._engine().shut_down()
        await asyncio.gather(*waits)
    for held in holds:
        with suppress(holdfast.LockLost):
            held.release()
    assert len(wakes) < 10
