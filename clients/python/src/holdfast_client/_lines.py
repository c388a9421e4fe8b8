"""The streams of a session, from their connections and tokens to their ends."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from math import inf

from . import _errors as errors
from . import _messages as pb
from ._calls import NEEDS_LEADER, Calls
from ._errors import HoldfastError
from ._http2 import Connection, Metadata, Stream
from ._login import Login
from ._needs import FEWEST_MEMBERS, Need
from ._settings import Endpoint
from ._spare import Spare

#: The least time for connecting, and for a member to accept the call. Other attempts run meanwhile.
_ATTEMPT_SECONDS = 5.0
#: Up to this, it is half of the TTL, so that the clients of a lost member keep their turns.
_LONGEST_ATTEMPT_SECONDS = 20.0
#: The time for connecting without holds. After an outage, a whole fleet waits in the members'
#: queues. If each client gave up before its turn, they would serve only connections that close.
_PATIENT_ATTEMPT_SECONDS = 60.0
#: For this part of the TTL, a session waits for a new token before it attaches with its old one.
_LOGIN_WAIT = 1 / 20
#: More copies of an Attach would not fit into the time for the answer.
_MOST_COPIES = 8
#: The part of the TTL between two copies, and the time that a member needs on a busy machine.
_COPY_PAUSE = 1 / 50
_SHORTEST_COPY_PAUSE_SECONDS = 0.1


@dataclass(eq=False)
class Line:
    """An attempt, and then perhaps the session's stream."""

    endpoint: Endpoint
    need: Need
    #: Whether no hold depends on it.
    is_patient: bool
    connection: Connection | None = None
    stream: Stream | None = None
    #: The Open or Attach, once the session has taken the line.
    first: bytes = b""
    login: Login | None = None
    token: Metadata | None = None
    #: Whether its token cannot enter requests.
    only_keeps: bool = False
    #: Whether the stream before it has failed on the same connection.
    is_repeated: bool = False
    was_attached: bool = False


