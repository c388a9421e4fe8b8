"""A server whose answers a test chooses, for exact orders of messages.

By itself it answers only Open, logins, probes, the calls for a writer's lease, and while `renews`,
`explains` and `closes` are set, Ping, Explain and Close. A try of the name `marker` gets Busy,
which proves that both sides have read all earlier messages.
"""

import itertools
import queue
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import grpc
from google.protobuf.text_format import MessageToString

from gateway import Gateway, Methods
from http_server import HttpServer
from inbox import Inbox, now
from messages import etcd, holdfast

MARKER = "marker"
# The usual obstacle of a wait.
HOLDER: dict[str, Any] = {"owner": "the-holder", "label": "its-label", "token": 1}
ENDPOINTS = 2
MAX_CALLS = 64
KEY_METHODS = ("Range", "Put", "DeleteRange", "Txn")
# Seconds.
HEARTBEAT = 1
WRITER_TTL = 60
# On a busy machine, the probe of an unused member must not overtake that of the client's own.
UNUSED_MEMBER_DELAY = 0.7
FINAL = ("holdfast-write-final", "1")


@dataclass
class Status:
    """The end of a call. `reason` is the name of a `holdfast.v1.Reason`."""

    code: grpc.StatusCode
    reason: str = ""
    text: str = "holdfast: scripted failure"
    # Whether it ends a numbered write.
    is_final: bool = False

    def apply(self, context: grpc.ServicerContext, *, is_numbered: bool = False) -> None:
        trailers = [("holdfast-reason", self.reason)] if self.reason else []
        context.set_trailing_metadata((*trailers, *[FINAL] * (self.is_final and is_numbered)))
        context.set_code(self.code)
        context.set_details(self.text)


