"""Where a password may go, and how many logins run."""

from collections.abc import Iterator
from contextlib import closing
from math import inf
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast_client._http2 import Metadata
from holdfast_client._login import _MOST_LOGINS, Login
from holdfast_client._loop import Loop, Task
from holdfast_client._settings import resolve

SETTINGS = resolve("a", {"user": "app", "password": "secret"}, {})


@pytest.fixture
def loop() -> Iterator[Loop]:
    with closing(Loop()) as loop:
        loop.open()
        loop.enter()
        yield loop


def settle(loop: Loop) -> None:
    while loop.ready:
        loop.turn(0)


def test_at_the_limit_a_login_replaces_the_newest(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[object] = []

    async def hang(login: Login, connection: object, *_: object) -> Metadata:
        asked.append(connection)
        await loop.sleep(inf)
        return ()

    monkeypatch.setattr(Login, "_authenticate", hang)
    login, callers = Login(SETTINGS, lambda: 10), []
    connections = [Mock(loop=loop) for _ in range(_MOST_LOGINS + 1)]
    for connection in connections:
        callers.append(Task(loop, login.metadata(connection)))
        settle(loop)
    assert asked == connections
    replaced = callers.pop(-2)
    assert replaced.has_failed()
    assert not any(caller.is_done() for caller in callers)

    monkeypatch.setattr(Login, "_authenticate", AsyncMock(return_value=(("token", "t"),)))
    healthy = Task(loop, login.metadata(Mock(loop=loop)))
    settle(loop)
    assert {it.result() for it in (healthy, *callers[:-1])} == {(("token", "t"),)}
    assert not loop.tasks
