"""Proxies that do more than forward: they balance connections, break a call, or delay one."""

import itertools
import socket
import threading
from contextlib import suppress

from cluster import Proxy

# From RFC 9113.
FRAME_HEAD_BYTES = 9
PREFACE_BYTES = 24
DATA, HEADERS, RST_STREAM, GOAWAY = 0, 1, 3, 7
NO_ERROR, PROTOCOL_ERROR, REFUSED_STREAM, LAST_ERROR_CODE = 0, 1, 7, 13
# In an AttemptRequest: the id 1, and the tag of the lease.
WITH_LOCK = "\x12\x011\x18"


class Balancer(Proxy):
    """Gives each connection to the next of its backends."""

    def __init__(self, *backends: Proxy) -> None:
        self._turns = itertools.cycle(backends)
        super().__init__(backends[0].url)

    def balance(self, *backends: Proxy) -> None:
        """Closes all connections. Later ones go to these backends."""
        self._turns = itertools.cycle(backends)
        self.lead_to(backends[0].url)

    def _serve(self, client: socket.socket) -> None:
        address = ("127.0.0.1", next(self._turns).port)
        with client, suppress(OSError), socket.create_connection(address) as backend:
            back = threading.Thread(target=self._copy, args=(backend, client), daemon=True)
            back.start()
            self._copy(client, backend)
            back.join()


class Breaker(Proxy):
    """Forwards plain HTTP/2, but ends the first call that contains a given text by itself."""

    def __init__(self, target: str) -> None:
        self._member = ("127.0.0.1", int(target.split(":")[2]))
        self._plan: tuple[bytes, int, int, bool] | None = None
        self._writing = threading.Lock()
        self.broken = 0
        # The content of the frame at which the latest call was broken.
        self.request = b""
        # The kind of the first frame of an answer that the client does not get.
        self.breaks_at = HEADERS
        super().__init__(target)

    def break_call(self, text: str, kind: int, code: int, *, is_processed: bool) -> None:
        """The client gets a frame of this kind, after the member's work or in place of it."""
        self._plan = text.encode(), kind, code, is_processed

    def _serve(self, client: socket.socket) -> None:
        # By stream, the frames that replace answers.
        endings: dict[int, bytes] = {}
        with client, suppress(OSError), socket.create_connection(self._member) as member:
            for end in (client, member):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            arguments = (client, member, endings)
            threading.Thread(target=self._copy_answers, args=arguments, daemon=True).start()
            try:
                self._copy_requests(*arguments)
            finally:
                member.shutdown(socket.SHUT_RDWR)

    def _copy_requests(
        self, client: socket.socket, member: socket.socket, endings: dict[int, bytes]
    ) -> None:
        member.sendall(client.recv(PREFACE_BYTES, socket.MSG_WAITALL))
        withheld = None
        while frame := _read_frame(client):
            plan, stream = self._plan, _stream_of(frame)
            if plan and frame[3] == DATA and plan[0] in frame:
                _, kind, code, is_processed = plan
                self._plan = None
                self.broken += 1
                self.request = frame[FRAME_HEAD_BYTES:]
                ending = _ending(kind, code, stream, is_processed)
                if is_processed:
                    endings[stream] = ending
                else:
                    withheld = stream
                    with self._writing:
                        client.sendall(ending)
            if stream != withheld:
                member.sendall(frame)

    def _copy_answers(
        self, client: socket.socket, member: socket.socket, endings: dict[int, bytes]
    ) -> None:
        with suppress(OSError):
            while frame := _read_frame(member):
                stream = _stream_of(frame)
                if frame[3] == self.breaks_at and stream in endings:
                    # No more can follow, because later headers may refer to these.
                    with self._writing:
                        client.sendall(endings[stream])
                    break
                with self._writing:
                    client.sendall(frame)
            client.shutdown(socket.SHUT_WR)


class StartDelay(Proxy):
    """Delays the start of id 1 of the job `a` until `passes_start` is set. Needs plain text."""

    def __init__(self, target: str) -> None:
        self._member = ("127.0.0.1", int(target.split(":")[2]))
        self.has_start, self.passes_start = threading.Event(), threading.Event()
        super().__init__(target)

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(self._member) as member:
            threading.Thread(target=self._copy, args=(member, client), daemon=True).start()
            while data := client.recv(1 << 16):
                if WITH_LOCK.encode() in data:
                    self.has_start.set()
                    self.passes_start.wait()
                member.sendall(data)
            member.shutdown(socket.SHUT_RDWR)


def _read_frame(source: socket.socket) -> bytes:
    head = source.recv(FRAME_HEAD_BYTES, socket.MSG_WAITALL)
    size = int.from_bytes(head[:3])
    return head + source.recv(size, socket.MSG_WAITALL) if size else head


def _stream_of(frame: bytes) -> int:
    return int.from_bytes(frame[5:FRAME_HEAD_BYTES])


def _ending(kind: int, code: int, stream: int, is_processed: bool) -> bytes:
    payload = code.to_bytes(4)
    if kind == GOAWAY:
        last_processed = stream if is_processed else max(stream - 2, 0)
        payload = last_processed.to_bytes(4) + payload
        stream = 0
    return len(payload).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + payload
