"""What is particular to Python in labels, call sites and the hook."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Any

import pytest
from conftest import HOLDER, PATIENCE, Member

import holdfast_client as holdfast
from holdfast_client import LockEvent, aio
from holdfast_client import _messages as pb

OPTIONS: holdfast.Options = {"ttl": 600, "timeout": PATIENCE}


class Warnings(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.records: SimpleQueue[Any] = SimpleQueue()

    def emit(self, record: logging.LogRecord) -> None:
        self.records.put(record)

    def next(self, event: str) -> Any:
        while (record := self.records.get(timeout=PATIENCE)).holdfast_event != event:
            pass
        return record


@pytest.fixture
def warnings() -> Iterator[Warnings]:
    log, handler = logging.getLogger("holdfast_client"), Warnings()
    log.addHandler(handler)
    yield handler
    log.removeHandler(handler)


def connect(member: Member, **options: Any) -> holdfast.Client:
    return holdfast.connect(member.endpoint, **OPTIONS, **options)


def outcomes(events: list[LockEvent]) -> list[str | None]:
    return [event.outcome for event in events]


@pytest.mark.parametrize("label", ["é" * 129, b"bytes", 7, "\ud800"])
def test_a_label_must_be_short_text(member: Member, label: Any) -> None:
    hf = holdfast.Client(member.endpoint)
    with pytest.raises(holdfast.InvalidArgument, match="label"):
        hf.lock("a", label=label)


def test_a_hook_must_be_a_plain_function(member: Member) -> None:
    hooks: list[Any] = ["text", asyncio.sleep]
    for hook in hooks:
        with pytest.raises(holdfast.InvalidArgument, match="on_lock"):
            aio.Client(member.endpoint, on_lock=hook)


def test_the_label_of_a_decorated_function_can_show_its_arguments(member: Member) -> None:
    with connect(member) as hf:

        @hf.locked("customer/{customer}", label="order {order}")
        def pay(customer: int, order: int) -> str:
            return hf.current().label

        assert pay(7, 42) == member.expect(pb.Enter).label == "order 42"


@pytest.mark.parametrize("wait", [0, 0.5, 2])
def test_busy_has_the_label_of_the_holder_as_text(member: Member, wait: float) -> None:
    events: list[LockEvent] = []
    with connect(member, on_lock=events.append) as hf, pytest.raises(holdfast.Busy) as busy:
        hf.lock("busy", wait=wait).acquire()
    assert busy.value.label == HOLDER.label
    assert r"'rival' (label 'order\n7')" in str(busy.value)
    assert outcomes(events) == [None, "busy"]
    assert events[1].error is busy.value
    assert events[1].obstacle == holdfast.Obstacle("busy", "rival", HOLDER.label, HOLDER.token)


def test_a_blocking_hold_names_the_line_that_took_it(member: Member, warnings: Warnings) -> None:
    def take() -> holdfast.Held:
        return hf.lock("a", label="mine").acquire()

    with connect(member) as hf:
        member.send(pb.Blocking(take().token, b"a", 12_000, 1, 2, HOLDER))
        record = warnings.next("blocking")
    assert record.holdfast_label == "mine"
    assert record.getMessage().endswith(f".take ({__file__}:{take.__code__.co_firstlineno + 1})")


def test_under_asyncio_the_hook_has_the_task_and_context_of_its_caller(member: Member) -> None:
    order: ContextVar[str] = ContextVar("order")
    calls: dict[str, list[str | None]] = {}

    def on_lock(event: LockEvent) -> None:
        task = asyncio.current_task()
        assert task and task.get_name() == order.get()
        event.label = order.get()
        calls.setdefault(order.get(), []).append(event.outcome)

    async def handle(hf: aio.Client, name: str) -> None:
        order.set(name)
        async with hf.lock(name) as held:
            assert held.label == name
            await asyncio.sleep(0)

    async def main() -> None:
        async with aio.connect(member.endpoint, **OPTIONS | {"on_lock": on_lock}) as hf:
            waiter, *others = (asyncio.create_task(handle(hf, it), name=it) for it in names)
            await asyncio.gather(*others)
            waiter.cancel()
            await asyncio.wait([waiter])

    names, whole = ("busy", "a", "b"), [None, "granted", "released"]
    asyncio.run(main())
    assert calls == {"busy": [None, "cancelled"], "a": whole, "b": whole}


def test_the_hook_runs_after_the_request_has_left(member: Member) -> None:
    left: list[str | None] = []

    def on_lock(event: LockEvent) -> None:
        if event.outcome in ("busy", "released"):
            member.expect(pb.Leave)
            left.append(event.outcome)

    with connect(member, on_lock=on_lock) as hf, hf.lock("a"), pytest.raises(holdfast.Busy):
        hf.lock("busy", wait=0.5).acquire()
    assert left == ["busy", "released"]


def test_no_work_begins_under_a_lock_that_is_lost_during_the_hook(
    member: Member, warnings: Warnings
) -> None:
    events: list[LockEvent] = []

    def on_lock(event: LockEvent) -> None:
        events.append(event)
        if event.outcome == "granted":
            member.send(pb.Lost(event.token or 0))
            warnings.next("lost")

    with connect(member, on_lock=on_lock) as hf, pytest.raises(holdfast.LockLost):
        hf.lock("a").acquire()
    assert outcomes(events) == [None, "granted", "lost"]


def test_a_label_that_the_hook_may_not_set_changes_nothing(
    member: Member, warnings: Warnings
) -> None:
    def on_lock(event: LockEvent) -> None:
        event.label = "x" * 257

    with connect(member, on_lock=on_lock) as hf, hf.lock("a", label="mine"):
        assert member.expect(pb.Enter).label == "mine"
    assert "256 bytes" in warnings.next("hook").getMessage()


def test_a_close_reports_the_holds_that_it_releases(member: Member) -> None:
    events: list[LockEvent] = []
    with connect(member, on_lock=events.append) as hf:
        held = hf.lock("a").acquire()
    assert outcomes(events) == [None, "granted", "released"]
    held.release()
    assert len(events) == 3


def test_a_shard_is_reported_on_the_thread_of_its_work(member: Member) -> None:
    calls = []

    def on_lock(event: LockEvent) -> None:
        calls.append((event.names, event.outcome, threading.current_thread().name))

    with connect(member, on_lock=on_lock) as hf:
        shards = hf.shards("g", count=1, member="me")
        shards.run(lambda _: shards.cancel())
    name = "g/shard-0"
    assert calls == [
        ((name,), None, threading.current_thread().name),
        ((name,), "granted", name),
        ((name,), "released", name),
    ]
