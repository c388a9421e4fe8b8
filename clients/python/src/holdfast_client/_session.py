"""Runs the state machine of a session on the session's thread, and performs its actions."""

import logging
import os
import random
import socket
from collections.abc import Callable
from math import inf

from . import _clock, _reap
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from . import _steps as steps
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._lines import Lines
from ._losses import LossReports
from ._requests import Phase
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
        report: Callable[[steps.Notify | steps.Resolve | steps.Evicted], None],
    ) -> None:
        self._calls, self._events, self._report = calls, events, report
        self._route, self._loop, settings = calls.route, calls.route.loop, calls.route.settings
        owner = settings.owner or f"{socket.gethostname()}:{os.getpid()}"
        route, chance = self._route, random.Random().random
        self._search = Search(route.addresses, chance, self._is_away, route.has_stalled)
        self.machine = machine.Machine(settings, owner, self._search)
        self.usable_until = -inf
        self.owner = owner
        self.lease = 0
        self.endpoint = self._route.endpoints()[0]
        #: Why no session is attached, or None.
        self.trouble: str | None = f"{self.endpoint.address}: no response yet"
        self.changes = Changes()
        #: By handle, when work has reported progress since the last step. Any thread may add to it.
        self.progress: dict[int, float] = {}
        self._lines = Lines(calls, self.machine, self.step)
        self.losses = LossReports(self._loop, self._lines)
        self._refusal: HoldfastError | None = None
        self._is_kept = False
        self._excused = 0.0
        #: The greatest token of all sessions, and of the earlier ones.
        self._highest = self._highest_before = 0

    def step(self, event: steps.Event) -> None:
        self._loop.time()
        starved, self._excused = self._loop.excused - self._excused, self._loop.excused
        if isinstance(event, steps.Failed) and event.attempt in self._search.attempts:
            self._note_miss(event.attempt.endpoint, str(event.error))
        was_searching = self._search.is_running()
        now = _clock.now()
        if self.progress:
            reports = [(self.progress.pop(handle), handle) for handle in self.progress.copy()]
            for at, handle in sorted(reports):
                self.machine.note_progress(at, handle)
        for action in self.machine.step(now, event, starved):
            self._perform(action)
        # The last reports of a closed client need its connection, which ends with the loop.
        if self.machine.phase is not Phase.FINISHED:
            self._lines.end_all_but((self.machine.stream, *self._search.attempts))
        else:
            _reap.note(self.lease, 0, self._events)
        if was_searching and not self._search.is_running():
            self._lines.keep(None)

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
            raise errors.Unavailable(f"no response within {timeout} s: {self.trouble}")
        return self.lease

    def _is_away(self) -> bool:
        return self._lines.is_away()

    def _perform(self, action: steps.Action) -> None:
        match action:
            case steps.Send(message) if self.machine.stream:
                self._lines.send(self.machine.stream, message)
            case steps.Confirm(usable_until):
                self.usable_until = usable_until
            case steps.Resolve(handle, error) if handle == _KEEPER:
                self._refusal, self._is_kept = error, False
                self.changes.notify()
            case steps.Notify(_, pb.Granted(token=token)):
                self._note_token(token)
                self._report(action)
            case steps.Notify() | steps.Resolve() | steps.Evicted():
                self._report(action)
            case steps.Dial(attempt):
                if slow := self._search.attempts[:-1]:
                    self._note_miss(slow[-1].endpoint, "no response in time")
                self._lines.start(attempt)
            case steps.Begin(attempt, first):
                self.endpoint = attempt.endpoint
                self._lines.send(attempt, first)
            case steps.Check(attempt):
                self._lines.check(attempt)
            case steps.Ready(attempt, lease):
                self.endpoint = attempt.endpoint
                self._lines.adopt(attempt)
                self._ready(lease)
            case steps.Overdue():
                self._note_trouble(self.endpoint, "no response in time")
            case steps.Disconnect(attempt, error) if error:
                self._note_trouble(attempt.endpoint, str(error))

    def _note_miss(self, endpoint: Endpoint, error: str) -> None:
        # An attempt beside a stream that works is no trouble.
        if self.trouble or not self.machine.stream:
            self._note_trouble(endpoint, error)

    def _ready(self, lease: int) -> None:
        if lease != self.lease:
            self._highest_before = self._highest
            _reap.note(self.lease, lease, self._events)
        self.lease, self.trouble, address = lease, None, self.endpoint.address
        self._route.note_attached(True)
        self._calls.links.preferred = self.endpoint
        text = f"session {lease:x} is attached at {address}"
        self._events.emit(logging.INFO, "connected", text, endpoint=address)
        self.changes.notify()

    def _note_trouble(self, endpoint: Endpoint, error: str) -> None:
        is_news = self.trouble is None or not self.lease
        is_trouble = is_news and self.machine.phase is not Phase.FINISHED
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
