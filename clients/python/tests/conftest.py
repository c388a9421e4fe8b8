"""A member in this process that grants every name except "busy"."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any, TypeVar, get_args

import grpc
import pytest

from holdfast_client import _codec
from holdfast_client import _messages as pb

R = TypeVar("R")

#: Seconds. Only a failing test waits so long.
PATIENCE = 60


class Member:
    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.received: SimpleQueue[object] = SimpleQueue()
        self.members = [b"me"]
        #: The TTL that it grants, and the metadata of each Session call.
        self.ttl = 600
        self.sessions: list[dict[str, str]] = []
        self._pool = pool
        self._answers: SimpleQueue[pb.Response | None] = SimpleQueue()
        self.server = grpc.server(pool)
        locks: dict[str, Any] = {
            "Session": grpc.stream_stream_rpc_method_handler(self._session),
            "Get": grpc.unary_unary_rpc_method_handler(self._name_cluster),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch),
        }
        keys: dict[str, Any] = {"Put": grpc.unary_unary_rpc_method_handler(self._put)}
        for service, methods in (("holdfast.v1.Locks", locks), ("etcdserverpb.KV", keys)):
            handler = grpc.method_handlers_generic_handler(service, methods)
            self.server.add_generic_rpc_handlers([handler])
        self.endpoint = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    def send(self, response: pb.Response) -> None:
        self._answers.put(response)

    def expect(self, kind: type[R]) -> R:
        """Returns the next request of this kind."""
        while not isinstance(request := self.received.get(timeout=PATIENCE), kind):
            pass
        return request

    def rest(self) -> list[object]:
        return [self.received.get() for _ in range(self.received.qsize())]

    def _session(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        self.sessions.append(dict(context.invocation_metadata()))
        answers = self._answers = SimpleQueue()
        context.add_callback(lambda: answers.put(None))
        self._pool.submit(self._serve, requests, answers)
        while answer := answers.get():
            yield _codec.encode_oneof(get_args(pb.Response), answer)

    def _serve(self, requests: Iterator[bytes], answers: SimpleQueue[pb.Response | None]) -> None:
        for data in requests:
            request = _codec.decode_oneof(get_args(pb.Request), data)
            self.received.put(request)
            match request:
                case pb.Open():
                    answers.put(pb.Attached(7, 1, self.ttl))
                case pb.Enter(id, (pb.Want(b"busy"),), only_if_free):
                    answers.put(pb.Busy(id, b"busy") if only_if_free else pb.Queued(id, id))
                case pb.Enter(id, wants):
                    places = tuple(pb.Held(it.name, b"", it.weight, it.limit) for it in wants)
                    answers.put(pb.Granted(id, id, id, places))
                case pb.Relax(id):
                    answers.put(pb.Relaxed(id))
                case pb.Leave(id):
                    answers.put(pb.Left(id))
                case pb.Close():
                    answers.put(pb.Closed())

    def _watch(self, request: bytes, context: Any) -> Iterator[bytes]:
        holders = tuple(pb.Place(key=member, value=member) for member in self.members)
        # The stream ends, so the client asks again and again.
        yield _codec.encode(pb.WatchResponse(pb.Lock(holders=holders)))

    def _name_cluster(self, request: bytes, context: Any) -> None:
        context.set_trailing_metadata([("holdfast-cluster", "1-1")])
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "another cluster")

    def _put(self, request: bytes, context: Any) -> None:
        self.received.put(dict(context.invocation_metadata()))
        context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("HOLDFAST_PASSWORD_FILE", raising=False)


@pytest.fixture
def member() -> Iterator[Member]:
    with ThreadPoolExecutor(8) as pool:
        member = Member(pool)
        member.server.start()
        yield member
        member.server.stop(None).wait()
