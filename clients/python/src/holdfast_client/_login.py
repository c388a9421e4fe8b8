"""A user, and the token that all its calls share. Both threads of the engine use it."""

import time
from functools import partial

from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._http2 import Connection, Metadata
from ._loop import Task
from ._passwords import PASSING_REFUSAL, Passwords
from ._settings import Settings
from ._waiting import Changes

#: A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
_LOGIN_SECONDS = 120.0
#: Its member may also hang, so another joins it then. Each further one waits four times as long.
_HEAD_START_SECONDS = 2.0
#: No other login joins one that tries a new password, so it is given up sooner.
_SWITCH_SECONDS = 15.0


class Login:
    def __init__(self, settings: Settings) -> None:
        self.user, self.passwords = settings.user, Passwords(settings)
        #: None before a login; empty if the cluster needs none.
        self._token: Metadata | None = None if self.user else ()
        #: Whether the password has changed, and the session may have a token of the former one.
        self._has_switched = False
        #: The unanswered logins and their beginnings. They outlast their callers.
        self._running: dict[Task[None], tuple[Connection, float]] = {}
        self._ended = Changes()

    async def metadata(self, connection: Connection) -> Metadata:
        """Returns the metadata for a call, after logging in if there is no token."""
        while (token := self._token) is None:
            if self._until_next(connection) <= 0:
                task = Task(connection.loop, self._log_in(connection))
                self._running[task] = connection, time.monotonic()
                task.ended.listeners.add(partial(self._end, task))
            await self._await_any(connection)
        return token

    def should_replace(self, remembered: Metadata) -> bool:
        """Whether a session with this token should log in and attach again, for a new password."""
        if remembered is self._token:
            self._has_switched = False
        return self._has_switched or self.passwords.is_switch_due()

    async def switch(self, connection: Connection) -> None:
        """Tries the new password of the file, if that is due. A failure leaves the token."""
        passwords = self.passwords
        if line := passwords.for_switch():
            try:
                await self._try_lines(connection, passwords, [line], _SWITCH_SECONDS)
            except errors.WrongPassword:
                raise errors.NotApplied(PASSING_REFUSAL) from None
            self._cancel_running()
            self._ended.notify()

    def _until_next(self, connection: Connection) -> float:
        """Returns the time until another login may begin here. Other connections go first."""
        if not (running := list(self._running.copy().values())):
            return 0
        head_start = _HEAD_START_SECONDS * (1 << 2 * (len(running) - 1))
        if any(used is connection for used, _ in running):
            head_start *= 2
        _, began = running[-1]
        return began + head_start - time.monotonic()

    async def _await_any(self, connection: Connection) -> None:
        """Raises the error of a login on this connection."""
        awaited = self._running.copy()

        def has_news() -> bool:
            return self._token is not None or any(task not in self._running for task in awaited)

        await connection.loop.until(self._ended, has_news, self._until_next(connection))
        for task, (used, _) in awaited.items():
            if self._token is None and used is connection and task.has_failed():
                task.result()

    def _end(self, task: Task[None]) -> None:
        self._running.pop(task, None)
        if not task.has_failed():
            self._cancel_running()
        self._ended.notify()

    def _cancel_running(self) -> None:
        for task, (used, _) in self._running.copy().items():
            self._running.pop(task, None)
            used.loop.post(task.cancel)

    async def _log_in(self, connection: Connection) -> None:
        passwords = self.passwords
        await passwords.refresh(connection.loop)
        try:
            await self._try_lines(connection, passwords, passwords.for_login(), _LOGIN_SECONDS)
        except errors.WrongPassword as refusal:
            raise passwords.note_lockout(str(refusal)) from None

    async def _try_lines(
        self, connection: Connection, passwords: Passwords, lines: list[str], seconds: float
    ) -> None:
        """Takes the token of the first of `lines` that the cluster accepts."""
        refusal = ""
        for line in lines:
            for password in passwords.forms(line):
                try:
                    self._token = await self._authenticate(connection, password, seconds)
                except errors.WrongPassword as error:
                    refusal = str(error)
                    continue
                if passwords.note_accepted(line):
                    self._has_switched = True
                return
            passwords.note_refused(line)
        raise errors.WrongPassword(refusal)

    async def _authenticate(
        self, connection: Connection, password: str, seconds: float
    ) -> Metadata:
        request = pb.AuthenticateRequest(self.user or "", password)
        try:
            with connection.open("/etcdserverpb.Auth/Authenticate") as stream:
                answer = await stream.exchange(request, pb.AuthenticateResponse, seconds)
        except errors.LoginNotNeeded:
            return ()
        return (("token", answer.token),)

    def explain(self, error: HoldfastError, used: Metadata | None) -> HoldfastError:
        """Returns what the error of a call with the metadata `used` means for this user."""
        if not isinstance(error, errors.TokenRefused):
            return error
        if not self.user:
            text = "the cluster requires a login: give user and password, or set ETCDCTL_USER"
            return errors.Unauthenticated(text)
        if used is self._token:
            self.forget()
        return error

    def forget(self) -> None:
        self._token = None
