"""A connection for gRPC with TLS and a login, which sends and receives only when it is told to."""

import select
import socket
import ssl
import struct
import sys
from collections import defaultdict, deque
from contextlib import suppress
from urllib.parse import urlsplit

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from members import PATIENCE_SECONDS, ROOT, Cluster

sys.path.append(str(ROOT / "clients/python/src"))
from holdfast_client import _codec
from holdfast_client._messages import AuthenticateRequest, AuthenticateResponse

# Whether a message is compressed, and its length.
MESSAGE_HEAD = struct.Struct(">BI")
READ_BYTES = 1 << 16


class Connection:
    def __init__(self, cluster: Cluster, member: int) -> None:
        address = urlsplit(cluster.state["endpoints"][member])
        cluster.trust.set_alpn_protocols(["h2"])
        plain = socket.create_connection((address.hostname, address.port or 0), PATIENCE_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = cluster.trust.wrap_socket(plain, server_hostname=address.hostname)
        cluster.callback(self._socket.close)
        # Probes of the cluster use HTTP/1.
        cluster.trust.set_alpn_protocols(["http/1.1"])
        self._socket.setblocking(False)
        self._http = H2Connection(H2Configuration(header_encoding="ascii"))
        self._http.initiate_connection()
        self._headers = [
            *((":method", "POST"), (":scheme", "https"), (":authority", address.netloc)),
            *(("content-type", "application/grpc"), ("te", "trailers")),
        ]
        self._partial: dict[int, bytes] = defaultdict(bytes)
        self._received: dict[int, deque[bytes]] = defaultdict(deque)
        login = AuthenticateRequest(cluster.state["user"], cluster.state["password"])
        call = self.call("/etcdserverpb.Auth/Authenticate", login)
        self._headers.append(("token", _codec.decode(AuthenticateResponse, self.wait(call)).token))

    def open(self, method: str) -> int:
        stream = self._http.get_next_available_stream_id()
        self._http.send_headers(stream, [(":path", method), *self._headers])
        return stream

    def send(self, stream: int, *messages: bytes, ends: bool = False) -> None:
        """They share a frame, which leaves with the next `flush`."""
        data = b"".join(MESSAGE_HEAD.pack(0, len(it)) + it for it in messages)
        self._http.send_data(stream, data, end_stream=ends)

    def call(self, method: str, request: object) -> int:
        stream = self.open(method)
        self.send(stream, _codec.encode(request), ends=True)
        return stream

    def flush(self) -> None:
        self._socket.sendall(self._http.data_to_send())

    def take(self, stream: int) -> bytes | None:
        """The next message, if it has arrived. Raises if any call has failed."""
        with suppress(ssl.SSLWantReadError):
            while not self._received[stream]:
                data = self._socket.recv(READ_BYTES)
                if not data:
                    raise ConnectionError("the member has closed the connection")
                for event in self._http.receive_data(data):
                    self._handle(event)
        return self._received[stream].popleft() if self._received[stream] else None

    def wait(self, stream: int) -> bytes:
        """The next message of a member that runs freely."""
        self.flush()
        readable = select.poll()
        readable.register(self._socket, select.POLLIN)
        while (message := self.take(stream)) is None:
            if not readable.poll(1000 * PATIENCE_SECONDS):
                raise TimeoutError("the member does not answer")
        self.flush()
        return message

    def _handle(self, event: events.Event) -> None:
        match event:
            case events.DataReceived(stream_id=stream, data=data):
                self._http.acknowledge_received_data(event.flow_controlled_length, stream)
                self._partial[stream] = self._split(self._partial[stream] + data, stream)
            case events.ResponseReceived(headers=fields) | events.TrailersReceived(headers=fields):
                if {str(name): str(value) for name, value in fields}.get("grpc-status", "0") != "0":
                    raise RuntimeError(f"a call has failed: {fields}")
            case events.StreamReset() | events.ConnectionTerminated():
                raise RuntimeError(f"a call has failed: {event}")

    def _split(self, data: bytes, stream: int) -> bytes:
        """Queues the whole messages, and returns the rest."""
        while len(data) >= MESSAGE_HEAD.size:
            end = MESSAGE_HEAD.size + MESSAGE_HEAD.unpack_from(data)[1]
            if end > len(data):
                break
            self._received[stream].append(data[MESSAGE_HEAD.size : end])
            data = data[end:]
        return data
