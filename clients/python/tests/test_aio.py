"""Cancellation under asyncio."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest
from conftest import PATIENCE, Member

import holdfast_client as holdfast
from holdfast_client import _holds, aio
from holdfast_client import _messages as pb


def connected(test: Callable[[Member, aio.Client], Awaitable[None]]) -> Callable[[Member], None]:
    """Runs a test in a loop, and checks that it leaves no cancellation and no place behind."""

    async def run(member: Member) -> None:
        async with asyncio.timeout(PATIENCE):
            async with aio.connect(member.endpoint, ttl=600, timeout=PATIENCE) as hf:
                await test(member, hf)
                assert this_task().cancelling() == 0
            assert pb.Close() in member.rest()

    return lambda member: asyncio.run(run(member))


def this_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    assert task
    return task


async def for_ever() -> None:
    await asyncio.Event().wait()


def lose_while_blocked(member: Member, held: aio.Held) -> None:
    """Returns when the loss is known, but the loop has not run."""
    member.send(pb.Lost(held.token))
    holdfast.Held(held._ticket, None).sleep(PATIENCE)


@connected
async def test_a_loss_cancels_a_task_group_in_the_block(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held, asyncio.timeout(PATIENCE), asyncio.TaskGroup() as tasks:
            child = tasks.create_task(for_ever())
            member.send(pb.Lost(held.token))
    assert child.cancelled()


@connected
async def test_a_timeout_around_the_block_wins_over_a_loss(member: Member, hf: aio.Client) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout, hf.lock("a") as held:
            lose_while_blocked(member, held)
            timeout.reschedule(0)
            await for_ever()


@connected
async def test_a_timeout_in_the_block_cannot_hide_a_loss(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held:
            lose_while_blocked(member, held)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await for_ever()


@connected
async def test_the_outer_of_two_lost_locks_is_reported(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost, match="outer"):
        async with hf.lock("outer") as outer, hf.lock("inner") as inner:
            lose_while_blocked(member, inner)
            lose_while_blocked(member, outer)
            await for_ever()


@connected
async def test_a_swallowed_cancellation_is_still_a_loss(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held:
            member.send(pb.Lost(held.token))
            with pytest.raises(asyncio.CancelledError):
                await for_ever()


async def miscount() -> None:
    """Leaves `cancelling()` raised, as a request of older HTTP clients does."""
    this_task().cancel()
    with pytest.raises(asyncio.CancelledError):
        await for_ever()


@connected
async def test_a_miscount_does_not_hide_a_loss(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held:
            await miscount()
            member.send(pb.Lost(held.token))
            await for_ever()
    this_task().uncancel()


@connected
async def test_a_loss_does_not_hide_an_earlier_cancellation(member: Member, hf: aio.Client) -> None:
    async def lose_in_clean_up(held: aio.Held) -> None:
        try:
            await for_ever()
        finally:
            member.send(pb.Lost(held.token))
            await for_ever()

    async def lose_before_delivery(held: aio.Held) -> None:
        lose_while_blocked(member, held)
        asyncio.get_running_loop().call_soon(held._cancel_if_ended)
        await asyncio.sleep(0)

    for lose in (lose_in_clean_up, lose_before_delivery):
        with pytest.raises(asyncio.CancelledError):
            async with hf.lock("a") as held:
                this_task().cancel()
                await lose(held)
        this_task().uncancel()


@connected
async def test_nothing_is_cancelled_after_the_block(member: Member, hf: aio.Client) -> None:
    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held:
            lose_while_blocked(member, held)
    await asyncio.sleep(0)


@connected
async def test_a_lost_guard_starts_no_block(member: Member, hf: aio.Client) -> None:
    held = await hf.lock("a").acquire()
    member.send(pb.Lost(held.token))
    await held.lost()
    with pytest.raises(holdfast.LockLost):
        async with held:
            pytest.fail("the block has started")


@connected
async def test_a_cancellation_at_any_point_leaves_no_place(member: Member, hf: aio.Client) -> None:
    async def work() -> None:
        async with hf.lock("a") as held:
            await held.downgrade()
            await for_ever()

    for turns in range(60):
        task = asyncio.create_task(work())
        for turn in range(turns):
            await asyncio.sleep(turn % 2 * 1e-4)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
    assert await hf.lock("busy").try_acquire() is None
    *requests, _ = member.rest()
    entered = {request.id for request in requests if isinstance(request, pb.Enter)}
    assert entered
    assert entered == {request.id for request in requests if isinstance(request, pb.Leave)}


@connected
async def test_lead_campaigns_again_only_after_its_own_loss(member: Member, hf: aio.Client) -> None:
    async def work(term: aio.Held) -> int:
        if term.token == 1:
            lose_while_blocked(member, term)
            raise ExceptionGroup("of a task group", [holdfast.StaleToken("stale")])
        if term.token == 3:
            raise holdfast.LockLost("another lock")
        return term.token

    assert await hf.lead("e", work) == 2
    with pytest.raises(holdfast.LockLost, match="another"):
        await hf.lead("e", work)


@connected
async def test_lead_outlasts_an_outage_but_no_other_error(member: Member, hf: aio.Client) -> None:
    async def work(term: aio.Held) -> None:
        others = [KeyError()] * (term.token > 1)
        raise ExceptionGroup("of a task group", [holdfast.Unavailable("no quorum"), *others])

    with pytest.raises(ExceptionGroup) as raised:
        await hf.lead("e", work)
    assert len(raised.value.exceptions) == 2


@connected
async def test_the_block_of_a_try_awaits_its_release(member: Member, hf: aio.Client) -> None:
    async def work() -> None:
        async with hf.lock("a", wait=0):
            pass

    member.answers_leaves = False
    with mock.patch.object(_holds, "_TRY_RELEASE_SECONDS", PATIENCE):
        task = asyncio.create_task(work())
        leave = await asyncio.to_thread(member.expect, pb.Leave)
        assert await hf.lock("busy").try_acquire() is None
        assert not task.done()
        member.send(pb.Left(leave.id))
        await task


@connected
async def test_shards_follow_the_members_until_one_fails(member: Member, hf: aio.Client) -> None:
    started: asyncio.Queue[int] = asyncio.Queue()
    stopped: asyncio.Queue[int] = asyncio.Queue()
    runs = []

    async def work(shard: aio.Shard) -> None:
        runs.append(shard.number)
        if len(runs) > 8:
            raise KeyError
        try:
            started.put_nowait(shard.number)
            await for_ever()
        finally:
            stopped.put_nowait(shard.number)

    sharing = asyncio.create_task(hf.shards("g", work, count=8, member="me"))
    assert {await started.get() for _ in range(8)} == set(range(8))
    member.shards, moving = {0, 2, 3, 7}, {1, 4, 5, 6}
    assert {await stopped.get() for _ in moving} == moving
    member.shards = range(8)
    await asyncio.wait([sharing])
    assert isinstance(sharing.exception(), KeyError | ExceptionGroup)
    assert stopped.qsize() == 8 - len(moving)


@connected
async def test_many_shards_move_in_small_steps(member: Member, hf: aio.Client) -> None:
    count, working = 1000, set[int]()

    async def work(shard: aio.Shard) -> None:
        working.add(shard.number)
        try:
            await for_ever()
        finally:
            working.remove(shard.number)

    sharing = asyncio.create_task(hf.shards("g", work, count=count, member="me"))
    for step in (1, 2, 1):
        member.shards = own = set(range(0, count, step))
        while (before := working.copy()) != own:
            # A loop that only polls takes the GIL back at once, and starves the member's thread.
            time.sleep(0.001)
            await asyncio.sleep(0)
            assert len(before ^ working) <= count / 4
    sharing.cancel()
    await asyncio.wait([sharing])


@connected
async def test_a_swallowed_cancellation_is_repeated(member: Member, _: aio.Client) -> None:
    async with aio.Client(member.endpoint, ttl=600, grace=0) as hf:
        with pytest.raises(holdfast.LockLost):
            async with hf.lock("a") as held:
                member.send(pb.Lost(held.token))
                for _round in range(3):
                    with pytest.raises(asyncio.CancelledError):
                        await for_ever()
                await for_ever()


@connected
async def test_a_thread_keeps_the_lock_of_its_cancelled_task(
    member: Member, hf: aio.Client
) -> None:
    finish = threading.Event()

    def work() -> None:
        member.send(pb.Lost(held.token))
        finish.wait(PATIENCE)

    with pytest.raises(holdfast.LockLost):
        async with hf.lock("a") as held:
            await held.to_thread(work)
    assert await hf.lock("busy").try_acquire() is None
    assert pb.Leave(held.token) not in member.rest()
    finish.set()
    await held.wait_released()
    assert pb.Leave(held.token) in member.rest()


@connected
async def test_only_its_own_task_cannot_wait_for_a_block(member: Member, hf: aio.Client) -> None:
    @hf.locked("{name}")
    async def token(name: str) -> int:
        return hf.current().token

    async with hf.lock("a") as held:
        with pytest.raises(RuntimeError, match="reentrant"):
            await token("a")
        assert await asyncio.create_task(token("a")) > held.token


@connected
async def test_the_guard_of_the_closing_task_lasts_until_the_jobs_have_ended(
    member: Member, hf: aio.Client
) -> None:
    async def job() -> None:
        async with hf.lock("job"):
            has_begun.set()
            await asyncio.wait([refused])
            assert instance.valid
            assert pb.Leave(instance.token) not in member.rest()

    async def newcomer() -> None:
        for name in ("busy", "free"):
            with pytest.raises(holdfast.Closed):
                await hf.lock(name).acquire()

    instance, has_begun = await hf.lock("instance").acquire(), asyncio.Event()
    refused, running = asyncio.create_task(newcomer()), asyncio.create_task(job())
    await has_begun.wait()
    await hf.close(drain=10 * PATIENCE)
    await asyncio.gather(refused, running)
    assert not instance.valid
