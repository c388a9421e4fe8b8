"""How `once` judges what its work has returned."""

import asyncio
import concurrent.futures

import pytest

from holdfast_client._returned import complete, complete_async


def test_a_generator_is_data_among_results_and_unfinished_work_alone() -> None:
    lines = (it for it in ["paid"])
    complete((1, lines))
    for unfinished in (lines, [lines, lines]):
        with pytest.raises(TypeError, match="must run that to its end"):
            complete(unfinished)
    assert list(lines) == ["paid"]


def test_a_cancelled_task_fails_the_work_without_cancelling_its_caller() -> None:
    async def call() -> None:
        for task in (asyncio.create_task(asyncio.sleep(60)), concurrent.futures.Future[None]()):
            task.cancel()
            with pytest.raises(RuntimeError, match="cancelled"):
                await complete_async([task], asyncio.to_thread)

    asyncio.run(call())
