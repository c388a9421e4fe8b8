"""How `once` judges what its work has returned."""

import asyncio
import io
import itertools
import multiprocessing
import re
import sqlite3
import subprocess
import threading
from collections import ChainMap, OrderedDict, UserDict, UserList, defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import closing
from multiprocessing.pool import ThreadPool
from types import MappingProxyType
from typing import Any, NoReturn

import pytest

from holdfast_client._parts import Started
from holdfast_client._returned import complete, complete_async

Judge = Callable[[object], None]

COLLECTIONS: dict[str, Callable[[Any], object]] = {
    "alone": lambda it: it,
    "list": lambda it: [it],
    "tuple": lambda it: (it,),
    "set": lambda it: {it},
    "frozenset": lambda it: frozenset([it]),
    "deque": lambda it: deque([it]),
    "value": lambda it: {"label": it},
    "key": lambda it: {it: it},
    "values": lambda it: OrderedDict(label=it).values(),
    "keys": lambda it: {it: 1}.keys(),
    "defaultdict": lambda it: defaultdict(list, label=[it]),
    "proxy": lambda it: MappingProxyType({"label": it}),
    "wrappers": lambda it: ChainMap(UserDict(label=UserList([it]))),
    "iterator": lambda it: enumerate([it]),
}


@pytest.fixture(params=["threads", "asyncio"])
def judge(request: pytest.FixtureRequest) -> Judge:
    if request.param == "threads":
        return complete
    return lambda value: asyncio.run(complete_async(value, asyncio.to_thread))


def fail(*_: object) -> NoReturn:
    raise OSError("the bank is down")


def pay(invoice: object) -> object:
    return invoice


def finished(result: object) -> Future[object]:
    future = Future[object]()
    future.set_result(result)
    return future


@pytest.mark.parametrize("collect", COLLECTIONS.values(), ids=COLLECTIONS)
def test_each_standard_collection_is_searched(
    judge: Judge, collect: Callable[[Any], object]
) -> None:
    judge(collect(subprocess.CompletedProcess("bill", 0)))
    with pytest.raises(subprocess.CalledProcessError):
        judge(collect(subprocess.CompletedProcess("bill", 1)))
    with pytest.raises(TypeError, match="must run that to its end"):
        judge(collect(map(fail, [1])))


def test_a_process_counts_by_its_code_whether_or_not_it_has_ended(judge: Judge) -> None:
    judge([subprocess.Popen(["true"]), subprocess.run(["true"])])
    running, ended = subprocess.Popen(["false"]), subprocess.Popen(["false"])
    ended.wait()
    for failed in (running, ended, finished({"run": subprocess.run(["false"])})):
        with pytest.raises(subprocess.CalledProcessError):
            judge((1, failed))


def test_a_failure_is_raised_only_after_all_other_parts_have_ended(judge: Judge) -> None:
    late = subprocess.Popen(["sleep", "0.1"])
    with ThreadPoolExecutor() as pool, pytest.raises(OSError, match="bank"):
        judge({pool.submit(fail): 1, finished([late]): 2})
    assert late.returncode == 0


@pytest.mark.parametrize(
    "start",
    [
        lambda executor, _, task: executor.map(task, [1, 2]),
        lambda executor, _, task: as_completed([executor.submit(task, it) for it in (1, 2)]),
        lambda _, pool, task: pool.imap(task, [1, 2]),
        lambda _, pool, task: pool.imap_unordered(task, [1, 2], chunksize=2),
    ],
)
def test_the_tasks_of_a_pools_iterator_are_awaited_and_their_results_stay(
    judge: Judge, start: Callable[..., Any]
) -> None:
    with ThreadPoolExecutor() as executor, ThreadPool(2) as pool:
        judge(results := start(executor, pool, abs))
        assert len(list(results)) == 2
        with pytest.raises(OSError, match="bank"):
            judge(start(executor, pool, fail))
        with pytest.raises(TypeError, match="must run that to its end"):
            judge(map(fail, start(executor, pool, abs)))


