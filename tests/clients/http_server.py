"""A plain server of HTTP/1.1 and HTTP/2 on one port, which notices when a client hangs up."""

import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from http.client import parse_headers

import h2.config
import h2.connection
import h2.events
import h2.exceptions

Headers = Iterable[tuple[str, str]]


class Exchange:
    """One request, and the means to respond. Whatever is sent after its end is dropped."""

    def __init__(self, path: str, headers: Headers, connection: str | None) -> None:
        self.path = path
        self.headers = {name.lower(): value for name, value in headers}
        self.body = b""
        # The client's address, if its calls share a connection.
        self.connection = connection
        self.has_ended = False
        self._callbacks: list[Callable[[], object]] = []
        self._lock = threading.Lock()

    def at_end(self, callback: Callable[[], object]) -> bool:
        """Returns False if it has already ended."""
        with self._lock:
            if not self.has_ended:
                self._callbacks.append(callback)
            return not self.has_ended

    def end(self) -> None:
        with self._lock:
            self.has_ended, callbacks, self._callbacks = True, self._callbacks, []
        for callback in callbacks:
            callback()

    def begin(self, status: int, headers: Headers) -> None:
        raise NotImplementedError

    def write(self, data: bytes) -> None:
        """Empty data ends the response."""
        raise NotImplementedError


class _Chunked(Exchange):
    client: socket.socket

    def begin(self, status: int, headers: Headers) -> None:
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
        self._send(f"HTTP/1.1 {status} -\r\n{lines}transfer-encoding: chunked\r\n\r\n".encode())

    def write(self, data: bytes) -> None:
        self._send(b"%x\r\n%s\r\n" % (len(data), data))

    def _send(self, data: bytes) -> None:
        with suppress(OSError):
            self.client.sendall(data)


class _Multiplexer:
    """A connection of HTTP/2."""

    def __init__(self, client: socket.socket) -> None:
        self.client = client
        config = h2.config.H2Configuration(client_side=False, header_encoding="utf-8")
        self.state = h2.connection.H2Connection(config)
        self.changed = threading.Condition()
        self.change(self.state.initiate_connection)

    def change(self, action: Callable[[], object]) -> None:
        with self.changed, suppress(OSError, h2.exceptions.ProtocolError):
            action()
            self.changed.notify_all()
            self.client.sendall(self.state.data_to_send())


class _Framed(Exchange):
    link: _Multiplexer
    id: int

    def begin(self, status: int, headers: Headers) -> None:
        head = [(":status", str(status)), *headers]
        self.link.change(lambda: self.link.state.send_headers(self.id, head))

    def write(self, data: bytes) -> None:
        state, size = self.link.state, self.link.state.max_outbound_frame_size

        def send() -> None:
            for start in range(0, len(data), size):
                part = data[start : start + size]
                while not self.has_ended and state.local_flow_control_window(self.id) < len(part):
                    self.link.changed.wait(0.1)
                state.send_data(self.id, part)
                self.link.client.sendall(state.data_to_send())

        self.link.change(send if data else lambda: state.end_stream(self.id))


class HttpServer:
    """Calls `handle` on a thread of its own for each request."""

    def __init__(self, handle: Callable[[Exchange], None]) -> None:
        self._handle = handle
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        exchanges: dict[int, Exchange] = {}
        with client, suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            is_framed = client.recv(3, socket.MSG_PEEK | socket.MSG_WAITALL) == b"PRI"
            (self._read_frames if is_framed else self._read_requests)(client, exchanges)
        for exchange in exchanges.values():
            exchange.end()

    def _start(self, exchange: Exchange) -> None:
        def run() -> None:
            try:
                self._handle(exchange)
            finally:
                exchange.end()

        threading.Thread(target=run, daemon=True).start()

    def _read_requests(self, client: socket.socket, exchanges: dict[int, Exchange]) -> None:
        with client.makefile("rb") as source:
            while line := source.readline():
                exchange = _Chunked(line.split()[1].decode(), parse_headers(source).items(), None)
                exchange.client = client
                exchange.body = source.read(int(exchange.headers.get("content-length", 0)))
                exchanges[0] = exchange
                self._start(exchange)

    def _read_frames(self, client: socket.socket, exchanges: dict[int, Exchange]) -> None:
        link, peer = _Multiplexer(client), str(client.getpeername())
        while data := client.recv(1 << 16):
            with link.changed:
                events = link.state.receive_data(data)
                for event in events:
                    if isinstance(event, h2.events.DataReceived):
                        size = event.flow_controlled_length
                        link.state.acknowledge_received_data(size, event.stream_id)
                link.change(bool)
            for event in events:
                match event:
                    case h2.events.RequestReceived(stream_id=id, headers=headers):
                        exchanges[id] = exchange = _Framed(dict(headers)[":path"], headers, peer)
                        exchange.link, exchange.id = link, id
                    case h2.events.DataReceived(stream_id=id, data=part):
                        exchanges[id].body += part
                    case h2.events.StreamEnded(stream_id=id):
                        self._start(exchanges[id])
                    case h2.events.StreamReset(stream_id=id) if id in exchanges:
                        exchanges[id].end()
