"""The scripted server's methods in JSON, with `Channels` in place of `Locks/Session`.

A Listen with its Sends becomes one call of `Locks/Session`, so each scenario binds both transports.
"""

import json
import queue
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from uuid import uuid4

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from http_server import Exchange, Headers
from messages import holdfast, method

Code = grpc.StatusCode
# By their full names. They take and return encoded messages, as those of a server of gRPC do.
Methods = Mapping[str, Callable[[Any, Any], Any]]

ETCD_ROUTES = {
    "/v3/kv/range": "etcdserverpb.KV/Range",
    "/v3/kv/put": "etcdserverpb.KV/Put",
    "/v3/kv/deleterange": "etcdserverpb.KV/DeleteRange",
    "/v3/kv/txn": "etcdserverpb.KV/Txn",
    "/v3/lease/revoke": "etcdserverpb.Lease/LeaseRevoke",
    "/v3/auth/authenticate": "etcdserverpb.Auth/Authenticate",
}
HTTP_STATUS = {
    Code.INVALID_ARGUMENT: 400,
    Code.FAILED_PRECONDITION: 400,
    Code.UNAUTHENTICATED: 401,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.DEADLINE_EXCEEDED: 504,
}
PLAIN_HEADERS = ("holdfast-cluster", "holdfast-fence", "holdfast-write")
PREFIX = "grpc-metadata-"
JSON = ("content-type", "application/json")
PROBE = b"\n\x01\0H\x01"
MOST_COMMANDS = 1024


class AbortedError(Exception):
    pass


class Context:
    """The part of `grpc.ServicerContext` that the scripted server uses."""

    def __init__(self, exchange: Exchange, endpoint: int) -> None:
        self._exchange, self._endpoint = exchange, endpoint
        self.code, self.details = Code.OK, ""
        self.headers: Headers = ()
        self.trailers: dict[str, str] = {}
        self.add_callback = exchange.at_end

    def invocation_metadata(self) -> Iterator[tuple[str, str | bytes]]:
        for name, value in self._exchange.headers.items():
            if name == "authorization":
                yield "token", value.removeprefix("Bearer ")
            elif name.startswith((PREFIX, *PLAIN_HEADERS)):
                is_binary = name.endswith("-bin")
                yield name.removeprefix(PREFIX), b64decode(value + "==") if is_binary else value

    def peer(self) -> str:
        """In HTTP/1.1, a pool of sockets takes the place of a connection."""
        return self._exchange.connection or f"pool {self._endpoint}"

    def is_active(self) -> bool:
        return not self._exchange.has_ended

    def send_initial_metadata(self, metadata: Headers) -> None:
        self.headers = [(PREFIX + name, value) for name, value in metadata]

    def set_trailing_metadata(self, metadata: Headers) -> None:
        self.trailers = dict(metadata)

    def set_code(self, code: Code) -> None:
        self.code = code

    def set_details(self, details: str) -> None:
        self.details = details

    def abort(self, code: Code, details: str) -> None:
        self.code, self.details = code, details
        raise AbortedError

    def error(self) -> dict[str, object]:
        reason = {"reason": it} if (it := self.trailers.get("holdfast-reason")) else {}
        return {"error": self.details, "code": self.code.value[0], "message": self.details} | reason

    def refuse(self) -> None:
        if cluster := self.trailers.get("holdfast-cluster"):
            body = {"error": "unavailable", "message": f"this member belongs to {cluster}"}
            _respond(self._exchange, 503, [("holdfast-cluster", cluster)], body)
        else:
            headers = [(PREFIX + name, value) for name, value in self.trailers.items()]
            _respond(self._exchange, HTTP_STATUS.get(self.code, 500), headers, self.error())


class Channel:
    def __init__(self, methods: Methods) -> None:
        # Those of the member that serves it.
        self.methods = methods
        self.commands: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self.received = 0


