"""Runs the state machine of a session on the session's thread, and performs its actions."""

import logging
import os
import random
import socket
from collections.abc import Callable
from functools import partial
from math import inf

from . import _clock
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from . import _steps as steps
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._lines import Line, Lines
from ._loop import Task
from ._search import Search
from ._settings import Endpoint
from ._waiting import Changes

#: The handle that keeps a session open without requests.
_KEEPER = 0
#: No event of a file system covers all ways to replace a password file, so it is read this often.
_READ_SECONDS = 2.0


class Session:
    """Other threads may read its public attributes."""

    def __init__(
        self,
        calls: Calls,
        events: Events,
        report: Callable[[steps.Notify | steps.Resolve], None],
    ) -> None:
        self._calls, self._events, self._report = calls, events, report
        self._route, self._loop, settings = calls.route, calls.route.loop, calls.route.settings
        owner = settings.owner or f"{socket.gethostname()}:{os.getpid()}"
        self.machine = machine.Machine(settings, owner, random.SystemRandom().random())
        self.usable_until = -inf
        self.owner = owner
        #: Why holds end if they reach `usable_until`.
        self.expiry_cause = errors.Cause.UNCONFIRMED
        self.lease = 0
        self.endpoint = self._route.endpoints()[0]
        #: Why no session is attached, or None.
        self.trouble: str | None = f"{self.endpoint.address}: no answer yet"
        self.changes = Changes()
        self._lines = Lines(calls, self._offer, self._receive)
        self._search = Search(self._route, self.machine, self._run, self._note_late)
        #: The session's stream, with its task and the machine's number for it.
        self._line: Line | None = None
        self._task: Task[None] | None = None
        self._number = 0
        #: The attempt that was last offered to the machine.
        self._found: Line | None = None
        self._refusal: HoldfastError | None = None
        self._is_kept = False
        self._excused = 0.0
        #: The greatest token of all sessions, and of the earlier ones.
        self._highest = self._highest_before = 0

    def step(self, event: steps.Event) -> None:
        self._loop.time()
        starved, self._excused = self._loop.excused - self._excused, self._loop.excused
        for action in self.machine.step(_clock.now(), event, starved):
            self._perform(action)
        if isinstance(event, steps.Replaced):
            self._search.end()
        self._search.steer(self.endpoint)
        self.expiry_cause = self.machine.expiry_cause()

    def keep(self) -> None:
        """Opens a session, and another whenever it ends, until the cluster refuses that."""
        self._refusal, self._is_kept = None, True
        self.step(steps.Use(_KEEPER))

    async def attached(self) -> int:
        """For the thread of the calls. Returns the lease, within the client's timeout."""
        # So the number of published keys adds no work to the session's thread.
        if self._is_kept and not self.trouble:
            return self.lease
        return await self._calls.loop.delegate(self._loop, self._await_lease)

    async def follow_password_file(self) -> None:
        """Moves the session to a new password before the old one ends."""
        reported = None
        while (passwords := self._lines.login.passwords).path:
            await self._loop.sleep(_READ_SECONDS)
            await passwords.refresh(self._loop)
            trouble = passwords.trouble()
            if trouble and trouble != reported:
                self._events.emit(logging.WARNING, "password_file", trouble)
            reported = trouble
            if self._lines.has_new_password():
                self.step(steps.NewPassword())

    async def _await_lease(self) -> int:
        self.keep()
        timeout = self._route.settings.timeout
        await self._loop.until(self.changes, lambda: self._refusal or not self.trouble, timeout)
        if self._refusal:
            raise self._refusal
        if self.trouble:
            raise errors.Unavailable(f"no answer within {timeout} s: {self.trouble}")
        return self.lease

    def _perform(self, action: steps.Action) -> None:
        match action:
            case steps.Send(message) if self._line and self._line.stream:
                self._line.stream.send(pb.encode_request(message))
            case steps.Confirm(usable_until):
                self.usable_until = usable_until
            case steps.Resolve(handle, error) if handle == _KEEPER:
                self._refusal, self._is_kept = error, False
                self.changes.notify()
            case steps.Notify(_, pb.Granted(token=token)):
                self._note_token(token)
                self._report(action)
            case steps.Notify() | steps.Resolve():
                self._report(action)
            case steps.Connect(number, first) if self._found:
                self._line, self._number = self._found, number
                self._task = self._search.take(self._line)
                self.endpoint = self._line.endpoint
                self._line.first = pb.encode_request(first)
            case steps.Ready(lease) if self._line:
                self._lines.adopt(self._line)
                self._search.turn_to(self.endpoint, 1)
                self._ready(lease)
            case steps.Overdue():
                self._note_trouble(self.endpoint, "no answer in time")
            case steps.Disconnect(error):
                self._disconnect(error)

    async def _run(self, line: Line) -> None:
        error = await self._lines.run(line, self._line.connection if self._line else None)
        if self._lines.kept or isinstance(error, errors.SessionEnded):
            self._search.turn_to(line.endpoint)
        if line is self._line:
            self.step(steps.Failed(self._number, error, stays=self._lines.kept is not None))
        elif self._search.miss(line):
            if self.trouble:
                self._note_trouble(line.endpoint, str(error))
            self.step(steps.Missed(error))

    def _offer(self, line: Line) -> bool:
        self._found = line
        self.step(steps.Found(line.only_keeps))
        return line is self._line

    def _receive(self, response: pb.Response) -> None:
        self.step(steps.Received(self._number, response))

    def _note_late(self, line: Line) -> None:
        if self.trouble:
            self._note_trouble(line.endpoint, "no answer in time")

    def _ready(self, lease: int) -> None:
        if lease != self.lease:
            self._highest_before = self._highest
        self.lease, self.trouble, address = lease, None, self.endpoint.address
        self._route.note_attached(True)
        if self.endpoint in (endpoints := self._route.endpoints()):
            self._calls.endpoint = endpoints.index(self.endpoint)
        text = f"session {lease:x} is attached at {address}"
        self._events.emit(logging.INFO, "connected", text, endpoint=address)
        self.changes.notify()

    def _disconnect(self, error: HoldfastError | None) -> None:
        if error:
            self._note_trouble(self.endpoint, str(error))
        if self._task:
            self._task.cancel()
        if isinstance(error, errors.Silent) and self._line and self._line.connection:
            self._calls.loop.post(partial(self._calls.abandon, self._line.connection))
        self._task = self._line = None

    def _note_trouble(self, endpoint: Endpoint, error: str) -> None:
        is_news = self.trouble is None or not self.lease
        is_trouble = is_news and self.machine.phase is not machine.Phase.FINISHED
        level, address = logging.WARNING if is_trouble else logging.DEBUG, endpoint.address
        self.trouble = f"{address}: {error}"
        self._route.note_attached(False)
        self._events.emit(level, "disconnected", f"no session: {self.trouble}", endpoint=address)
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
