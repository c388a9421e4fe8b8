"""Reports the holds that this client has given up by its own clock, once their places have left.

The cluster would otherwise record them as released. A whole fleet may report after an outage, so a
client makes one call at a time, on the connection of its session, and soon gives up.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._http2 import NEEDS_LEADER
from ._lines import Lines
from ._loop import Loop, Task

#: As many as a session has places. Further ones replace the oldest.
_MOST_WAITING = 10_000
#: The member's limit for one call.
_MOST_HOLDS = 256
#: A call takes no further name beyond this size, so that it delays no renewal.
_MOST_BYTES = 64 << 10
_ATTEMPTS = 3
_PAUSE_SECONDS = 1.0
#: For one attempt, which may need a login.
_CALL_SECONDS = 10.0
#: How long a closed client continues.
_LAST_SECONDS = 1.0


class LossReports:
    """For the session's thread."""

    def __init__(self, loop: Loop, lines: Lines) -> None:
        self._loop, self._lines = loop, lines
        self._waiting: deque[pb.LostHold] = deque(maxlen=_MOST_WAITING)
        self._task: Task[None] | None = None

    def add(self, holds: Iterable[pb.LostHold]) -> None:
        self._waiting.extend(holds)
        if not self._is_busy():
            self._task = Task(self._loop, self._send_all())

    def finish(self) -> None:
        """Runs the loop of a closed client for its last reports."""
        end = self._loop.time() + _LAST_SECONDS
        while self._is_busy() and self._lines.attached() and self._loop.time() < end:
            self._loop.turn(end - self._loop.time())

    def _is_busy(self) -> bool:
        return self._task is not None and not self._task.is_done()

    async def _send_all(self) -> None:
        while self._waiting:
            if not await self._send(self._next_request()):
                self._waiting.clear()

    def _next_request(self) -> pb.ReportLossesRequest:
        holds: list[pb.LostHold] = []
        size = 0
        while self._waiting and len(holds) < _MOST_HOLDS and size < _MOST_BYTES:
            holds.append(self._waiting.popleft())
            size += len(holds[-1].name)
        return pb.ReportLossesRequest(tuple(holds))

    async def _send(self, request: pb.ReportLossesRequest) -> bool:
        for attempt in range(_ATTEMPTS):
            # The second follows at once, because the first has often only met an expired token.
            if attempt > 1:
                await self._loop.sleep(_PAUSE_SECONDS)
            # The application knows of the loss already.
            with suppress(HoldfastError):
                await self._loop.within(_CALL_SECONDS, self._call(request), errors.Silent())
                return True
        return False

    async def _call(self, request: pb.ReportLossesRequest) -> None:
        connection, login = self._lines.attached(), self._lines.login
        if not connection:
            raise errors.NotApplied("the session is not attached")
        token = await login.metadata(connection)
        try:
            await connection.call(pb.REPORT_LOSSES, request, pb.Empty, *token, NEEDS_LEADER)
        except HoldfastError as error:
            raise login.explain(error, token) from None
