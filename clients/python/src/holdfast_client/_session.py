"""Runs the state machine of a session in the engine's loop, and performs its actions."""

import logging
import os
import random
import socket
from collections.abc import Callable
from math import inf

from . import _clock
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._http2 import Connection, Metadata, Stream
from ._loop import Task
from ._waiting import Changes

#: The handle that keeps a session open without requests.
_KEEPER = 0


class Session:
    """Other threads may read its public attributes."""

    def __init__(
        self,
        calls: Calls,
        events: Events,
        report: Callable[[machine.Notify | machine.Resolve], None],
    ) -> None:
        self._calls, self._events, self._report = calls, events, report
        self._route, self._loop, settings = calls.route, calls.loop, calls.route.settings
        owner = settings.owner or f"{socket.gethostname()}:{os.getpid()}"
        self.machine = machine.Machine(settings, owner, random.SystemRandom().random())
        self.usable_until = -inf
        self.lease = 0
        self.endpoint = settings.endpoints[0]
        #: Why no session is attached, or None.
        self.trouble: str | None = f"{self.endpoint.address}: no answer yet"
        self.changes = Changes()
        #: A session belongs to the user who has opened it.
        self._login = calls.login
        self._token: Metadata | None = None
        self._task: Task[None] | None = None
        self._connection: Connection | None = None
        self._stream: Stream | None = None
        self._refusal: HoldfastError | None = None
        self._excused = 0.0
        #: The greatest token of all sessions, and of the earlier ones.
        self._highest = self._highest_before = 0

    def step(self, event: machine.Event) -> None:
        self._loop.time()
        starved, self._excused = self._loop.excused - self._excused, self._loop.excused
        for action in self.machine.step(_clock.now(), event, starved):
            self._perform(action)

    def keep(self) -> None:
        """Opens a session, and another whenever it ends, until the cluster refuses that."""
        self._refusal = None
        self.step(machine.Use(_KEEPER))

    async def attached(self) -> int:
        """Returns the lease, within the client's timeout."""
        self.keep()
        timeout = self._route.settings.timeout
        await self._loop.until(self.changes, lambda: self._refusal or not self.trouble, timeout)
        if self._refusal:
            raise self._refusal
        if self.trouble:
            raise errors.Unavailable(f"no answer within {timeout} s: {self.trouble}")
        return self.lease

    def _perform(self, action: machine.Action) -> None:
        match action:
            case machine.Send(message) if self._stream:
                self._stream.send(pb.encode_request(message))
            case machine.Confirm(usable_until):
                self.usable_until = usable_until
            case machine.Resolve(handle, error) if handle == _KEEPER:
                self._refusal = error
                self.changes.notify()
            case machine.Notify(_, pb.Granted(token=token)):
                self._note_token(token)
                self._report(action)
            case machine.Notify() | machine.Resolve():
                self._report(action)
            case machine.Connect(stream, endpoint, first):
                self.endpoint = self._route.settings.endpoints[endpoint]
                if isinstance(first, pb.Open) or not self._login.user:
                    self._login = self._calls.login
                self._task = Task(self._loop, self._run(stream, first))
            case machine.Ready(lease):
                self._ready(lease)
            case machine.Disconnect(error):
                self._disconnect(error)

    async def _run(self, number: int, first: pb.Request) -> None:
        try:
            connection = self._connection = await self._route.connect(self.endpoint)
            self._token = await self._login.metadata(connection)
            with connection.open("/holdfast.v1.Locks/Session", self._token) as stream:
                self._stream = stream
                stream.send(pb.encode_request(first))
                while True:
                    if response := pb.decode_response(await stream.next()):
                        self.step(machine.Received(number, response))
        except HoldfastError as error:
            failure = self._login.explain(error.with_traceback(None), self._token)
        except Exception as error:
            failure = errors.Unavailable(f"the stream has failed: {error!r}")
        is_refused = isinstance(failure, errors.Unauthenticated | errors.PermissionDenied)
        if is_refused and self._login is not self._calls.login:
            failure = errors.SessionEnded(f"the former user is refused: {failure}")
        self.step(machine.Failed(number, failure))

    def _ready(self, lease: int) -> None:
        if lease != self.lease:
            self._highest_before = self._highest
        self.lease, self.trouble, address = lease, None, self.endpoint.address
        if self.endpoint in self._route.settings.endpoints:
            self._calls.endpoint = self._route.settings.endpoints.index(self.endpoint)
        text = f"session {lease:x} is attached at {address}"
        self._events.emit(logging.INFO, "connected", text, endpoint=address)
        self.changes.notify()

    def _disconnect(self, error: HoldfastError) -> None:
        is_news = self.trouble is None or not self.lease
        is_trouble = is_news and self.machine.phase is not machine.Phase.FINISHED
        level, address = logging.WARNING if is_trouble else logging.DEBUG, self.endpoint.address
        self.trouble = f"{address}: {error}"
        self._events.emit(level, "disconnected", f"no session: {self.trouble}", endpoint=address)
        self._login.explain(error, self._token)
        if self._task:
            self._task.cancel()
        if self._connection:
            self._connection.retire()
            self._route.dialer.avoid(self._connection.address)
            if isinstance(error, errors.Silent):
                self._calls.abandon(self._connection)
        self._task = self._connection = self._stream = self._token = None
        self.changes.notify()

    def _note_token(self, token: int) -> None:
        if token <= self._highest_before:
            text = (
                f"tokens have gone back from {self._highest_before} to {token}: "
                "reset the fences outside Holdfast, which would refuse the new holders"
            )
            self._events.emit(logging.ERROR, "tokens_went_back", text)
            self._highest = self._highest_before = 0
        self._highest = max(self._highest, token)
