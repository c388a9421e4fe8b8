"""The wait for a grant, which names its obstacle: in the log after 30 s, and when it runs out.

The caller's own thread or task takes these steps, so a quick grant costs no Explain.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Generator
from math import inf

from . import _errors as errors
from ._holds import LEAST_ANSWER_SECONDS, Ticket
from ._refusals import busy
from ._requests import describe
from ._sites import call_site
from ._steps import Role
from ._waiting import Steps, Wait

_WARNING_SECONDS = 30
#: The obstacle is requested this long before it is needed.
_EXPLAIN_LEAD_SECONDS = 0.5


def await_grant(ticket: Ticket) -> Steps:
    """Enters, and yields what to wait for. Raises unless the hold is valid at the end.

    After any exception, the caller must `abandon` the ticket.
    """
    if ticket.spec.role is Role.LOCK and not ticket.is_once:
        ticket.site = call_site()
    ticket.enter()
    waiter, limit = _Waiter(ticket), ticket.spec.wait
    steps: list[tuple[float, Callable[[], None]]] = []
    if LEAST_ANSWER_SECONDS <= limit < inf:
        steps.append((limit - _EXPLAIN_LEAD_SECONDS, ticket.explain))
    if limit > _WARNING_SECONDS and ticket.site:
        steps.append((_WARNING_SECONDS - _EXPLAIN_LEAD_SECONDS, ticket.explain))
        steps.append((_WARNING_SECONDS, waiter.warn))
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
    ticket.report_grant()


class _Waiter:
    def __init__(self, ticket: Ticket) -> None:
        self._ticket, self._began_at = ticket, time.monotonic()

    def until(self, age: float, is_ready: Callable[[], bool]) -> Generator[Wait, None, bool]:
        """Returns whether `is_ready()` became true before the wait had lasted `age` seconds."""
        if not is_ready():
            yield Wait(self._ticket.changes, is_ready, self._began_at + age - time.monotonic())
        return is_ready()

    def timed_out(self) -> errors.HoldfastError:
        ticket, trouble = self._ticket, self._ticket.engine.session.trouble
        names = describe(ticket.spec.wants)
        if trouble or not ticket.queued_token:
            why = trouble or "the member has not responded"
            return errors.Unavailable(f"no response for {names} in time: {why}")
        obstacle = self._obstacle()
        text = f"{names} was not granted within {ticket.spec.wait} s: {obstacle}"
        return errors.Busy(text, obstacle.owner, obstacle.token, obstacle.label)

    def warn(self) -> None:
        ticket = self._ticket
        names = describe(ticket.spec.wants, ticket.label)
        parts = [f"still waiting for {names} after {_WARNING_SECONDS} s", str(self._obstacle())]
        if own := [describe(it.spec.wants) for it in ticket.enclosing()]:
            parts.append(f"this caller holds {', '.join(own)}")
        parts.append(f"it waits in {ticket.site}, {_runner()}")
        ticket.emit(logging.WARNING, "waiting", "; ".join(parts))

    def _obstacle(self) -> errors.Busy:
        obstacle = self._ticket.obstacle
        return busy(obstacle) if obstacle else errors.Busy("the holder is unknown")


def _runner() -> str:
    # This fails without a running loop.
    with contextlib.suppress(RuntimeError):
        if task := asyncio.current_task():
            return f"task {task.get_name()!r}"
    return f"thread {threading.current_thread().name!r}"
