"""The wait for a grant, which names its obstacle: in the log after 30 s, and when it runs out.

The caller's own thread or task takes these steps, so a quick grant costs no lookup and no stack.
"""

import asyncio
import contextlib
import logging
import sys
import threading
import time
from collections.abc import Callable, Generator
from math import inf
from types import FrameType

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._holds import LEAST_ANSWER_SECONDS, Ticket
from ._lookups import Lookup
from ._refusals import busy
from ._requests import describe
from ._settings import to_text
from ._steps import Role
from ._waiting import Steps, Wait

_WARNING_SECONDS = 30
#: The holder is read this long before it is needed, but not in the first half of a wait.
_LOOKUP_LEAD_SECONDS = 2.0


def await_grant(ticket: Ticket, *, is_standby: bool = False) -> Steps:
    """Enters, and yields what to wait for. Raises unless the hold is valid at the end."""
    waiter, limit = _Waiter(ticket), ticket.spec.wait
    steps: list[tuple[float, Callable[[], None]]] = []
    if 0 < limit < inf:
        steps.append((max(limit - _LOOKUP_LEAD_SECONDS, limit / 2), waiter.look_up))
    if limit > _WARNING_SECONDS and ticket.spec.role is Role.LOCK and not is_standby:
        steps.append((_WARNING_SECONDS - _LOOKUP_LEAD_SECONDS, waiter.look_up))
        steps.append((_WARNING_SECONDS, waiter.warn))
    ticket.enter()
    for at, step in sorted(steps, key=lambda it: it[0]):
        if (yield from waiter.until(at, ticket.is_answered)):
            break
        step()
    yield from waiter.until(limit or ticket.engine.settings.timeout, ticket.is_answered)
    if limit:
        yield from waiter.until(LEAST_ANSWER_SECONDS, ticket.is_queued_or_answered)
    if not ticket.is_answered():
        raise waiter.timed_out()
    ticket.check()


class _Waiter:
    def __init__(self, ticket: Ticket) -> None:
        self._ticket, self._engine = ticket, ticket.engine
        # Timers do not count a suspension, and the library's clock does.
        self._began_at, self._timed_from = _clock.now(), time.monotonic()
        self._lookups: list[Lookup] = []

    def until(self, age: float, is_ready: Callable[[], bool]) -> Generator[Wait, None, bool]:
        """Returns whether `is_ready()` became true before the wait had lasted `age` seconds."""
        if not is_ready():
            yield Wait(self._ticket.changes, is_ready, self._timed_from + age - time.monotonic())
        return is_ready()

    def look_up(self) -> None:
        def find() -> None:
            names = (want.name for want in self._ticket.spec.wants)
            found = (self._engine.lookups.find(name, self._began_at) for name in names)
            self._lookups = list(filter(None, found))

        # A cluster that is in trouble needs no further calls.
        if self._ticket.queued_token and not self._engine.session.trouble:
            self._engine.post_call(find)

    def timed_out(self) -> errors.HoldfastError:
        ticket, trouble = self._ticket, self._engine.session.trouble
        names = describe(ticket.spec.wants)
        if trouble or not ticket.queued_token:
            why = trouble or "the member has not responded"
            return errors.Unavailable(f"no response for {names} in time: {why}")
        obstacle = self._obstacle()
        text = f"{names} was not granted within {ticket.spec.wait} s: {obstacle}"
        return errors.Busy(text, obstacle.owner, obstacle.token)

    def warn(self) -> None:
        ticket = self._ticket
        names = describe(ticket.spec.wants)
        parts = [f"still waiting for {names} after {_WARNING_SECONDS} s", str(self._obstacle())]
        if own := [describe(it.spec.wants) for it in ticket.enclosing()]:
            parts.append(f"this caller holds {', '.join(own)}")
        parts.append(f"it waits in {_call_site()}")
        name = to_text(ticket.spec.wants[0].name)
        self._engine.events.emit(logging.WARNING, "waiting", "; ".join(parts), lock=name)

    def _obstacle(self) -> errors.Busy:
        for lookup in self._lookups:
            # A request for several names holds those that are free.
            tokens = [holder.token for holder in lookup.holders]
            if tokens and self._ticket.queued_token not in tokens:
                return busy(pb.Busy(name=lookup.name, holder=lookup.holders[0]))
        return errors.Busy("the holder is unknown")


def _call_site() -> str:
    """Returns the innermost function of the application, and its thread or task."""
    frame: FrameType = sys._getframe()
    while frame.f_back and _is_plumbing(frame):
        frame = frame.f_back
    runner = f"thread {threading.current_thread().name!r}"
    # This fails without a running loop.
    with contextlib.suppress(RuntimeError):
        if task := asyncio.current_task():
            runner = f"task {task.get_name()!r}"
    return f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno}), {runner}"


def _is_plumbing(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package in (__package__, contextlib.__name__)
