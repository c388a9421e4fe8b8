"""A user, and the token that all its calls share."""

from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._http2 import Connection, Metadata
from ._loop import Task

_LOGIN_SECONDS = 10.0
#: A login on another connection is awaited only until it is this old, as its member may hang.
_SHARED_SECONDS = 1.0


class Login:
    def __init__(self, user: str | None, password: str) -> None:
        self.user, self.password = user, password
        #: None before a login; empty if the cluster needs none.
        self._token: Metadata | None = None if user else ()
        self._running: dict[Connection, tuple[float, Task[Metadata]]] = {}

    async def metadata(self, connection: Connection) -> Metadata:
        """Returns the metadata for a call, after logging in if there is no token."""
        loop = connection.loop
        if self._token is None and self._running and connection not in self._running:
            began, other = next(iter(self._running.values()))
            await loop.until(other.ended, other.is_done, began + _SHARED_SECONDS - loop.time())
        if self._token is not None:
            return self._token
        if connection not in self._running:
            # Checking a password is slow on purpose. This outlasts an impatient caller.
            self._running[connection] = loop.time(), Task(loop, self._log_in(connection))
        _, task = self._running[connection]
        await loop.until(task.ended, task.is_done)
        return task.result()

    async def _log_in(self, connection: Connection) -> Metadata:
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
        finally:
            del self._running[connection]
        return self._token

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
