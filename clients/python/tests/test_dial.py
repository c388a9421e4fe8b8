"""Connecting to a host."""

import socket
import sys
import time
from contextlib import closing
from queue import SimpleQueue

import pytest
from conftest import PATIENCE, Member

import holdfast_client as holdfast
from holdfast_client import _dial, _machine
from holdfast_client import _messages as pb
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
        with pytest.raises(NotApplied, match="no response in time"):
            task.result()


def test_a_member_that_hangs_gets_one_of_the_attempts_for_its_name(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = [("127.0.0.1", port) for port in (1, 2, 3)]
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    dialed: SimpleQueue[_dial.Address] = SimpleQueue()

    async def hang_or_refuse(
        dialer: _dial.Dialer, endpoint: object, offered: list[_dial.Address]
    ) -> None:
        dialed.put(offered[0])
        if offered[0][1] == addresses[0]:
            await dialer._loop.sleep(PATIENCE)
        raise NotApplied("refused")

    with holdfast.connect(member.endpoint, timeout=PATIENCE, listed_order=True) as hf:
        hf.set_endpoints("members.test:1")
        monkeypatch.setattr(_dial.Dialer, "dial", hang_or_refuse)
        member.send(pb.Refused(reason=pb.Reason.NO_LEADER))
        targets = [dialed.get(timeout=PATIENCE)[1] for _ in range(9)]
        monkeypatch.setattr(_machine, "CLOSE_SECONDS", 0)
    assert targets.count(addresses[0]) == 1


def test_an_outage_at_the_end_of_a_with_block_is_logged_and_fails_no_program(
    member: Member, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with holdfast.connect(member.endpoint, timeout=PATIENCE) as hf:
        hf.set_endpoints("127.0.0.1:1")
        member.send(pb.Refused(reason=pb.Reason.NO_LEADER))
        while hf.status().connected:
            time.sleep(0.01)
        monkeypatch.setattr(_machine, "CLOSE_SECONDS", 0)
    assert "unreleased" in [getattr(it, "holdfast_event", "") for it in caplog.records]
