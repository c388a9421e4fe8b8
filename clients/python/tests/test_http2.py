"""One connection, with the test in the member's place. The package `h2` checks its frames."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from holdfast_client import _errors as errors
from holdfast_client._http2 import Connection, Stream
from holdfast_client._loop import Loop
from holdfast_client._settings import Endpoint

GRPC = [(":status", "200"), ("content-type", "application/grpc")]
OK = [("grpc-status", "0")]


class Peer:
    def __init__(self, own: socket.socket, member: socket.socket) -> None:
        self.socket, self.loop = member, Loop()
        self.loop._poll = None
        self.connection = Connection(self.loop, Endpoint("a:2379", False), own, (own.family, ()))
        self.h2 = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.events: list[Any] = []

    def settle(self, raw: bytes = b"") -> None:
        """Exchanges frames until both sides are quiet."""
        unsent = self.h2.data_to_send() + raw
        for _ in range(50):
            with suppress(BlockingIOError, BrokenPipeError):
                unsent = unsent[self.socket.send(unsent) :]
            self.loop.turn(0)
            with suppress(BlockingIOError, ConnectionResetError):
                self.events += self.h2.receive_data(self.socket.recv(1 << 20))
            unsent += self.h2.data_to_send()

    def call(self, request: bytes = b"", *metadata: tuple[str, str]) -> Stream:
        stream = self.connection.open("/method", metadata)
        stream.send(request, is_last=True)
        self.settle()
        return stream

    def seen(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


@pytest.fixture
def peer() -> Iterator[Peer]:
    own, member = socket.socketpair()
    with own, member:
        own.setblocking(False)
        member.setblocking(False)
        yield Peer(own, member)


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def message(stream: Stream) -> bytes:
    """Returns the next message, which must have arrived, or raises the call's error."""
    try:
        stream.next().send(None)
    except StopIteration as stop:
        return bytes(stop.value)
    raise AssertionError("the call still waits")


def test_a_part_of_a_frame_is_a_sign_of_life(peer: Peer) -> None:
    stream, news = peer.call(), []
    stream.changes.listeners.add(lambda: news.append(True))
    peer.settle(frame(0, 0, stream.id, bytes(1000))[:19])
    assert news
    assert not stream.is_answered()


def test_long_headers_and_padding_are_understood(peer: Peer) -> None:
    stream = peer.call(b"", ("token", "t" * 40_000))
    assert dict(peer.seen(events.RequestReceived)[0].headers)["token"] == "t" * 40_000
    block = peer.h2.encoder.encode([*GRPC, ("name", "value")])
    padded_with_priority = frame(1, 8 | 32, stream.id, b"\2" + bytes(5) + block[:4] + bytes(2))
    data = frame(0, 8, stream.id, b"\3" + (2).to_bytes(5) + b"ab" + bytes(3))
    peer.settle(padded_with_priority + frame(9, 4, stream.id, block[4:]) + data)
    assert (message(stream), stream.metadata["name"]) == (b"ab", "value")


def test_a_member_may_keep_its_table_of_headers(peer: Peer) -> None:
    streams = [peer.call() for _ in range(3)]
    peer.h2.encoder = type(peer.h2.encoder)()
    streams[0].close()
    for stream in streams:
        peer.h2.send_headers(stream.id, [*GRPC, ("name", "value")])
    peer.settle()
    assert [it.metadata.get("name") for it in streams] == [None, "value", "value"]


def test_a_request_obeys_both_windows(peer: Peer) -> None:
    def received() -> int:
        return sum(len(event.data) for event in peer.seen(events.DataReceived))

    peer.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1000})
    peer.settle()
    stream = peer.call(bytes(100_000))
    assert received() == 1000
    peer.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 3000})
    peer.settle()
    assert received() == 3000
    peer.h2.increment_flow_control_window(200_000, stream.id)
    peer.settle()
    assert received() == 65_535
    peer.h2.increment_flow_control_window(200_000)
    peer.settle()
    assert received() == 100_005
    assert peer.seen(events.StreamEnded)


def test_only_an_unfinished_call_is_reset(peer: Peer) -> None:
    finished, reset, unfinished = peer.call(), peer.call(), peer.call()
    peer.h2.send_headers(finished.id, GRPC + OK, end_stream=True)
    peer.h2.reset_stream(reset.id)
    peer.h2.ping(b"12345678")
    peer.settle()
    assert peer.seen(events.PingAckReceived)
    for stream in (finished, reset, unfinished, unfinished):
        stream.close()
    peer.loop.turn(0)
    assert peer.socket.recv(1000) == frame(3, 0, unfinished.id, ErrorCodes.CANCEL.to_bytes(4))


def test_only_a_call_that_was_not_processed_may_be_repeated(peer: Peer) -> None:
    begun, refused, served, dropped = (peer.call() for _ in range(4))
    peer.h2.send_headers(begun.id, GRPC)
    for stream in (begun, refused):
        peer.h2.reset_stream(stream.id, ErrorCodes.REFUSED_STREAM)
    peer.settle(frame(7, 0, 0, served.id.to_bytes(4) + bytes(4)))
    for stream in (begun, refused, dropped):
        with pytest.raises(errors.Unavailable) as raised:
            message(stream)
        assert isinstance(raised.value, errors.NotApplied) == (stream is not begun)
    peer.h2.send_headers(served.id, GRPC)
    peer.h2.send_data(served.id, bytes(5))
    peer.settle()
    assert message(served) == b""


def test_the_limit_of_streams_retires_the_connection(peer: Peer) -> None:
    peer.h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 1})
    peer.call()
    with pytest.raises(errors.Spent):
        peer.call()
    assert peer.connection.is_retired


@pytest.mark.parametrize(
    "raw",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        frame(0, 0, 1, bytes(5)),
        frame(1, 4, 1, b"\xff"),
        frame(1, 4 | 8, 1, b"\5"),
        frame(1, 0, 1, b"") + frame(6, 0, 0, bytes(8)),
        frame(1, 0, 1, bytes(60_000)) + frame(9, 0, 1, bytes(60_000)),
        frame(9, 4, 1, b""),
        frame(4, 0, 0, b"\0"),
        frame(4, 0, 0, b"\0\5" + bytes(4)),
        frame(7, 0, 0, b""),
    ],
    ids=lambda raw: raw[:10].hex(),
)
def test_a_malformed_frame_leaves_a_call_in_doubt(peer: Peer, raw: bytes) -> None:
    stream = peer.call()
    peer.settle(raw)
    with pytest.raises(errors.Unavailable) as raised:
        message(stream)
    assert not isinstance(raised.value, errors.NotApplied)
    assert peer.connection.is_retired