NO_LEADER = Status(grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
SESSION_ENDED = Status(grpc.StatusCode.FAILED_PRECONDITION, "SESSION_ENDED")
SUPERSEDED = Status(grpc.StatusCode.FAILED_PRECONDITION, "SUPERSEDED")
UNAUTHENTICATED = Status(
    grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED", "etcdserver: invalid auth token"
)
STALE_TOKEN = Status(
    grpc.StatusCode.FAILED_PRECONDITION,
    "STALE_TOKEN",
    "holdfast: stale fencing token",
    is_final=True,
)


def obstacle(enter: Any, holder: Mapping[str, Any] = HOLDER) -> dict[str, Any]:
    """The fields of Busy, for the first name of the request."""
    return {"id": enter.id, "name": enter.wants[0].name, "holder": holder, "position": 1}


class Stream:
    """One call of `Locks/Session`. `first` is its Open or Attach."""

    def __init__(self, endpoint: int, metadata: dict[str, Any], first: Any, ttl: int) -> None:
        self.endpoint = endpoint
        self.metadata = metadata
        self.kind: str = first.WhichOneof("request")
        self.first = getattr(first, self.kind)
        self.ttl = ttl
        self.is_attached = False
        # The address of its connection at the client.
        self.peer = ""
        # When its first message has arrived, and whether an earlier stream has had the same Attach.
        self.at = now()
        self.is_racer = False
        self.has_ended = threading.Event()
        # The ids of the Pings that the server has answered by itself.
        self.renewed: set[int] = set()
        # The ids of the requests that are queued.
        self.waiting: set[int] = set()
        self.requests: Inbox[Any] = Inbox()
        self.responses: queue.SimpleQueue[bytes | Status] = queue.SimpleQueue()

    def expect(self, kind: str) -> Any:
        request = self.requests.take(f"the client's {kind}", lambda it: it.HasField(kind))
        return getattr(request, kind)

    def received(self, kind: str) -> list[Any]:
        return [getattr(it, kind) for it in self.requests.history() if it.HasField(kind)]

    def left(self) -> list[int]:
        return [leave.id for leave in self.received("leave")]

    def send(self, kind: str, **fields: Any) -> None:
        print(f"{now():.3f} endpoint {self.endpoint} sends {kind} {fields}")
        if kind == "queued":
            self.waiting.add(fields["id"])
        elif kind in ("granted", "lost", "left"):
            self.waiting.discard(fields["id"])
        self.responses.put(holdfast("SessionResponse")(**{kind: fields}).SerializeToString())

    def queue(self, enter: Any, token: int, holder: Mapping[str, Any] = HOLDER) -> None:
        """Sends Queued, with an obstacle if the Enter has asked for it."""
        fields = {"obstacle": obstacle(enter, holder)} if enter.explain else {}
        self.send("queued", id=enter.id, token=token, **fields)

    def grant(
        self, enter: Any, token: int, slot: int = 0, floor: int | None = None, **fields: Any
    ) -> None:
        places = [
            {
                "name": want.name,
                "key": want.name + b"/1.%d" % enter.id,
                "weight": want.weight,
                "limit": want.limit,
                "slot": slot if want.limit > 1 else 0,
                "floor": floor if floor and want.limit > 1 else token,
            }
            for want in sorted(enter.wants, key=lambda want: want.name)
        ]
        self.send("granted", id=enter.id, token=token, revision=token, places=places, **fields)

    def attached(self) -> None:
        """Ends the answer to Attach."""
        self.is_attached = True
        self.send("attached", lease=self.first.lease, epoch=self.first.epoch, ttl_seconds=self.ttl)

    def end(self, status: Status) -> None:
        print(f"{now():.3f} endpoint {self.endpoint} ends the stream: {status}")
        self.responses.put(status)


class Write(NamedTuple):
    lease: int
    number: int
    slot: int = 0
    abandoned: int = 0


@dataclass
class KeyCall:
    """A call of etcd's KV service or of `once`, or a report of losses, which waits for `answer`."""

    method: str
    request: Any
    metadata: dict[str, Any]
    endpoint: int
    answers: "queue.SimpleQueue[tuple[Status | None, int]]" = field(
        default_factory=queue.SimpleQueue
    )

    def fences(self, header: str) -> list[bytes]:
        """The value of this header, in its text and its binary form."""
        values = [
            self.metadata[name] for name in (header, f"{header}-bin") if name in self.metadata
        ]
        return [value.encode() if isinstance(value, str) else value for value in values]

    @property
    def write(self) -> "Write | None":
        """The identity of a numbered write."""
        text = self.metadata.get("holdfast-write")
        return Write(*map(int, text.split("."))) if text else None

    def answer(self, status: Status | None = None, checked: int = 1) -> None:
        self.answers.put((status, checked))


class Server:
    """Several endpoints of one imagined cluster."""

    def __init__(self, endpoints: int = ENDPOINTS, *, speaks_json: bool = False) -> None:
        # Sessions that name another one are refused.
        self.cluster = "1-1"
        self.renews = True
        self.explains = True
        self.closes = True
        # The passwords that log in. None accepts any.
        self.passwords: set[str] | None = None
        # While these are cleared, such calls get no answer.
        self.accepts_sessions = threading.Event()
        self.answers_logins = threading.Event()
        self.names_cluster = threading.Event()
        self._answer_all()
        # So many of the first logins never get an answer.
        self.hanging_logins = 0
        self.unanswered_peers: set[str] = set()
        # The peer of each question for the cluster.
        self.askers: list[str] = []
        # The endpoint of each Session call, before its first message.
        self.session_calls: Inbox[int] = Inbox()
        # Overrides the TTL that Open asks for.
        self.ttl: int | None = None
        self.streams: Inbox[Stream] = Inbox()
        self.key_calls: Inbox[KeyCall] = Inbox()
        self.reports: Inbox[KeyCall] = Inbox()
        # If it is set, each report gets this answer at once.
        self.report_status: Status | None = None
        # If it is set, OpenWriter gets this answer.
        self.writer_status: Status | None = None
        # The lease in each request of OpenWriter, and the writers' leases that have not ended.
        self.writer_calls: list[int] = []
        self.writers: set[int] = set()
        # The endpoint of each probe.
        self.probes: Inbox[int] = Inbox()
        # These endpoints answer no probe, and send no heartbeat.
        self.stalled: set[int] = set()
        self.logins: list[Any] = []
        self.login_calls: list[grpc.ServicerContext] = []
        self.login_peers: list[str] = []
        self.violations: list[str] = []
        self._leases = itertools.count(0x7000_0000_0000_0001)
        self._ttl_of: dict[int, int] = {}
        # By their lease and id.
        self._enters: dict[tuple[int, int], Any] = {}
        self._endpoint_of_keys: int | None = None
        self._attaches: dict[tuple[int, int], Stream] = {}
        # The connections that may carry a password.
        self._confirmed_peers: set[str] = set()
        self._gateway = Gateway(lambda: self.cluster, self.violations)
        self._servers = ExitStack()
        # Loaded now, so that no answer waits for protoc.
        holdfast("SessionRequest")
        listen = self._listen_for_json if speaks_json else self._listen_for_grpc
        self.endpoints = [f"http://127.0.0.1:{listen(it)}" for it in range(endpoints)]

    def _methods(self, endpoint: int) -> Methods:
        jobs, keys = partial(self._job_call, endpoint), partial(self._key_call, endpoint)
        return {
            "holdfast.v1.Locks/Session": partial(self._session, endpoint),
            "holdfast.v1.Locks/Get": self._get,
            "holdfast.v1.Keys/OpenWriter": self._open_writer,
            "holdfast.v1.Losses/Report": partial(self._report, endpoint),
            "etcdserverpb.Auth/Authenticate": self._authenticate,
            "etcdserverpb.Lease/LeaseRevoke": self._revoke,
            **{f"holdfast.v1.Jobs/{it}": partial(jobs, it) for it in ("Begin", "Finish")},
            **{f"etcdserverpb.KV/{it}": partial(keys, it) for it in KEY_METHODS},
        }

    def _listen_for_json(self, endpoint: int) -> int:
        server = HttpServer(partial(self._gateway.handle, endpoint, self._methods(endpoint)))
        self._servers.callback(server.close)
        return int(server.port)

    def _listen_for_grpc(self, endpoint: int) -> int:
        unary, stream = grpc.unary_unary_rpc_method_handler, grpc.stream_stream_rpc_method_handler
        services: dict[str, dict[str, Any]] = defaultdict(dict)
        for name, handler in self._methods(endpoint).items():
            service, method = name.split("/")
            services[service][method] = (stream if method == "Session" else unary)(handler)
        server = grpc.server(
            ThreadPoolExecutor(MAX_CALLS),
            handlers=[grpc.method_handlers_generic_handler(*it) for it in services.items()],
            # The real server does not limit HTTP/2 pings, and shares no port.
            options=[("grpc.http2.max_ping_strikes", 0), ("grpc.so_reuseport", 0)],
        )
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self._servers.callback(lambda: server.stop(None).wait())
        return port

    def _answer_all(self) -> None:
        self.accepts_sessions.set()
        self.answers_logins.set()
        self.names_cluster.set()

    def stop(self) -> None:
        self._answer_all()
        self._servers.close()

    def accept(self, kind: str) -> Stream:
        """The next stream that is no racer, which must begin with `open` or `attach`."""
        stream = self.streams.take(f"a stream with {kind}", lambda it: not it.is_racer)
        assert stream.kind == kind, f"expected {kind}, got {stream.kind}"
        return stream

    def accept_racer(self) -> Stream:
        return self.streams.take("the same Attach on another stream", lambda it: it.is_racer)

    def _get(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        if holdfast("GetRequest").FromString(request).name:
            self.violations.append("the client has read a lock, instead of sending Explain")
        else:
            self._name_cluster(context)
        return b""

    def _name_cluster(self, context: grpc.ServicerContext) -> None:
        self.askers.append(context.peer())
        if not self.names_cluster.is_set():
            self.unanswered_peers.add(context.peer())
        self.names_cluster.wait()
        self._confirmed_peers.add(context.peer())
        self._refuse_as_foreign(context)

    def _refuse_as_foreign(self, context: grpc.ServicerContext) -> None:
        context.set_trailing_metadata((("holdfast-cluster", self.cluster),))
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "another cluster")

    def _authenticate(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        if context.peer() not in self._confirmed_peers:
            self.violations.append("a password was sent before the member had named its cluster")
        self.login_calls.append(context)
        self.login_peers.append(context.peer())
        login = etcd("AuthenticateRequest").FromString(request)
        self.logins.append(login)
        has_ended = threading.Event()
        if context in self.login_calls[: self.hanging_logins] and context.add_callback(
            has_ended.set
        ):
            has_ended.wait()
        self.answers_logins.wait()
        if self.passwords is not None and login.password not in self.passwords:
            text = "etcdserver: authentication failed, invalid user ID or password"
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
        response = etcd("AuthenticateResponse")(token=f"secret-token-{len(self.logins)}")
        return bytes(response.SerializeToString())

    def _open_writer(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        lease = holdfast("OpenWriterRequest").FromString(request).lease
        self.writer_calls.append(lease)
        if self.writer_status:
            self.writer_status.apply(context)
            return b""
        if lease not in self.writers:
            self.writers.add(lease := next(self._leases))
        response = holdfast("OpenWriterResponse")(lease=lease, ttl_seconds=WRITER_TTL)
        return bytes(response.SerializeToString())

    def _revoke(self, request: bytes, _: grpc.ServicerContext) -> bytes:
        self.writers.discard(etcd("LeaseRevokeRequest").FromString(request).ID)
        return b""

    def _is_used(self, endpoint: int) -> bool:
        streams = (it for it in self.streams.history() if not it.has_ended.is_set())
        return endpoint in (self._endpoint_of_keys, *(it.endpoint for it in streams))

    def _probe(self, endpoint: int, context: grpc.ServicerContext) -> None:
        if "token" in dict(context.invocation_metadata()):
            self.violations.append("a probe has a token")
        self.probes.put(endpoint)
        if not self.stalled and not self._is_used(endpoint):
            self.accepts_sessions.wait()
            time.sleep(UNUSED_MEMBER_DELAY)
        while endpoint in self.stalled and context.is_active():
            time.sleep(0.05)

    def _report(self, endpoint: int, request: bytes, context: grpc.ServicerContext) -> bytes:
        if context.peer() not in (stream.peer for stream in self.streams.history()):
            self.violations.append("a report has a connection of its own")
        message = holdfast("ReportLossesRequest").FromString(request)
        call = KeyCall("Report", message, dict(context.invocation_metadata()), endpoint)
        if self.report_status or not context.add_callback(call.answer):
            call.answer(self.report_status)
        self.reports.put(call)
        status, _ = call.answers.get()
        if status:
            status.apply(context)
        return b""

    def _await_answer(
        self, endpoint: int, method: str, request: Any, context: grpc.ServicerContext
    ) -> None:
        call = KeyCall(method, request, dict(context.invocation_metadata()), endpoint)
        self._endpoint_of_keys = endpoint
        if (write := call.write) and not 0 <= write.abandoned < write.number:
            self.violations.append(f"a write abandons itself: {write}")
        if not context.add_callback(partial(call.answer, NO_LEADER)):
            return
        self.key_calls.put(call)
        status, checked = call.answers.get()
        if status:
            status.apply(context, is_numbered=bool(write))
        else:
            fences = [("holdfast-fence-checked", str(checked))] if checked else []
            context.send_initial_metadata((*fences, *[FINAL] * bool(write)))

    def _job_call(
        self, endpoint: int, method: str, encoded: bytes, context: grpc.ServicerContext
    ) -> bytes:
        """There is no record, so each holder begins the first attempt."""
        request = holdfast("AttemptRequest").FromString(encoded)
        self._await_answer(endpoint, method, request, context)
        begun = {"verdict": "WORK", "attempt": 1} if method == "Begin" and request.token else {}
        return bytes(holdfast("BeginResponse")(**begun).SerializeToString())

    def _key_call(
        self, endpoint: int, method: str, encoded: bytes, context: grpc.ServicerContext
    ) -> bytes:
        request = etcd(f"{method}Request").FromString(encoded)
        if method == "Range" and request.key == b"\0" and request.count_only:
            self._probe(endpoint, context)
        else:
            self._await_answer(endpoint, method, request, context)
        response = etcd(f"{method}Response")(header={"revision": 1})
        if method == "Txn":
            response.succeeded = True
            for operation in request.success:
                kind = operation.WhichOneof("request").replace("request", "response")
                getattr(response.responses.add(), kind).SetInParent()
        return bytes(response.SerializeToString())

    def _session(
        self, endpoint: int, encoded: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        self.session_calls.put(endpoint)
        self.accepts_sessions.wait()
        metadata = dict(context.invocation_metadata())
        if metadata["holdfast-cluster"] != self.cluster:
            self._refuse_as_foreign(context)
        self._confirmed_peers.add(context.peer())
        context.send_initial_metadata(())
        requests = _decode(endpoint, encoded)
        first = next(requests, None)
        if first is None:
            return
        if first.HasField("open"):
            lease = next(self._leases)
            ttl = self._ttl_of[lease] = self.ttl or first.open.ttl_seconds
            stream = Stream(endpoint, metadata, first, ttl)
            stream.is_attached = True
            stream.send("attached", lease=lease, epoch=1, ttl_seconds=ttl)
        else:
            lease = first.attach.lease
            stream = Stream(endpoint, metadata, first, self._ttl_of[lease])
            attach = lease, first.attach.epoch
            stream.is_racer = self._attaches.setdefault(attach, stream) is not stream
        stream.peer = context.peer()
        threading.Thread(target=self._read, args=(stream, lease, requests), daemon=True).start()
        self.streams.put(stream)
        while isinstance(response := self._next_response(stream), bytes):
            yield response
        response.apply(context)

    def _next_response(self, stream: Stream) -> bytes | Status:
        while True:
            try:
                return stream.responses.get(timeout=HEARTBEAT)
            except queue.Empty:
                is_due = stream.is_attached and stream.waiting
                is_wanted = stream.metadata.get("holdfast-heartbeat") == "true"
                if is_due and is_wanted and stream.endpoint not in self.stalled:
                    return b""

    def _read(self, stream: Stream, lease: int, requests: Iterator[Any]) -> None:
        for request in requests:
            kind = request.WhichOneof("request")
            if not stream.is_attached or kind in ("open", "attach"):
                self.violations.append(f"{kind} was sent out of order")
            if kind == "enter" and request.enter.wants[0].name == MARKER.encode():
                stream.send("busy", id=request.enter.id, name=MARKER.encode(), position=1)
                continue
            if kind == "enter":
                self._enters[lease, request.enter.id] = request.enter
            if kind == "explain" and self.explains and request.explain.id in stream.waiting:
                stream.send("explained", **obstacle(self._enters[lease, request.explain.id]))
            if kind == "ping" and self.renews:
                stream.renewed.add(request.ping.id)
                stream.send("renewed", ping_id=request.ping.id)
            stream.requests.put(request)
            if kind == "close" and self.closes:
                stream.send("closed")
                break
        stream.requests.close()
        stream.has_ended.set()
        stream.responses.put(Status(grpc.StatusCode.OK, text=""))


def _decode(endpoint: int, encoded: Iterator[bytes]) -> Iterator[Any]:
    try:
        for message in encoded:
            request = holdfast("SessionRequest").FromString(message)
            text = MessageToString(request, as_one_line=True)
            print(f"{now():.3f} endpoint {endpoint} receives {text[:500]}")
            yield request
    except grpc.RpcError:
        print(f"{now():.3f} endpoint {endpoint}: the client has cancelled its stream")