class Lines:
    """`ready` returns whether the session takes a line, whose messages then go to `receive`."""

    def __init__(
        self, calls: Calls, ready: Callable[[Line], bool], receive: Callable[[pb.Response], None]
    ) -> None:
        self._calls, self._route, self._loop = calls, calls.route, calls.route.loop
        self._ready, self._receive = ready, receive
        #: A session belongs to the user who has opened it.
        self.login = calls.login
        #: The token with which it was last attached. The cluster remembers that token, so it keeps
        #: the session even when it is refused for all else.
        self._token: Metadata | None = None
        self._refused_at = -inf
        #: The connection that the next stream uses again.
        self.kept: Connection | None = None
        self._spare = Spare(self._route)

    async def run(self, line: Line, present: Connection | None) -> HoldfastError:
        """Returns why the line has ended. `present` has the stream that it would replace."""
        try:
            connection = line.connection = await self._connect(line, present)
            await self._converse(line, connection, await self._choose_token(line, connection))
            return errors.Unavailable("the stream is no longer needed")
        except HoldfastError as error:
            return self._explain(line, error.with_traceback(None))
        except Exception as error:
            return errors.Unavailable(f"the stream has failed: {error!r}")
        finally:
            if line.connection:
                line.connection.release()

    def adopt(self, line: Line) -> None:
        """Records that the session is attached on this line."""
        line.was_attached = True
        if line.login and not line.only_keeps:
            self.login, self._token, self._refused_at = line.login, line.token, -inf

    def has_new_password(self) -> bool:
        """Whether the session should log in and attach again."""
        return self._token is not None and self.login.should_replace(self._token)

    def _limit(self) -> float:
        settings = self._route.settings
        in_a_crowd = min(settings.ttl / 2, _LONGEST_ATTEMPT_SECONDS)
        return max(_ATTEMPT_SECONDS, settings.patience, in_a_crowd)

    async def _connect(self, line: Line, present: Connection | None) -> Connection:
        if line.need is Need.LOGIN and present and not present.is_retired:
            return present.claim()
        other_than = present.address if present and line.need is Need.MOVE else None
        kept, self.kept = self.kept, None
        if kept:
            fits = kept.endpoint == line.endpoint and kept.address != other_than
            if fits and not kept.is_retired and self._route.is_home(kept):
                line.is_repeated = True
                return kept
            kept.release()

        async def connect() -> Connection:
            # The line owns it at once, because it may be cancelled before it runs again.
            line.connection = await self._spare.take_or_connect(line.endpoint, other_than)
            return line.connection.claim()

        limit = max(self._limit(), _PATIENT_ATTEMPT_SECONDS if line.is_patient else 0)
        return await self._loop.within(limit, connect(), errors.Silent("no answer in time"))

    async def _choose_token(self, line: Line, connection: Connection) -> Metadata:
        is_new = line.need is Need.OPEN or not self.login.user
        login = line.login = self._calls.login if is_new else self.login
        if line.need is Need.LOGIN:
            await login.switch(connection)
        own, refused_at = self._token, self._refused_at
        if is_new or own is None or line.need is Need.LOGIN:
            return await login.metadata(connection)
        wait = refused_at + _LOGIN_WAIT * self._route.settings.ttl - self._loop.time()
        if wait > 0:
            # If this fails, the requests that need a login repeat it, and get its error.
            with suppress(HoldfastError):
                return await self._loop.within(wait, login.metadata(connection), errors.Silent())
        line.only_keeps = refused_at > -inf
        return own

    async def _converse(self, line: Line, connection: Connection, token: Metadata) -> None:
        line.token = token
        # Otherwise a leader that has lost its quorum would keep an idle stream open.
        metadata = (*token, NEEDS_LEADER)
        if self._route.count_addresses() > 1:
            metadata += (("holdfast-can-move", "1"),)
        with ExitStack() as calls:

            def call() -> Stream:
                return calls.enter_context(connection.open("/holdfast.v1.Locks/Session", metadata))

            stream = call()
            if line.need is Need.MOVE:
                # A stream that works is left only for a member that has a leader and room.
                await stream.accepted(self._limit())
            if not self._ready(line):
                return
            stream.send(line.first)
            if line.need is not Need.OPEN and self._route.count_addresses() < FEWEST_MEMBERS:
                stream = await self._send_copies(stream, line.first, call)
            line.stream = stream
            while True:
                match pb.decode_response(await stream.next()):
                    case pb.Refused(reason=pb.Reason.UNAUTHENTICATED, message=text):
                        raise errors.TokenRefused(text)
                    case pb.KeepSpare() as request:
                        self._spare.keep(connection, self._limit())
                        self._receive(request)
                    case response if response:
                        self._receive(response)

    async def _send_copies(
        self, first: Stream, attach: bytes, call: Callable[[], Stream]
    ) -> Stream:
        """Sends the Attach on further calls until one has headers. Returns the one that decides.

        A proxy that chooses a member for each call may choose one that hangs. The copies have one
        epoch, so the cluster applies at most one, and refuses the others.
        """
        copies = [first]

        def decisive() -> Stream | None:
            left = [it for it in copies if it.metadata.get("holdfast-reason") != "SUPERSEDED"]
            return next(filter(Stream.is_answered, left or copies), None)

        pause = max(_COPY_PAUSE * self._route.settings.ttl, _SHORTEST_COPY_PAUSE_SECONDS)
        while not (winner := decisive()):
            is_late = not await self._loop.until(first.changes, decisive, pause)
            if is_late and len(copies) < _MOST_COPIES and not any(it.metadata for it in copies):
                copies.append(call())
                copies[-1].changes = first.changes
                copies[-1].send(attach)
        for other in copies:
            if other is not winner:
                other.close()
        return winner

    def _explain(self, line: Line, error: HoldfastError) -> HoldfastError:
        if not line.login or not line.connection:
            return error
        error = line.login.explain(error, line.token)
        if isinstance(error, errors.TokenRefused) and line.token is self._token:
            self._refused_at = self._loop.time()
            if not line.was_attached:
                self._token = None
        is_invited = line.stream and "holdfast-attach-here" in line.stream.metadata
        # A proxy that balances calls may give a stray member the first of each connection.
        may_stay = is_invited or isinstance(error, errors.TokenRefused | errors.OtherCluster)
        if may_stay and (line.was_attached or not line.is_repeated) and not self.kept:
            self.kept = line.connection.claim()
        is_refused = isinstance(error, errors.Unauthenticated | errors.PermissionDenied)
        if is_refused and line.login is not self._calls.login and line.need is not Need.LOGIN:
            return errors.SessionEnded(f"the former user is refused: {error}")
        return error
