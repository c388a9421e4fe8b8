"""gRPC calls on one HTTP/2 connection. They raise only `HoldfastError`."""

import logging
import socket
import ssl
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from typing import Self, TypeVar

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes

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
#: A member without a leader then refuses the call, so that another one is tried.
NEEDS_LEADER = ("hasleader", "true")

_LARGEST_ANSWER_BYTES = 64 << 20
#: A member can send this much on a stream whose messages are not read.
_STREAM_WINDOW_BYTES = 1 << 20
#: This window is given back without regard to readers, so no stream can stall another.
_CONNECTION_WINDOW_BYTES = 1 << 30
#: h2 spends more time on each frame than on its bytes, and the default is 16 KiB.
_LARGEST_FRAME_BYTES = 1 << 18
_READ_BYTES = 1 << 16
_FRAME_HEAD_BYTES, _MESSAGE_HEAD_BYTES = 9, 5
_GOAWAY = 7
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

# This part of h2 logs each header at DEBUG: with the login's token, and on the thread that renews.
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
        #: When it has last received any byte, and any part of a response but a probe's.
        self.heard_at, self.answered_at = loop.time(), -inf
        #: As `answered_at`, without refusals, which a member without a quorum also sends.
        self.served_at = -inf
        self.streams: dict[int, Stream] = {}
        #: The streams with unsent bytes.
        self.sending: dict[Stream, None] = {}
        self.h2 = H2Connection(
            H2Configuration(
                header_encoding="latin-1",
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
            )
        )
        self._socket = connected
        self._unsent, self._received = bytearray(), bytearray()
        self.h2.initiate_connection()
        self.h2.update_settings(
            {
                SettingCodes.INITIAL_WINDOW_SIZE: _STREAM_WINDOW_BYTES,
                SettingCodes.MAX_FRAME_SIZE: _LARGEST_FRAME_BYTES,
            }
        )
        self.h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES)
        loop.sockets[connected] = self._on_ready

    def has_cluster(self) -> bool:
        """Whether its calls name a cluster, instead of asking for one."""
        return self.cluster != QUESTION

    def unanswered_bytes(self) -> int:
        return sum(stream.unanswered_bytes for stream in self.streams.values())

    def open(self, method: str, metadata: Metadata = ()) -> "Stream":
        """Starts a call, which the end of a `with` block cancels."""
        headers = [
            (":method", "POST"),
            (":scheme", "https" if self.endpoint.tls else "http"),
            (":authority", self.endpoint.address),
            (":path", method),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", "holdfast-python"),
            ("holdfast-cluster", self.cluster),
            *metadata,
        ]
        # The limit of open streams is reached, or their ids are used up.
        with suppress(H2Error):
            if not self.is_retired:
                stream = Stream(self, self.h2.get_next_available_stream_id())
                self.h2.send_headers(stream.id, headers)
                self.streams[stream.id] = stream
                return stream
        self.retire()
        raise errors.Spent("the connection takes no more calls")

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
            self._unsent += self.h2.data_to_send()
            if self._unsent:
                del self._unsent[: self._socket.send(self._unsent)]
        except _WOULD_BLOCK:
            pass
        except (OSError, H2Error) as error:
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
            for frame in self._frames():
                # h2 would refuse all that follows, although the earlier calls continue.
                if frame[3] == _GOAWAY:
                    self._go_away(int.from_bytes(frame[_FRAME_HEAD_BYTES:][:4]))
                    continue
                for event in self.h2.receive_data(frame):
                    if stream := self.streams.get(getattr(event, "stream_id", 0)):
                        stream.handle(event)
            if self.h2.inbound_flow_control_window < _CONNECTION_WINDOW_BYTES // 2:
                self.h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES // 2)
        except _WOULD_BLOCK:
            pass
        except (OSError, H2Error, ValueError) as error:
            self._close(str(error))

    def _frames(self) -> Iterable[bytes]:
        while len(self._received) >= _FRAME_HEAD_BYTES:
            length = int.from_bytes(self._received[:3])
            if length > self.h2.max_inbound_frame_size:
                raise OSError("the response is not HTTP/2: check the port, and http:// or https://")
            if len(self._received) < (size := _FRAME_HEAD_BYTES + length):
                # On a slow link, a whole frame can take longer than a call's patience.
                if stream := self.streams.get(int.from_bytes(self._received[5:_FRAME_HEAD_BYTES])):
                    stream.note_news()
                return
            yield bytes(memoryview(self._received)[:size])
            del self._received[:size]

    def _go_away(self, last_served: int) -> None:
        self.retire()
        for stream in self.streams.values():
            if stream.id > last_served:
                stream.end(errors.Spent("the connection takes no more calls"))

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
        #: False if ending it early would leave a write in doubt for good.
        self.is_repeatable = True
        self.is_probe = False
        self.changes = Changes()
        self._unsent, self._received = bytearray(), bytearray()
        self._messages: deque[Buffer] = deque()
        #: The size of what it has sent since the last part of a response.
        self.unanswered_bytes = 0
        self._unacknowledged = 0
        self._is_last = self._has_ended = self._has_news = False
        self._error: HoldfastError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        connection = self._connection
        connection.streams.pop(self.id, None)
        connection.sending.pop(self, None)
        if (state := connection.h2.streams.get(self.id)) and not state.closed:
            with suppress(H2Error):
                connection.h2.reset_stream(self.id, ErrorCodes.CANCEL)
        connection.flush_soon()

    def send(self, message: bytes, is_last: bool = False) -> None:
        self._unsent += len(message).to_bytes(_MESSAGE_HEAD_BYTES)
        self._unsent += message
        self.unanswered_bytes += len(message)
        self._is_last = is_last
        self._connection.sending[self] = None
        self._connection.flush_soon()

    async def exchange(self, request: object, kind: type[M], patience: float = inf) -> M:
        """Sends the only request, and returns the only answer."""
        self.send(_codec.encode(request), is_last=True)
        answer = await self.next(patience)
        if not await self._connection.loop.until(self.changes, lambda: self._has_ended, patience):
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
                connection.h2.increment_flow_control_window(self._unacknowledged, self.id)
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
        h2 = self._connection.h2
        while self._unsent and not self._has_ended:
            room = min(h2.local_flow_control_window(self.id), h2.max_outbound_frame_size)
            if room <= 0:
                return False
            part = bytes(memoryview(self._unsent)[:room])
            del self._unsent[:room]
            h2.send_data(self.id, part, end_stream=self._is_last and not self._unsent)
        return True

    def handle(self, event: events.Event) -> None:
        match event:
            case _ if self._has_ended:
                pass
            case events.DataReceived():
                self._unacknowledged += event.flow_controlled_length
                self._receive(event.data)
            case events.ResponseReceived() | events.TrailersReceived():
                self.metadata.update((str(name), str(value)) for name, value in event.headers)
                self.changes.notify()
                if not self.metadata.get("content-type", "").startswith("application/grpc"):
                    self.end(_status.error(self.metadata, self._connection.has_cluster()))
            case events.StreamEnded():
                self.note_news(is_message=False)
                self.end(_status.error(self.metadata, self._connection.has_cluster()))
            # A call whose answer has begun was processed, whatever the code of the reset.
            case events.StreamReset(error_code=ErrorCodes.REFUSED_STREAM) if not self.metadata:
                self._connection.retire()
                self.end(errors.Spent("the connection takes no more calls"))
            case events.StreamReset():
                self.end(errors.Unavailable("the stream was reset"))

    def _receive(self, data: bytes) -> None:
        received = self._received
        received += data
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

    def note_news(self, *, is_message: bool = True) -> None:
        self._has_news, self.unanswered_bytes = True, 0
        if not self.is_probe:
            self._connection.answered_at = self._connection.heard_at
            if is_message:
                self._connection.served_at = self._connection.heard_at
        self.changes.notify()
