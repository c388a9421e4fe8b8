"""Proxies that do more than forward: they balance connections, break a call, or delay one."""

import itertools
import re
import socket
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress

from cluster import Proxy
from inbox import PATIENCE

# From RFC 9113.
FRAME_HEAD_BYTES = 9
PREFACE_BYTES = 24
DATA, HEADERS, RST_STREAM, GOAWAY = 0, 1, 3, 7
NO_ERROR, PROTOCOL_ERROR, REFUSED_STREAM, LAST_ERROR_CODE = 0, 1, 7, 13
END_STREAM = 1
# An AttemptRequest with the id 1 and a lease, as protobuf or as JSON.
WITH_LOCK = re.compile(rb'\x12\x011\x18|\{(?=.*"id": ?"MQ==")(?=.*"lease": ?"?[1-9])')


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


class Inspector(Proxy):
    """Forwards plain HTTP in pieces: the frames of HTTP/2, or whatever arrives in HTTP/1.1."""

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if self.refuses:
                return
            with socket.create_connection(self._target) as member:
                link = Link(client, member)
                threading.Thread(target=self._serve_answers, args=[link], daemon=True).start()
                try:
                    self._copy_requests(link)
                finally:
                    member.shutdown(socket.SHUT_RDWR)

    def _serve_answers(self, link: "Link") -> None:
        with suppress(OSError):
            self._copy_answers(link)
            link.client.shutdown(socket.SHUT_WR)

    def _copy_requests(self, link: "Link") -> None:
        raise NotImplementedError

    def _copy_answers(self, link: "Link") -> None:
        raise NotImplementedError


class Link:
    """One connection of an `Inspector`. In HTTP/1.1, it has only the stream 1."""

    def __init__(self, client: socket.socket, member: socket.socket) -> None:
        self.client, self.member = client, member
        for end in (client, member):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.is_framed = client.recv(3, socket.MSG_PEEK | socket.MSG_WAITALL) == b"PRI"
        if self.is_framed:
            member.sendall(client.recv(PREFACE_BYTES, socket.MSG_WAITALL))
        # By stream, what replaces its answer.
        self.endings: dict[int, bytes] = {}
        self._writing = threading.Lock()

    def pieces(self, source: socket.socket) -> Iterator[bytes]:
        while piece := _read_frame(source) if self.is_framed else source.recv(1 << 16):
            yield piece

    def stream_of(self, piece: bytes) -> int:
        return int.from_bytes(piece[5:FRAME_HEAD_BYTES]) if self.is_framed else 1

    def is_of_kind(self, piece: bytes, kind: int) -> bool:
        return not self.is_framed or piece[3] == kind

    def body_with(self, pattern: re.Pattern[bytes], piece: bytes) -> bytes:
        """Empty unless this piece of a request has a body that matches."""
        body = piece[FRAME_HEAD_BYTES:] if self.is_framed else piece.rpartition(b"\r\n\r\n")[2]
        return body if self.is_of_kind(piece, DATA) and pattern.search(body) else b""

    def answer(self, piece: bytes) -> None:
        with self._writing:
            self.client.sendall(piece)


def pattern_of(field: str) -> re.Pattern[bytes]:
    """Finds a whole field of bytes, in protobuf or in JSON."""
    forms = (field.encode(), b'"%s"' % b64encode(field.encode()))
    return re.compile(b"|".join(map(re.escape, forms)))


class Breaker(Inspector):
    """Ends the first call with a given field by itself. In HTTP/1.1, it closes the connection."""

    def __init__(self, target: str) -> None:
        self._plan: tuple[re.Pattern[bytes], int, int, bool] | None = None
        self.broken = 0
        # The body of the latest call that was broken.
        self.request = b""
        # The kind of the first frame of an answer that the client does not get.
        self.breaks_at = HEADERS
        # Runs when the member has answered a broken call, before the client can repeat it.
        self.before_break: Callable[[], object] = bool
        super().__init__(target)

    def break_call(
        self, field: str | re.Pattern[bytes], kind: int, code: int, *, is_processed: bool
    ) -> None:
        """The client gets a frame of this kind, after the member's work or in place of it."""
        self._plan = (
            pattern_of(field) if isinstance(field, str) else field,
            kind,
            code,
            is_processed,
        )

    def _copy_requests(self, link: Link) -> None:
        withheld = None
        for piece in link.pieces(link.client):
            plan, stream = self._plan, link.stream_of(piece)
            if plan and (body := link.body_with(plan[0], piece)):
                _, kind, code, is_processed = plan
                self._plan = None
                self.broken += 1
                self.request = body
                ending = _ending(kind, code, stream, is_processed) if link.is_framed else b""
                if is_processed:
                    link.endings[stream] = ending
                elif link.is_framed:
                    withheld = stream
                    link.answer(ending)
                else:
                    return
            if stream != withheld:
                link.member.sendall(piece)

    def _copy_answers(self, link: Link) -> None:
        for piece in link.pieces(link.member):
            stream = link.stream_of(piece)
            if link.is_of_kind(piece, self.breaks_at) and stream in link.endings:
                self.before_break()
                # No more can follow, because later headers may refer to these.
                link.answer(link.endings[stream])
                return
            link.answer(piece)


class Delayer(Inspector):
    """Keeps one request back until `deliver`, and closes its client's connection."""

    def __init__(self, target: str, field: str, passing: int = 0) -> None:
        """So many requests with this field pass before it."""
        self._pattern, self._passing = pattern_of(field), passing
        self.caught, self._released, self._answered = (threading.Event() for _ in range(3))
        # Whether it then closes all connections, and refuses new ones.
        self.causes_outage = False
        self._late: tuple[Link, int] | None = None
        super().__init__(target)

    def deliver(self) -> None:
        """Returns when the member has answered the late request."""
        assert self.caught.is_set() and not self._answered.is_set()
        self._released.set()
        assert self._answered.wait(PATIENCE.get())

    def _copy_requests(self, link: Link) -> None:
        for piece in link.pieces(link.client):
            if link.body_with(self._pattern, piece):
                self._passing -= 1
                if self._passing == -1:
                    self._delay(link, piece)
                    return
            link.member.sendall(piece)

    def _delay(self, link: Link, piece: bytes) -> None:
        self._late, self.refuses = (link, link.stream_of(piece)), self.causes_outage
        for client in self.accepted.copy() if self.causes_outage else [link.client]:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
        self.caught.set()
        self._released.wait(PATIENCE.get())
        link.member.sendall(
            piece[:4] + bytes([END_STREAM]) + piece[5:] if link.is_framed else piece
        )
        self._answered.wait(PATIENCE.get())

    def _copy_answers(self, link: Link) -> None:
        for piece in link.pieces(link.member):
            if link.is_of_kind(piece, HEADERS) and self._late == (link, link.stream_of(piece)):
                self._answered.set()
            with suppress(OSError):
                link.answer(piece)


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
                if WITH_LOCK.search(data):
                    self.has_start.set()
                    self.passes_start.wait()
                member.sendall(data)
            member.shutdown(socket.SHUT_RDWR)


def _read_frame(source: socket.socket) -> bytes:
    head = source.recv(FRAME_HEAD_BYTES, socket.MSG_WAITALL)
    size = int.from_bytes(head[:3])
    return head + source.recv(size, socket.MSG_WAITALL) if size else head


def _ending(kind: int, code: int, stream: int, is_processed: bool) -> bytes:
    payload = code.to_bytes(4)
    if kind == GOAWAY:
        last_processed = stream if is_processed else max(stream - 2, 0)
        payload = last_processed.to_bytes(4) + payload
        stream = 0
    return len(payload).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + payload
