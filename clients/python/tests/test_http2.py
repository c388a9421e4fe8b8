"""One connection, with the test in the member's place."""

import socket

from holdfast_client._http2 import Connection
from holdfast_client._loop import Loop
from holdfast_client._settings import Endpoint


def test_a_part_of_a_frame_is_a_sign_of_life() -> None:
    loop, (own, member) = Loop(), socket.socketpair()
    with own, member:
        connection = Connection(loop, Endpoint("a:2379", False), own, (socket.AF_INET, ()))
        stream, news = connection.open("/method"), []
        stream.changes.listeners.add(lambda: news.append(True))
        head_of_data = (1000).to_bytes(3) + bytes(2) + stream.id.to_bytes(4)
        member.sendall(head_of_data + bytes(10))
        loop.sockets[own]()
        assert news
        assert not stream.is_answered()
