"""A user, and the token that all its calls share. Both threads of the engine use it."""

import time
from functools import partial

from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._http2 import Connection, Metadata
from ._loop import Task
from ._waiting import Changes

#: A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
_LOGIN_SECONDS = 120.0
#: Its member may also hang, so another joins it then. Each further one waits four times as long.
_HEAD_START_SECONDS = 2.0


class Login:
    def __init__(self, user: str | None, password: str) -> None:
        self.user, self.password = user, password
        #: None before a login; empty if the cluster needs none.
        self._token: Metadata | None = None if user else ()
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
            for other, (used, _) in self._running.copy().items():
                self._running.pop(other, None)
                used.loop.post(other.cancel)
        self._ended.notify()

    async def _log_in(self, connection: Connection) -> None:
        request = pb.AuthenticateRequest(self.user or "", self.password)
        try:
            with connection.open("/etcdserverpb.Auth/Authenticate") as stream:
                answer = await stream.exchange(request, pb.AuthenticateResponse, _LOGIN_SECONDS)
            self._token = (("token", answer.token),)
        except HoldfastError as error:
            if "authentication failed" in str(error):
                raise errors.Unauthenticated(f"cannot log in as {self.user!r}: {error}") from None
            if "authentication is not enabled" not in str(error):
                raise
            self._token = ()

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
