"""Connecting to a host."""

import socket
import sys
import time
from contextlib import closing

import pytest
from conftest import PATIENCE

from holdfast_client import _dial
from holdfast_client._errors import NotApplied
from holdfast_client._loop import Loop, Task
from holdfast_client._settings import resolve


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux is silent when a backlog is full")
def test_a_host_that_drops_packets_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_dial, "_ACCEPT_SECONDS", 0.1)
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(address := listener.getsockname()),
        closing(Loop()) as loop,
    ):
        loop.open()
        loop.enter()
        settings = resolve(f"127.0.0.1:{address[1]}", {}, {})
        dialer = _dial.Dialer(loop, settings)
        task = Task(loop, dialer.dial(settings.endpoints[0], [(socket.AF_INET, address)]))
        deadline = time.monotonic() + PATIENCE
        while not task.is_done():
            assert time.monotonic() < deadline, "it has no limit"
            loop.turn(1)
        with pytest.raises(NotApplied, match="no answer in time"):
            task.result()
