"""gRPC calls on one HTTP/2 connection (RFC 9113). They raise only `HoldfastError`.

A client that only makes calls needs few of the protocol's states. The package `h2` tracks them all,
which costs more CPU than all the rest of a call. Both sides compress headers without a dynamic
table, so equal headers have equal bytes, and `hpack` converts them only once.
"""

import logging
import socket
import ssl
import struct
from collections import deque
from functools import lru_cache
from math import inf
from typing import Self, TypeVar

import hpack

from . import _codec, _status
from . import _errors as errors
from ._codec import Buffer
from ._dial import Address
from ._errors import HoldfastError
from ._loop import Loop
from ._settings import Endpoint
from ._waiting import Changes

M = TypeVar("M")
Metadata = tuple[tuple[str, str], ...]

#: In place of a cluster's name. A member refuses such a call with the name of its own.
QUESTION = "?"

_LARGEST_ANSWER_BYTES = 64 << 20
#: A member can send this much on a stream whose messages are not read.
_STREAM_WINDOW_BYTES = 1 << 20
#: This window is given back without regard to readers, so no stream can stall another.
_CONNECTION_WINDOW_BYTES = 1 << 30
#: Each frame costs more time than its bytes, and the default is 16 KiB.
_LARGEST_FRAME_BYTES = 1 << 18
_LARGEST_HEADERS_BYTES = _READ_BYTES = 1 << 16
_MESSAGE_HEAD_BYTES = 5
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

#: A frame begins with its length and type in one number, its flags, and its stream.
_HEAD, _SETTING = struct.Struct(">IBI"), struct.Struct(">HI")
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW, _CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
_END_STREAM, _ACK, _END_HEADERS, _PADDED, _PRIORITY = 1, 1, 4, 8, 32
_TABLE_SIZE, _ENABLE_PUSH, _MOST_STREAMS, _WINDOW_SIZE, _FRAME_SIZE = 1, 2, 3, 4, 5
_REFUSED_STREAM, _CANCEL = 7, 8
_LAST_ID, _FIRST_WINDOW_BYTES = 2**31 - 1, 65_535
#: Reduces the dynamic table of the requests' headers to nothing.
_NO_TABLE = b"\x20"

# hpack logs each header at DEBUG: with the login's token, and on the thread that renews.
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda _: False)


