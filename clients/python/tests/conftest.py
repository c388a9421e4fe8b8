"""A member in this process that grants every name except "busy"."""

import os
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, NamedTuple, TypeVar, get_args

import grpc
import pytest

from holdfast_client import _attempts, _codec
from holdfast_client import _messages as pb

R = TypeVar("R")

#: Seconds. Only a failing test waits so long.
PATIENCE = 60
#: The lease for numbered writes.
WRITER = 9
#: The holder of the lock "busy".
HOLDER = pb.Place(3, "rival", label="order\n7")


class Failure(NamedTuple):
    code: grpc.StatusCode
    text: str
    reason: str = ""
    is_final: bool = False

    def apply(self, context: Any) -> None:
        trailers = {"holdfast-reason": self.reason, "holdfast-write-final": "1" * self.is_final}
        context.set_trailing_metadata([it for it in trailers.items() if it[1]])
        context.abort(self.code, self.text)


TIMED_OUT = Failure(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")


class Put(NamedTuple):
    request: pb.PutRequest
    metadata: dict[str, Any]

    @property
    def number(self) -> str | None:
        return self.metadata.get("holdfast-write")


class Member:
    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.received: SimpleQueue[object] = SimpleQueue()
        #: The shards of each worker. By default it has all, and None is a member of 0.9.0.
        self.shards: Collection[int] | None = range(10_000)
        #: The TTL that it grants, and the metadata of each Session call.
        self.ttl = 600
        self.sessions: list[dict[str, str]] = []
        #: The responses to the next puts. Further ones succeed.
        self.failures: list[Failure] = []
        self.writer_refusal: Failure | None = None
        #: The lease of each OpenWriter and LeaseRevoke.
        self.writer_requests: list[int] = []
        self.revoked: list[int] = []
        self.probes = threading.Semaphore(0)
        self.answers_puts, self.answers_probes = threading.Event(), threading.Event()
        self.answers_leaves = True
        self.answer_all()
        self._pool = pool
        self._answers: SimpleQueue[pb.Response | None] = SimpleQueue()
        self.server = grpc.server(pool)
        locks: dict[str, Any] = {
            "Session": grpc.stream_stream_rpc_method_handler(self._session),
            "Get": grpc.unary_unary_rpc_method_handler(self._name_cluster),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch),
        }
        unary = grpc.unary_unary_rpc_method_handler
        services: dict[str, dict[str, Any]] = {
            "holdfast.v1.Locks": locks,
            "holdfast.v1.Changes": {"Follow": grpc.unary_stream_rpc_method_handler(self._follow)},
            "holdfast.v1.Keys": {"OpenWriter": unary(self._open_writer)},
            "etcdserverpb.KV": {"Put": unary(self._put), "Range": unary(self._probe)},
            "etcdserverpb.Lease": {"LeaseRevoke": unary(self._revoke)},
        }
        for service, methods in services.items():
            handler = grpc.method_handlers_generic_handler(service, methods)
            self.server.add_generic_rpc_handlers([handler])
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    def answer_all(self) -> None:
        self.answers_puts.set()
        self.answers_probes.set()

    def send(self, response: pb.Response) -> None:
        self._answers.put(response)

    def expect(self, kind: type[R]) -> R:
        """Returns the next request of this kind."""
        while not isinstance(request := self.received.get(timeout=PATIENCE), kind):
            pass
        return request

    def rest(self) -> list[object]:
        return [self.received.get() for _ in range(self.received.qsize())]

    def numbers(self) -> list[str | None]:
        return [it.number for it in self.rest() if isinstance(it, Put)]

    def _session(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        self.sessions.append(dict(context.invocation_metadata()))
        answers = self._answers = SimpleQueue()
        context.add_callback(lambda: answers.put(None))
        self._pool.submit(self._serve, requests, answers)
        while answer := answers.get():
            yield _codec.encode_oneof(pb.RESPONSES, answer)

    def _serve(self, requests: Iterator[bytes], answers: SimpleQueue[pb.Response | None]) -> None:
        for data in requests:
            request = _codec.decode_oneof(get_args(pb.Request), data)
            self.received.put(request)
            match request:
                case pb.Open():
                    answers.put(pb.Attached(7, 1, self.ttl))
                case pb.Enter(id, (pb.Want(b"busy"),), only_if_free, explain=explain):
                    busy = pb.Busy(id, b"busy", HOLDER)
                    answers.put(
                        busy if only_if_free else pb.Queued(id, id, busy if explain else None)
                    )
                case pb.Explain(id):
                    answers.put(pb.Explained(id, b"busy", HOLDER))
                case pb.Enter(id, wants):
                    places = tuple(
                        pb.Held(it.name, it.name + b"/key", it.weight, it.limit) for it in wants
                    )
                    answers.put(pb.Granted(id, id, id, places))
                case pb.Relax(id):
                    answers.put(pb.Relaxed(id))
                case pb.Leave(id) if self.answers_leaves:
                    answers.put(pb.Left(id))
                case pb.Close():
                    answers.put(pb.Closed())

    def _watch(self, request: bytes, context: Any) -> Iterator[bytes]:
        yield _codec.encode(pb.WatchResponse(pb.Lock(holders=(pb.Place(value=b"me"),))))

    def _follow(self, request: bytes, context: Any) -> Iterator[bytes]:
        group, shards = _codec.decode(pb.FollowRequest, request).group, self.shards
        if shards is None:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "unknown service holdfast.v1.Changes")
        assert group and shards is not None
        packed = _attempts.packed(tuple(it for it in range(group.shards) if it in shards))
        # Only the last message of an update has the shards, and one without a group changes none.
        yield _codec.encode(pb.FollowResponse(True, pb.GroupUpdate()))
        yield _codec.encode(pb.FollowResponse(False, pb.GroupUpdate(packed)))
        # The stream ends, so the client asks again and again.
        yield _codec.encode(pb.FollowResponse())

    def _name_cluster(self, request: bytes, context: Any) -> None:
        context.set_trailing_metadata([("holdfast-cluster", "1-1")])
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "another cluster")

    def _put(self, request: bytes, context: Any) -> bytes:
        metadata = dict(context.invocation_metadata())
        self.received.put(Put(_codec.decode(pb.PutRequest, request), metadata))
        self.answers_puts.wait()
        if self.failures:
            self.failures.pop(0).apply(context)
        context.send_initial_metadata([("holdfast-fence-checked", "1")])
        return b""

    def _probe(self, request: bytes, context: Any) -> bytes:
        self.probes.release()
        self.answers_probes.wait()
        return b""

    def _open_writer(self, request: bytes, context: Any) -> bytes:
        self.writer_requests.append(_codec.decode(pb.LeaseRequest, request).id)
        if self.writer_refusal:
            self.writer_refusal.apply(context)
        return _codec.encode(pb.OpenWriterResponse(WRITER, 600))

    def _revoke(self, request: bytes, context: Any) -> bytes:
        self.revoked.append(_codec.decode(pb.LeaseRequest, request).id)
        return b""


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("HOLDFAST_PASSWORD_FILE", raising=False)


@contextmanager
def running_member() -> Iterator[Member]:
    with ThreadPoolExecutor(16) as pool:
        member = Member(pool)
        member.server.start()
        try:
            yield member
        finally:
            member.answer_all()
            member.server.stop(None).wait()


@pytest.fixture
def member() -> Iterator[Member]:
    with running_member() as member:
        yield member
