"""The streams of a session, from their connections and tokens to their ends."""

import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NoReturn

from . import _errors as errors
from . import _messages as pb
from . import _steps as steps
from ._calls import Calls
from ._checks import Stall, Target
from ._dial import Address
from ._errors import HoldfastError
from ._http2 import NEEDS_LEADER, Connection, Metadata, Stream
from ._login import Login
from ._loop import Task
from ._machine import Machine
from ._search import Attempt, Need
from ._timing import LONGEST_WAIT_SECONDS
from ._waiting import Changes

#: For this part of the TTL, a session waits for a new token before it attaches with its old one.
_LOGIN_WAIT = 1 / 20


@dataclass(eq=False)
class Line:
    """The connection, token and call of an attempt."""

    attempt: Attempt
    task: Task[None] | None = None
    check: Task[None] | None = None
    address: Address | None = None
    connection: Connection | None = None
    connected: Changes = field(default_factory=Changes)
    stream: Stream | None = None
    login: Login | None = None
    token: Metadata | None = None
    #: Whether the line before it has failed on the same connection.
    is_repeated: bool = False
    was_attached: bool = False


class Lines:
    """`step` passes the events of all lines to the machine."""

    def __init__(self, calls: Calls, machine: Machine, step: Callable[[steps.Event], None]) -> None:
        self._calls, self._route, self._loop = calls, calls.route, calls.route.loop
        self._machine, self._step = machine, step
        #: A session belongs to the user who has opened it.
        self.login = calls.login
        #: The token with which it was last attached. The cluster remembers that token, so it keeps
        #: the session even when it is refused for all else.
        self._token: Metadata | None = None
        self._refused_at = -inf
        self._running: dict[Attempt, Line] = {}
        #: An idle connection for a later attempt, and whether that is the very next one.
        self._kept: Connection | None = None
        self._stays = False
        #: That of the first stream. The preferred address is in it, because it is within reach.
        self._family: socket.AddressFamily | None = None
        self._winner: Target | None = None
        calls.links.on_stall = lambda stall: self._loop.post(partial(self._follow, stall))

    def start(self, attempt: Attempt) -> None:
        line = self._running[attempt] = Line(attempt)
        line.task = Task(self._loop, self._run(line))

    def end_all_but(self, wanted: Collection[Attempt | None]) -> None:
        for line in [self._running.pop(it) for it in list(self._running) if it not in wanted]:
            for task in filter(None, (line.task, line.check)):
                task.cancel()
            self._close_if_unused(line.connection)

    def check(self, attempt: Attempt) -> None:
        line = self._running[attempt]
        line.check = Task(self._loop, self._check(line))

    def send(self, attempt: Attempt, message: pb.Request) -> None:
        stream = self._running[attempt].stream
        assert stream, "the machine sends only on attempts that were found"
        stream.send(pb.encode_request(message))

    def connection(self, attempt: Attempt | None) -> Connection | None:
        return self._running[attempt].connection if attempt else None

    def is_away(self) -> bool:
        """Whether the client prefers another address than that of the session's stream.

        It prefers none that has stalled, and none among proxies, which choose the member.
        """
        route, present = self._route, self.connection(self._machine.stream)
        if not present or route.settings.listed_order or route.may_be_proxied():
            return False
        self._family = self._family or present.address[0]
        preferred = route.dialer.first_address(route.endpoints()[0], self._family)
        return present.address != preferred and not (
            preferred and route.dialer.has_stalled(preferred)
        )

    def attached(self) -> Connection | None:
        """Returns the connection on which the session is attached, or was closed."""
        return next((it.connection for it in self._running.values() if it.was_attached), None)

    def adopt(self, attempt: Attempt) -> None:
        """Records that the session is attached on its line."""
        line = self._running[attempt]
        line.was_attached = True
        if line.connection:
            line.connection.is_verified = True
            self._route.note_home(line.connection)
        if line.login:
            self.login, self._token, self._refused_at = line.login, line.token, -inf

    def has_new_password(self) -> bool:
        """Whether the session should log in and attach again."""
        return self._token is not None and self.login.should_replace(self._token)

    def keep(self, connection: Connection | None, stays: bool = False) -> None:
        """Replaces the idle connection."""
        former, self._kept, self._stays = self._kept, connection, stays
        self._close_if_unused(former)

    def _close_if_unused(self, connection: Connection | None) -> None:
        used = (self._kept, *map(self.connection, self._running))
        if connection and connection not in used:
            connection.retire()

    async def _check(self, line: Line) -> None:
        async def probe_own() -> None:
            await self._loop.until(line.connected, lambda: line.connection)
            own = line.connection
            assert own
            await self._calls.checks.probe_own(self._loop, own, own.unanswered_bytes())

        def has_responded() -> bool:
            return line.connection is not None and line.connection.served_at > began

        stall, began = None, self._loop.time()
        # The census of the start asks all addresses already.
        if self._route.home:
            stall = await self._calls.checks.run(self._loop, line.address, probe_own, has_responded)
        if stall:
            self._winner = stall.winner
            if not self._route.may_be_proxied():
                self._calls.loop.post(partial(self._calls.links.follow, stall))
        self._step(steps.Checked(line.attempt, stall.winner.endpoint if stall else None))

    def _follow(self, stall: Stall) -> None:
        """Leaves a member at which the calls have stalled. Behind a proxy it may be another."""
        stream = self._machine.stream
        is_there = stream and self._running[stream].address == stall.address
        if stream and is_there and not self._route.may_be_proxied():
            self._winner = stall.winner
            self._step(steps.Checked(stream, stall.winner.endpoint))

    async def _run(self, line: Line) -> None:
        try:
            late = errors.Silent("no response in time")
            ready = await self._loop.within(LONGEST_WAIT_SECONDS, self._prepare(line), late)
            await self._converse(line, *ready)
        except HoldfastError as error:
            failed = self._explain(line, error.with_traceback(None))
        except Exception as error:
            failed = self._explain(line, errors.Unavailable(f"the stream has failed: {error!r}"))
        self._step(failed)

    async def _prepare(self, line: Line) -> tuple[Connection, Metadata]:
        connection = line.connection = await self._connect(line)
        line.address = connection.address
        line.connected.notify()
        if line.attempt.need is Need.OPEN:
            await self._route.verify(connection)
        return connection, await self._choose_token(line, connection)

    async def _connect(self, line: Line) -> Connection:
        endpoint, need = line.attempt.endpoint, line.attempt.need
        present = self.connection(self._machine.stream)
        if need is Need.LOGIN and present and not present.is_retired:
            return present
        if line.attempt.is_for_winner and self._winner:
            line.address = self._winner.address
            return await self._route.connect(endpoint, [line.address])
        await self._route.find_home()
        addresses = await self._route.resolve(endpoint)
        if line.attempt.is_for_preferred:
            preferred = self._route.dialer.first_address(endpoint, self._family)
            addresses = [preferred] if preferred else []
        if need is Need.MOVE or not self._route.may_be_proxied():
            # Otherwise all attempts for one name would end up at the member that hangs.
            rivals = list(self._running)
            if need is not Need.MOVE:
                rivals = [it for it in rivals if it is not self._machine.stream and not it.is_stale]
            busy = [self._running[it].address for it in rivals]
            addresses = [it for it in addresses if it not in busy]
        if not addresses:
            raise errors.NotApplied("it has no other address")
        line.address, kept = addresses[0], self._kept
        if kept and kept.address in (addresses if self._stays else addresses[:1]):
            if not kept.is_retired and self._route.is_home(kept):
                self._route.dialer.avoid(kept.address)
                self._kept, line.is_repeated = None, self._stays
                return kept
            self.keep(None)
        return await self._route.connect(endpoint, addresses)

    async def _choose_token(self, line: Line, connection: Connection) -> Metadata:
        need = line.attempt.need
        is_new = need is Need.OPEN or not self.login.user
        login = line.login = self._calls.login if is_new else self.login
        if need is Need.LOGIN:
            await self._route.verify(connection)
            await login.switch(connection)
        own, refused_at = self._token, self._refused_at
        if is_new or own is None or need is Need.LOGIN:
            return await self._log_in(login, connection)
        wait = refused_at + _LOGIN_WAIT * self._machine.ttl - self._loop.time()
        if wait > 0:
            # If this fails, the old token may still attach. After its refusal, the login repeats.
            with suppress(HoldfastError):
                renewal = self._log_in(login, connection)
                return await self._loop.within(wait, renewal, errors.Silent())
        return own

    async def _log_in(self, login: Login, connection: Connection) -> Metadata:
        if (token := login.token) is not None:
            return token
        # A foreign member must never receive the password.
        await self._route.verify(connection)
        return await login.metadata(connection)

    async def _converse(self, line: Line, connection: Connection, token: Metadata) -> NoReturn:
        line.token = token
        # Otherwise a leader that has lost its quorum would keep an idle stream open.
        metadata = (*token, NEEDS_LEADER, ("holdfast-heartbeat", "true"))
        if self._route.count_addresses() > 1:
            metadata += (("holdfast-can-move", "1"),)
        if self._route.settings.is_default_ttl:
            metadata += (("holdfast-default-ttl", "1"),)
        with connection.open("/holdfast.v1.Locks/Session", metadata) as stream:
            line.stream = stream
            if line.attempt.need in (Need.MOVE, Need.RETURN):
                # A stream that works is left only for a member that has a leader and room.
                await stream.accepted(LONGEST_WAIT_SECONDS)
            self._step(steps.Found(line.attempt))
            while True:
                patience = inf if line.was_attached else LONGEST_WAIT_SECONDS
                data = await stream.next(patience)
                match pb.decode_response(data):
                    case None if not data:
                        self._step(steps.Heartbeat(line.attempt))
                    case pb.Refused(reason=pb.Reason.UNAUTHENTICATED, message=text):
                        raise errors.TokenRefused(text)
                    case response if response:
                        self._step(steps.Received(line.attempt, response))

    def _explain(self, line: Line, error: HoldfastError) -> steps.Failed:
        if not line.login or not line.connection:
            return steps.Failed(line.attempt, error)
        trailers = line.stream.metadata if line.stream else {}
        if isinstance(error, errors.OtherCluster):
            # A second refusal on one connection is no news.
            if not line.is_repeated:
                self._route.note_foreign(line.connection, error.cluster)
        elif "holdfast-reason" in trailers or isinstance(error, errors.NoLeader):
            self._route.note_home(line.connection)
        error = line.login.explain(error, line.token)
        if isinstance(error, errors.TokenRefused) and line.token is self._token:
            self._refused_at = self._loop.time()
            if not line.was_attached:
                self._token = None
        is_invited = "holdfast-attach-here" in trailers
        # A proxy that balances calls may give a foreign member the first of each connection.
        may_stay = is_invited or isinstance(error, errors.TokenRefused | errors.OtherCluster)
        stays = may_stay and (line.was_attached or not line.is_repeated)
        # A new connection through a proxy may lead to a member that has a leader.
        is_member = not self._route.may_be_proxied()
        has_room = not self._kept or self._kept.is_retired
        if stays or (isinstance(error, errors.NoLeader) and is_member and has_room):
            self.keep(line.connection, stays)
        is_refused = isinstance(error, errors.Unauthenticated | errors.PermissionDenied)
        is_for_login = line.attempt.need is Need.LOGIN
        if is_refused and line.login is not self._calls.login and not is_for_login:
            error = errors.SessionEnded(f"the former user is refused: {error}")
        return steps.Failed(line.attempt, error, stays)
