"""gRPC: connections, TLS, login, and the meaning of errors.

Only the client's own threads run this code. So a KeyboardInterrupt never arrives while one of
grpcio's locks is held.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import grpc

from . import _codec
from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._settings import Endpoint, Settings

M = TypeVar("M")
Metadata = tuple[tuple[str, str | bytes], ...]

_LOGIN_SECONDS = 10.0
_LARGEST_ANSWER_BYTES = 64 << 20
_CHANNEL_OPTIONS = (
    # A connection of its own: a shared one may be the one that hangs, or a parent process's.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.max_receive_message_length", _LARGEST_ANSWER_BYTES),
)
#: etcd's API has no reasons, so its errors are recognized by their texts.
_TOKEN_ERRORS = (
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
)
_NOT_APPLIED = (
    "failed to connect to all addresses",
    "etcdserver: no leader",
    "etcdserver: too many requests",
)


class Login:
    """The token of a client's user."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        #: None before a login; empty if the cluster needs none.
        self._token: str | None = None

    def metadata(self, channel: grpc.Channel) -> Metadata:
        """Returns the metadata for a call, after logging in if there is no token."""
        user, token = self._settings.user, self._token
        if user and token is None:
            request = _codec.encode(pb.AuthenticateRequest(user, self._settings.password))
            call: Any = channel.unary_unary("/etcdserverpb.Auth/Authenticate")
            try:
                answer = call(request, timeout=_LOGIN_SECONDS)
                token = _codec.decode(pb.AuthenticateResponse, answer).token
            except grpc.RpcError as error:
                text = error.details() or ""
                if "authentication failed" in text:
                    raise errors.Unauthenticated(f"cannot log in as {user!r}: {text}") from None
                if "authentication is not enabled" not in text:
                    failure = _translate(error)
                    is_transient = isinstance(failure, errors.Unavailable)
                    raise (errors.NotApplied(text) if is_transient else failure) from None
                token = ""
            self._token = token
        return (("token", token),) if token else ()

    def forget(self) -> None:
        """Makes the next call log in."""
        self._token = None


class Link:
    """A connection to one member. It opens with its first call and closes after its last."""

    def __init__(self, settings: Settings, endpoint: Endpoint, login: Login) -> None:
        self.settings, self.endpoint, self.login = settings, endpoint, login
        self._channel: grpc.Channel | None = None
        self._lock = threading.Lock()
        self._calls = 0

    @contextmanager
    def channel(self) -> Iterator[grpc.Channel]:
        with self._lock:
            channel = self._channel = self._channel or self._open()
            self._calls += 1
        try:
            yield channel
        finally:
            with self._lock:
                self._calls -= 1
                if not self._calls:
                    self._channel = None
                    channel.close()

    def _open(self) -> grpc.Channel:
        target = f"dns:///{self.endpoint.address}"
        if not self.endpoint.tls:
            return grpc.insecure_channel(target, _CHANNEL_OPTIONS)
        try:
            credentials = grpc.ssl_channel_credentials(*self.settings.read_tls_files())
        except OSError as error:
            raise errors.NotApplied(f"cannot read a TLS file: {error}") from None
        return grpc.secure_channel(target, credentials, _CHANNEL_OPTIONS)


class Call:
    """One gRPC call, which another thread can cancel. It raises only `HoldfastError`."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self._is_cancelled = False
        self._rpc: Any = None

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._rpc is not None:
            self._rpc.cancel()

    def unary(self, method: str, request: object, kind: type[M], fences: Metadata = ()) -> M:
        """Returns the answer. With `fences`, raises `Unsupported` unless all were checked."""
        with self._open() as (channel, login):
            stub: Any = channel.unary_unary(method)
            rpc = self._track(stub.future(_codec.encode(request), metadata=login + fences))
            answer = _codec.decode(kind, rpc.result())
            checked = dict(rpc.initial_metadata()).get("holdfast-fence-checked", "0")
        if fences and checked != str(len(fences)):
            raise errors.Unsupported(
                f"{self.link.endpoint.address} executed the call without checking its fence: "
                "connect to members of Holdfast, not through a gRPC proxy"
            )
        return answer

    def follow(self, method: str, request: object, kind: type[M]) -> Iterator[M]:
        """Yields the answers of a stream that is not meant to end."""
        with self._open() as (channel, login):
            stub: Any = channel.unary_stream(method)
            for data in self._track(stub(_codec.encode(request), metadata=login)):
                yield _codec.decode(kind, data)
        raise errors.Unavailable("the stream has ended")

    def session(self, requests: Iterator[pb.Request]) -> Iterator[pb.Response]:
        """Yields the answers of a Session stream."""
        with self._open() as (channel, login):
            stub: Any = channel.stream_stream("/holdfast.v1.Locks/Session")
            for data in self._track(stub(map(pb.encode_request, requests), metadata=login)):
                if response := pb.decode_response(data):
                    yield response
        raise errors.Unavailable("the stream has ended")

    def _track(self, rpc: Any) -> Any:
        self._rpc = rpc
        if self._is_cancelled:
            rpc.cancel()
        return rpc

    @contextmanager
    def _open(self) -> Iterator[tuple[grpc.Channel, Metadata]]:
        try:
            with self.link.channel() as channel:
                login = self.link.login.metadata(channel)
                if self._is_cancelled:
                    raise errors.NotApplied("the call was cancelled")
                try:
                    yield channel, login
                finally:
                    self.cancel()
        except grpc.FutureCancelledError:
            raise errors.Unavailable("the call was cancelled") from None
        except _codec.DecodeError as error:
            raise errors.Unavailable(f"the answer is malformed: {error}") from None
        except grpc.RpcError as error:
            failure = _translate(error)
            if isinstance(failure, errors.TokenRefused) and not self.link.settings.user:
                text = "the cluster requires a login: give user and password, or set ETCDCTL_USER"
                failure = errors.Unauthenticated(text)
            raise failure from None


def _translate(error: grpc.RpcError) -> HoldfastError:
    code, text = error.code(), error.details() or error.code().name
    trailers: Any = error.trailing_metadata() or ()
    reason = pb.Reason.__members__.get(dict(trailers).get("holdfast-reason", ""))
    status = grpc.StatusCode
    if reason is pb.Reason.SESSION_ENDED:
        return errors.SessionEnded(text)
    if code is status.UNAUTHENTICATED or reason is pb.Reason.UNAUTHENTICATED:
        return errors.TokenRefused(text)
    if text.startswith(_TOKEN_ERRORS):
        return errors.TokenRefused(text)
    if reason in (pb.Reason.STALE_TOKEN, pb.Reason.NOT_HELD) or "stale fencing token" in text:
        return errors.StaleToken(text)
    if text.startswith(_NOT_APPLIED):
        return errors.NotApplied(text)
    if reason in (pb.Reason.NO_LEADER, pb.Reason.TOO_MANY_REQUESTS, pb.Reason.SUPERSEDED):
        return errors.NotApplied(text)
    match code:
        case status.PERMISSION_DENIED:
            return errors.PermissionDenied(text)
        case status.INVALID_ARGUMENT | status.OUT_OF_RANGE:
            return errors.InvalidArgument(text)
        case status.UNIMPLEMENTED:
            return errors.Unsupported(f"all members must run Holdfast 0.3.0 or later: {text}")
        case status.RESOURCE_EXHAUSTED | status.FAILED_PRECONDITION | status.NOT_FOUND:
            return errors.Refused(text)
    return errors.Unavailable(text)