class Gateway:
    """One for all endpoints, because any of them accepts a Send."""

    def __init__(self, cluster: Callable[[], str], violations: list[str]) -> None:
        self._cluster, self._violations = cluster, violations
        self._channels: dict[str, Channel] = {}
        self._sending = threading.Lock()

    def handle(self, endpoint: int, methods: Methods, exchange: Exchange) -> None:
        context, name = (
            Context(exchange, endpoint),
            ETCD_ROUTES.get(exchange.path, exchange.path[1:]),
        )
        try:
            if (cluster := exchange.headers.get("holdfast-cluster")) == "?":
                methods["holdfast.v1.Locks/Get"](b"", context)
            elif cluster not in (None, self._cluster()):
                context.set_trailing_metadata([("holdfast-cluster", self._cluster())])
                context.refuse()
            elif name == "holdfast.v1.Channels/Listen":
                self._listen(methods, exchange, context)
            elif name == "holdfast.v1.Channels/Send":
                self._send(exchange, context)
            elif name in methods:
                _call(name, methods, exchange, context)
            else:
                context.abort(Code.UNIMPLEMENTED, f"unknown route {exchange.path}")
        except AbortedError:
            context.refuse()
        except Exception as error:
            self._violations.append(f"{exchange.path} has failed: {error!r}")
            raise

    def _listen(self, methods: Methods, exchange: Exchange, context: Context) -> None:
        id, channel = uuid4().hex, Channel(methods)
        channel.commands.put(_parse(exchange, holdfast("SessionRequest")).SerializeToString())
        self._channels[id] = channel

        def close() -> None:
            del self._channels[id]
            channel.commands.put(None)

        if not exchange.at_end(close):
            return
        first = {"channel": id}
        commands = iter(channel.commands.get, None)
        for response in methods["holdfast.v1.Locks/Session"](commands, context):
            if first:
                exchange.begin(200, [JSON])
            exchange.write(_line(response, first))
            first = {}
        if context.code != Code.OK and first:
            raise AbortedError
        if first:
            exchange.begin(200, [JSON])
        if context.code != Code.OK:
            exchange.write(json.dumps({"error": context.error()}).encode() + b"\n")
        exchange.write(b"")

    def _send(self, exchange: Exchange, context: Context) -> None:
        request = _parse(exchange, holdfast("SendRequest"))
        if not (channel := self._channels.get(request.channel)):
            context.set_trailing_metadata([("holdfast-reason", "SUPERSEDED")])
            context.abort(Code.FAILED_PRECONDITION, "holdfast: the stream has ended")
        assert channel
        assert "authorization" not in exchange.headers
        assert len(request.commands) <= MOST_COMMANDS
        with self._sending:
            assert not request.commands or request.offset <= channel.received, "a gap"
            for command in request.commands[max(channel.received - request.offset, 0) :]:
                channel.commands.put(command.SerializeToString())
                channel.received += 1
        if request.probe:
            channel.methods["etcdserverpb.KV/Range"](PROBE, context)
        if context.code != Code.OK:
            raise AbortedError
        _respond(exchange, 200, (), {})


def _call(name: str, methods: Methods, exchange: Exchange, context: Context) -> None:
    request, response = method(name)
    encoded = methods[name](_parse(exchange, request).SerializeToString(), context)
    if context.code != Code.OK:
        raise AbortedError
    _respond(exchange, 200, context.headers, _to_json(response.FromString(encoded)))


def _parse(exchange: Exchange, kind: Any) -> Any:
    return ParseDict(json.loads(exchange.body or "{}"), kind())


def _to_json(message: Any) -> dict[str, Any]:
    later = {"of_a_later_release": [{"n": 1.5}, None]} if len(UnknownFieldSet(message)) else {}
    return MessageToDict(message, preserving_proto_field_name=True) | later


def _line(encoded: bytes, fields: dict[str, str]) -> bytes:
    try:
        response = _to_json(holdfast("SessionResponse").FromString(encoded))
    except DecodeError:
        return b'{"result":{"responses":[{"lost":\n'
    return json.dumps({"result": {**fields, "responses": [response]}}).encode() + b"\n"


def _respond(exchange: Exchange, status: int, headers: Headers, body: object) -> None:
    exchange.begin(status, [JSON, *headers])
    exchange.write(json.dumps(body).encode())
    exchange.write(b"")