class Connection:
    def __init__(
        self, loop: Loop, endpoint: Endpoint, connected: socket.socket, address: Address
    ) -> None:
        self.loop, self.endpoint, self.address = loop, endpoint, address
        #: The cluster that its calls are meant for, and whether that has answered on it.
        self.cluster, self.is_verified = QUESTION, False
        #: Whether it takes no more calls. It closes after the last.
        self.is_retired = False
        self.heard_at = loop.time()
        self.streams: dict[int, Stream] = {}
        #: The streams with unsent bytes.
        self.sending: dict[Stream, None] = {}
        #: The member's settings, and how many bytes it still accepts on all streams together.
        self.limits = {
            _MOST_STREAMS: _LAST_ID,
            _WINDOW_SIZE: _FIRST_WINDOW_BYTES,
            _FRAME_SIZE: 1 << 14,
        }
        self.window = _FIRST_WINDOW_BYTES
        self._socket, self._decoder = connected, hpack.Decoder()
        self._unsent, self._received = bytearray(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), bytearray()
        self._next_id, self._unacknowledged = 1, 0
        #: The flags, stream and bytes of headers whose last frame has not arrived.
        self._headers: tuple[int, int, bytes] | None = None
        own = {
            _TABLE_SIZE: 0,
            _ENABLE_PUSH: 0,
            _WINDOW_SIZE: _STREAM_WINDOW_BYTES,
            _FRAME_SIZE: _LARGEST_FRAME_BYTES,
        }
        self.put(_SETTINGS, 0, 0, b"".join(_SETTING.pack(*it) for it in own.items()))
        self.put(_WINDOW, 0, 0, _CONNECTION_WINDOW_BYTES.to_bytes(4))
        loop.sockets[connected] = self._on_ready

    def has_cluster(self) -> bool:
        """Whether its calls name a cluster, instead of asking for one."""
        return self.cluster != QUESTION

    def open(self, method: str, metadata: Metadata = ()) -> "Stream":
        """Starts a call, which the end of a `with` block cancels."""
        id, is_full = self._next_id, len(self.streams) >= self.limits[_MOST_STREAMS]
        if self.is_retired or is_full or id > _LAST_ID:
            self.retire()
            raise errors.Spent("the connection takes no more calls")
        headers = (
            (":method", "POST"),
            (":scheme", "https" if self.endpoint.tls else "http"),
            (":authority", self.endpoint.address),
            (":path", method),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", "holdfast-python"),
            ("holdfast-cluster", self.cluster),
            *metadata,
        )
        block = _NO_TABLE * (id == 1) + b"".join(map(_encode_header, headers))
        kind, size = _HEADERS, self.limits[_FRAME_SIZE]
        while len(block) > size:
            self.put(kind, 0, id, block[:size])
            kind, block = _CONTINUATION, block[size:]
        self.put(kind, _END_HEADERS, id, block)
        self._next_id += 2
        stream = self.streams[id] = Stream(self, id)
        return stream

    def put(self, kind: int, flags: int, id: int, payload: Buffer) -> None:
        """Appends a frame to the next write."""
        self._unsent += _HEAD.pack(len(payload) << 8 | kind, flags, id)
        self._unsent += payload

    async def call(self, method: str, request: object, kind: type[M], *more: tuple[str, str]) -> M:
        with self.open(method, more) as stream:
            return await stream.exchange(request, kind)

    def leave_loop(self) -> None:
        """Ends all activity on the present thread. It must have no calls."""
        self.loop.sockets.pop(self._socket, None)
        self.loop.writing.discard(self._socket)
        self.loop.flushes.pop(self._flush, None)

    def join_loop(self, loop: Loop) -> None:
        """Continues after `leave_loop`, on the calling thread."""
        self.loop, self.heard_at = loop, loop.time()
        if self._socket.fileno() >= 0:
            loop.sockets[self._socket] = self._on_ready
            self.flush_soon()

    def retire(self) -> None:
        self.is_retired = True
        self.flush_soon()

    def flush_soon(self) -> None:
        self.loop.flushes[self._flush] = None

    def _flush(self) -> None:
        if self._socket not in self.loop.sockets:
            return
        excused = self.loop.excused
        try:
            self.sending = {stream: None for stream in self.sending if not stream.write()}
            if self._unsent:
                del self._unsent[: self._socket.send(self._unsent)]
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            # What has arrived may say which calls were not served, or why TLS has failed.
            self._read()
            self._close(str(error))
            return
        (self.loop.writing.add if self._unsent else self.loop.writing.discard)(self._socket)
        self.loop.time()
        if self.is_retired and not self.streams:
            self._close("")
        elif self.loop.excused > excused:
            # The write has cost the GIL for so long that its answer is probably there.
            heard_at = self.heard_at
            self._read()
            if self.heard_at != heard_at:
                # A window may have opened, or a ping needs its answer.
                self.flush_soon()

    def _on_ready(self) -> None:
        self._read()
        self.flush_soon()

    def _read(self) -> None:
        try:
            # A large buffer is dear, so only the rest of a frame gets one.
            size = _READ_BYTES + (_LARGEST_FRAME_BYTES if self._received else 0)
            if not (data := self._socket.recv(size)):
                raise OSError("the connection was closed")
            self.heard_at = self.loop.time()
            self._received += data
            if size := self._read_frames(self._received):
                self._received = self._received[size:]
        except _WOULD_BLOCK:
            pass
        except (OSError, ValueError, struct.error, hpack.HPACKError) as error:
            self._close(str(error))

    def _read_frames(self, received: bytearray) -> int:
        """Handles the complete frames, and returns their size."""
        at = 0
        while (start := at + _HEAD.size) <= len(received):
            length_and_kind, flags, id = _HEAD.unpack_from(received, at)
            if (length := length_and_kind >> 8) > _LARGEST_FRAME_BYTES:
                raise OSError("the response is not HTTP/2: check the port, and http:// or https://")
            if start + length > len(received):
                # On a slow link, a whole frame can take longer than a call's patience.
                if stream := self.streams.get(id):
                    stream.note_news()
                break
            at = start + length
            payload = memoryview(received)[start:at]
            self._handle(length_and_kind & 0xFF, flags, id & _LAST_ID, payload)
        return at

    def _handle(self, kind: int, flags: int, id: int, payload: memoryview) -> None:
        stream = self.streams.get(id)
        if kind in (_HEADERS, _CONTINUATION) or self._headers:
            self._read_headers(kind, flags, id, payload)
        elif kind == _DATA:
            self._unacknowledged += len(payload)
            if self._unacknowledged >= _CONNECTION_WINDOW_BYTES // 2:
                self.put(_WINDOW, 0, 0, self._unacknowledged.to_bytes(4))
                self._unacknowledged = 0
            if stream:
                stream.receive_data(flags, payload)
        elif kind == _RESET and stream:
            stream.receive_reset(int.from_bytes(payload))
        elif kind == _WINDOW and (sender := stream if id else self):
            sender.window += int.from_bytes(payload) & _LAST_ID
        elif kind == _SETTINGS and not flags & _ACK:
            self.limits.update(it for it in _SETTING.iter_unpack(payload) if it[0] in self.limits)
            if not 1 << 14 <= self.limits[_FRAME_SIZE] < 1 << 24:
                raise OSError("the member's size of frames is invalid")
            self.put(_SETTINGS, _ACK, 0, b"")
        elif kind == _PING and not flags & _ACK:
            self.put(_PING, _ACK, 0, payload)
        elif kind == _GOAWAY:
            self.retire()
            last_served = struct.unpack_from(">I", payload)[0] & _LAST_ID
            for stream in self.streams.values():
                if stream.id > last_served:
                    stream.end(errors.Spent("the connection takes no more calls"))

    def _read_headers(self, kind: int, flags: int, id: int, payload: memoryview) -> None:
        if kind == _HEADERS and not self._headers:
            priority_bytes = 5 if flags & _PRIORITY else 0
            first_flags, block = flags, bytes(_unpadded(flags, payload)[priority_bytes:])
        elif kind == _CONTINUATION and self._headers and self._headers[1] == id:
            first_flags, block = self._headers[0], self._headers[2] + payload
        else:
            raise OSError("the frames of some headers are out of order")
        if len(block) > _LARGEST_HEADERS_BYTES:
            raise OSError(f"some headers have more than {_LARGEST_HEADERS_BYTES} bytes")
        self._headers = None if flags & _END_HEADERS else (first_flags, id, block)
        if not self._headers:
            # Until the member has given its table up, even the headers of a closed call change it.
            has_table = self._decoder.header_table_size
            headers = _decode_headers(block, self._decoder) if has_table else _decode_alone(block)
            if stream := self.streams.get(id):
                stream.receive_headers(first_flags, headers)

    def _close(self, why: str) -> None:
        self.is_retired = True
        self.loop.sockets.pop(self._socket, None)
        self.loop.writing.discard(self._socket)
        self._socket.close()
        for stream in self.streams.values():
            stream.end(errors.Unavailable(why))


