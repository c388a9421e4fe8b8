"""A user, and the token that all its calls share. Both threads of the engine use it."""

from collections.abc import Callable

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
#: No other login joins one that tries a new password, so it is given up sooner.
_SWITCH_SECONDS = 15.0
#: Calls leave their connection after a timeout, and each new one logs in. Beyond so many, a login
#: replaces the newest, so that the others keep their places in the queue.
_MOST_LOGINS = 8


class Login:
    """`ttl` returns the granted TTL."""

    def __init__(self, settings: Settings, ttl: Callable[[], int]) -> None:
        self.user, self.passwords, self._ttl = settings.user, Passwords(settings), ttl
        #: None before a login; empty if the cluster needs none.
        self.token: Metadata | None = None if self.user else ()
        #: Whether the password has changed, and the session may have a token of the former one.
        self._has_switched = False
        #: The unanswered login of each connection. It outlasts its callers.
        self._running: dict[Connection, Task[None]] = {}
        self._changes = Changes()

    async def metadata(self, connection: Connection) -> Metadata:
        """Returns the metadata for a call. Without a token, it logs in on a verified connection."""
        while (token := self.token) is None:
            task = self._running.get(connection) or self._begin(connection)
            await connection.loop.until(task.ended, task.is_done)
            task.result()
        return token

    def should_replace(self, remembered: Metadata) -> bool:
        """Whether a session with this token should log in and attach again, for a new password."""
        if remembered is self.token:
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
            self._changes.notify()

    def _begin(self, connection: Connection) -> Task[None]:
        for newest in list(self._running.copy())[_MOST_LOGINS - 1 :]:
            # Its task may belong to the other thread, so it ends itself.
            self._running.pop(newest, None)
            self._changes.notify()
        task = self._running[connection] = Task(connection.loop, self._race(connection))
        return task

    async def _race(self, connection: Connection) -> None:
        """Ends with the first token from any connection. Fails with this one, or if replaced."""
        loop, task = connection.loop, connection.loop.current

        def is_replaced() -> bool:
            return self._running.get(connection) is not task

        own = Task(loop, self._log_in(connection))
        own.ended.listeners.add(self._changes.notify)
        try:
            await loop.until(
                self._changes, lambda: self.token is not None or own.is_done() or is_replaced()
            )
            if self.token is None and own.has_failed():
                own.result()
            if self.token is None and is_replaced():
                # Otherwise its callers would replace the other login in turn.
                raise errors.NotApplied("no response in time")
        finally:
            own.cancel()
            if not is_replaced():
                self._running.pop(connection, None)

    async def _log_in(self, connection: Connection) -> None:
        passwords = self.passwords
        await passwords.refresh(connection.loop)
        try:
            await self._try_lines(connection, passwords, passwords.for_login(), _LOGIN_SECONDS)
        except errors.WrongPassword as refusal:
            raise passwords.note_lockout(str(refusal), self._ttl()) from None

    async def _try_lines(
        self, connection: Connection, passwords: Passwords, lines: list[str], seconds: float
    ) -> None:
        """Takes the token of the first of `lines` that the cluster accepts."""
        refusal = ""
        for line in lines:
            for password in passwords.forms(line):
                try:
                    self.token = await self._authenticate(connection, password, seconds)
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
            text = "the cluster requires authentication: set user and password, or ETCDCTL_USER"
            return errors.Unauthenticated(text)
        if used is self.token:
            self.forget()
        return error

    def forget(self) -> None:
        self.token = None