def test_the_result_of_a_pool_is_awaited_unless_that_was_terminated(judge: Judge) -> None:
    may_end = threading.Event()
    with ThreadPool(1) as pool:
        judge([pool.map_async(abs, [1]), pool.map_async(abs, []), pool.imap(abs, [])])
        for failing in (pool.map_async(fail, [1]), pool.apply_async(fail)):
            with pytest.raises(OSError, match="bank"):
                judge(failing)
        pool.apply_async(may_end.wait)
        dropped = pool.map_async(abs, [1]), pool.imap(abs, [1])
    for result in dropped:
        with pytest.raises(RuntimeError, match="terminated"):
            judge(result)
    may_end.set()


def test_an_iterator_that_has_code_to_run_is_unfinished_alone_and_data_among_results() -> None:
    lazy: list[Iterator[object]] = [
        (it for it in ["paid"]),
        map(pay, ["paid"]),
        map(str, map(pay, ["paid"])),
        filter(pay, ["paid"]),
        itertools.starmap(pay, [["paid"]]),
        itertools.chain([], map(pay, ["paid"])),
        itertools.islice((it for it in ["paid"]), 1),
    ]
    for lines in lazy:
        for data in ((1, lines), (list[int](), lines), {"count": 1, "lines": lines}):
            complete(data)
        for unfinished in (lines, [lines, lines], zip([1], lines, strict=True), finished(lines)):
            with pytest.raises(TypeError, match="must run that to its end"):
                complete(unfinished)
        assert list(lines) == ["paid"]
        complete(lines)


def test_data_is_a_success_and_stays_unread(judge: Judge) -> None:
    rows = [1, 2]
    with closing(sqlite3.connect(":memory:")) as database:
        iterators: list[Any] = [
            *(iter(rows), reversed(rows), enumerate(rows), zip(rows, rows, strict=True)),
            *(itertools.chain(rows), filter(None, rows), io.StringIO("1\n2\n")),
            *(map(str, rows), map(str.strip, "12"), map(Started._make, ["12", "12"])),
            re.finditer("[0-9]", "12"),
            *(enumerate(UserList(rows)), map({1: 2}.get, rows)),
            database.execute("VALUES (1), (2)"),
        ]
        for iterator in iterators:
            judge(iterator)
            assert len(list(iterator)) == 2
    own = threading.current_thread(), multiprocessing.current_process()
    for data in (None, 1, "text", range(10**18), OSError(), fail, map(fail, []), own):
        judge(data)
    judge((rows, map(pay, rows)))


def test_no_code_of_the_application_runs() -> None:
    names = ("__iter__", "__len__", "__getattribute__", "__bool__", "__eq__", "keys", "values")
    for base in (object, list, tuple, dict, set, deque, OrderedDict, UserDict):
        value: object = base.__new__(type("Lazy", (base,), dict.fromkeys(names, fail)))
        complete(value)
        complete([value])


def test_cycles_depth_and_shared_parts_do_not_hide_a_failure() -> None:
    value: list[object] = [subprocess.CompletedProcess("bill", 1)]
    value.append(value)
    for _ in range(5_000):
        value = [value, value]
    with pytest.raises(subprocess.CalledProcessError):
        complete(value)
    future = Future[object]()
    future.set_result([future])
    complete(future)


def test_tasks_are_awaited_and_a_coroutine_that_none_runs_is_unfinished() -> None:
    async def call() -> None:
        running, idle = asyncio.sleep(0), asyncio.sleep(0)
        tasks = {asyncio.create_task(running): running, "own": asyncio.current_task()}
        await complete_async(tasks, asyncio.to_thread)
        with pytest.raises(TypeError, match="must run that to its end"):
            await complete_async({"count": 1, "rest": idle}, asyncio.to_thread)
        idle.close()
        process = asyncio.create_task(asyncio.create_subprocess_exec("false"))
        with pytest.raises(subprocess.CalledProcessError):
            await complete_async({"process": process}, asyncio.to_thread)

    asyncio.run(call())


def test_a_cancelled_task_fails_the_work_without_cancelling_its_caller() -> None:
    async def call() -> None:
        for task in (asyncio.create_task(asyncio.sleep(60)), Future[None]()):
            task.cancel()
            with pytest.raises(RuntimeError, match="cancelled"):
                await complete_async([task], asyncio.to_thread)

    asyncio.run(call())