class Stream:
    """One call."""

    def __init__(self, connection: Connection, id: int) -> None:
        self._connection, self.id = connection, id
        #: The headers and trailers of the answer.
        self.metadata: dict[str, str] = {}
        #: Whether ending it early would leave a write in doubt.
        self.writes = False
        self.changes = Changes()
        #: How many bytes the member still accepts, beyond the first window of its settings.
        self.window = 0
        self._unsent, self._received = bytearray(), bytearray()
        self._messages: deque[Buffer] = deque()
        self._unacknowledged = 0
        self._is_last = self._has_ended = self._has_news = False
        #: Whether the member has ended its half, and whether it has reset both.
        self._is_complete = self._is_reset = False
        self._error: HoldfastError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        connection = self._connection
        connection.sending.pop(self, None)
        is_over = self._is_reset or (self._is_complete and self._is_last and not self._unsent)
        if connection.streams.pop(self.id, None) and not is_over:
            connection.put(_RESET, 0, self.id, _CANCEL.to_bytes(4))
        connection.flush_soon()

    def send(self, message: bytes, is_last: bool = False) -> None:
        self._unsent += len(message).to_bytes(_MESSAGE_HEAD_BYTES)
        self._unsent += message
        self._is_last = is_last
        self._connection.sending[self] = None
        self._connection.flush_soon()

    async def exchange(self, request: object, kind: type[M], patience: float = inf) -> M:
        """Sends the only request, and returns the only answer."""
        self.send(_codec.encode(request), is_last=True)
        answer = await self.next(patience)
        loop = self._connection.loop
        if not (
            self._has_ended or await loop.until(self.changes, lambda: self._has_ended, patience)
        ):
            raise errors.Silent("no response in time")
        if self._error:
            raise self._error
        return _codec.decode(kind, answer)

    def is_answered(self) -> bool:
        """Whether `next` would not wait."""
        return bool(self._messages) or self._has_ended

    async def accepted(self, patience: float) -> None:
        """Waits for the headers of the answer, before any request is sent."""
        self._connection.flush_soon()
        loop = self._connection.loop
        if not await loop.until(self.changes, lambda: self.metadata or self._has_ended, patience):
            raise errors.Silent("no response in time")
        if self._has_ended:
            raise self._error or errors.Unavailable("the stream has ended")

    async def next(self, patience: float = inf) -> Buffer:
        """Returns the next message. Raises `Silent` after `patience` seconds without a byte."""
        connection = self._connection
        while not self._messages:
            if self._has_ended:
                raise self._error or errors.Unavailable("the stream has ended")
            if self._unacknowledged >= _STREAM_WINDOW_BYTES // 2:
                connection.put(_WINDOW, 0, self.id, self._unacknowledged.to_bytes(4))
                connection.flush_soon()
                self._unacknowledged = 0
            self._has_news = False
            if not await connection.loop.until(self.changes, lambda: self._has_news, patience):
                raise errors.Silent("no response in time")
        return self._messages.popleft()

    def end(self, error: HoldfastError | None) -> None:
        if not self._has_ended:
            self._has_ended, self._has_news, self._error = True, True, error
            self.changes.notify()

    def write(self) -> bool:
        """Passes on as much as the member's windows allow. Returns whether that was all."""
        connection, limits = self._connection, self._connection.limits
        while self._unsent and not self._has_ended:
            room = min(connection.window, limits[_WINDOW_SIZE] + self.window, limits[_FRAME_SIZE])
            if (size := min(room, len(self._unsent))) <= 0:
                return False
            flags = _END_STREAM if self._is_last and size == len(self._unsent) else 0
            connection.put(_DATA, flags, self.id, self._unsent[:size])
            del self._unsent[:size]
            connection.window -= size
            self.window -= size
        return True

    def receive_headers(self, flags: int, headers: dict[str, str]) -> None:
        if not self._has_ended:
            self.metadata.update(headers)
            self.changes.notify()
            is_grpc = self.metadata.get("content-type", "").startswith("application/grpc")
            if flags & _END_STREAM or not is_grpc:
                self._end_with_status(flags)

    def receive_reset(self, code: int) -> None:
        self._is_reset = True
        # A call whose answer has begun was processed, whatever the code of the reset.
        if code == _REFUSED_STREAM and not self.metadata and not self._has_ended:
            self._connection.retire()
            self.end(errors.Spent("the connection takes no more calls"))
        self.end(errors.Unavailable("the stream was reset"))

    def receive_data(self, flags: int, payload: memoryview) -> None:
        if self._has_ended:
            return
        if not self.metadata:
            raise OSError("a response has no headers")
        self._unacknowledged += len(payload)
        received = self._received
        received += _unpadded(flags, payload)
        while len(received) >= _MESSAGE_HEAD_BYTES:
            size = _MESSAGE_HEAD_BYTES + int.from_bytes(received[:_MESSAGE_HEAD_BYTES])
            if size > _LARGEST_ANSWER_BYTES:
                self.end(errors.TooLarge(f"a response has more than {_LARGEST_ANSWER_BYTES} bytes"))
            if len(received) < size:
                break
            # Each copy of a large message would need fresh memory, which costs more than the copy.
            if len(received) == size:
                message, received = received, bytearray()
            else:
                message = received[:size]
                del received[:size]
            del message[:_MESSAGE_HEAD_BYTES]
            self._messages.append(message)
        self._received = received
        self.note_news()
        if flags & _END_STREAM:
            self._end_with_status(flags)

    def _end_with_status(self, flags: int) -> None:
        self._is_complete = bool(flags & _END_STREAM)
        self.end(_status.error(self.metadata, self._connection.has_cluster()))

    def note_news(self) -> None:
        self._has_news = True
        self.changes.notify()


def _unpadded(flags: int, payload: memoryview) -> memoryview:
    if not flags & _PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise OSError("a frame is shorter than its padding")
    return payload[1 : len(payload) - payload[0]]


@lru_cache(256)
def _encode_header(header: tuple[str, str]) -> bytes:
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*header)], huffman=False)


def _decode_headers(block: bytes, decoder: hpack.Decoder) -> dict[str, str]:
    pairs = decoder.decode(block, raw=True)
    return {str(name, "latin-1"): str(value, "latin-1") for name, value in pairs}


@lru_cache(32)
def _decode_alone(block: bytes) -> dict[str, str]:
    return _decode_headers(block, hpack.Decoder())
