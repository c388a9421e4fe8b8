"""The hook `on_lock`: its events, and the calls of it for one request.

    requested --> waited --(if granted)--> held

Each phase is reported at most once, by the caller's thread or task. A client without a hook
creates nothing of this.
"""

import logging
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Literal

from . import _clock, _loop
from . import _errors as errors
from . import _messages as pb
from ._events import Events
from ._settings import to_label, to_text

#: What a request is for. Shards, read locks and semaphores are of the kind `lock`.
Kind = Literal["lock", "election", "once"]
Outcome = Literal["granted", "busy", "cancelled", "failed", "released", "lost"]

_KINDS: dict[int, Kind] = {pb.Kind.ELECTION: "election", pb.Kind.ONCE: "once"}
_WARNING_INTERVAL_SECONDS = 60


@dataclass(frozen=True)
class Obstacle:
    """The lock for which a request has waited, and the owner, label and token of its holder."""

    name: str
    owner: str
    label: str
    token: int


@dataclass(kw_only=True, slots=True)
class LockEvent:
    """What the option `on_lock` receives about a request, also of `lead`, `once` and `shards`.

    The hook runs in the caller's thread or task, so it sees the current trace. It delays that
    caller, or its event loop, but no renewal. If it raises an `Exception` or sets an invalid label,
    the request continues unchanged, and the client logs that at most once a minute.

    Attributes:
        phase: `requested` comes before the request is sent, and `waited` before the call returns
            or its work begins. After a grant, `held` follows at the release.
        names: The names of the locks, in the caller's order.
        kind: `election` for `lead`, `once` for `once`, and otherwise `lock`.
        label: The request's label, or "". In the phase `requested`, the hook can assign it.
        requested_at: The `time.time()` of the request.
        waited: The seconds from the request to the end of the wait.
        held: The seconds from the grant to the release.
        outcome: A wait ends as `granted`, `busy`, `cancelled` or `failed`, and a hold as `released`
            or `lost`. A hold that ends by a transfer, a move or a close counts as released.
        token: The fencing token, after a grant.
        error: Why the wait has ended without a grant, or why the hold was lost.
        obstacle: The holder that has kept a granted request waiting longest, as far as the lock's
            history shows, or else the latest known one. None if the request has met no holder.
    """

    phase: Literal["requested", "waited", "held"]
    names: tuple[str, ...]
    kind: Kind
    label: str
    requested_at: float
    waited: float = 0.0
    held: float = 0.0
    outcome: Outcome | None = None
    token: int | None = None
    error: BaseException | None = None
    obstacle: Obstacle | None = None


class Hook:
    """The application's function, whose failures only reach the log."""

    def __init__(self, function: Callable[[LockEvent], object], events: Events) -> None:
        self._function, self._events = function, events
        self._warned_at = -inf

    def call(self, event: LockEvent) -> str:
        """Passes a copy of the event to the function, and returns the label for the request."""
        # The collector can finalize an abandoned block on a thread of the engine.
        if _loop.running():
            return event.label
        try:
            self._function(copy := replace(event))
            return to_label(copy.label) if event.phase == "requested" else event.label
        except Exception as error:
            self._warn(event, error)
            return event.label

    def _warn(self, event: LockEvent, error: Exception) -> None:
        if (now := _clock.now()) < self._warned_at + _WARNING_INTERVAL_SECONDS:
            return
        self._warned_at = now
        failure = "".join(traceback.format_exception_only(error)).strip()
        frame, line = list(traceback.walk_tb(error.__traceback__))[-1]
        is_own = frame.f_globals.get("__package__") == __package__
        where = "" if is_own else f" ({frame.f_code.co_filename}:{line})"
        text = (
            f"on_lock has failed in the phase {event.phase} of {event.names[0]!r}, "
            f"which does not affect the request: {failure!r}{where}"
        )
        self._events.emit(logging.WARNING, "hook", text, lock=event.names[0])


class Trace:
    """The phases of one request."""

    def __init__(self, hook: Hook, wants: tuple[pb.Want, ...], kind: int, label: str) -> None:
        self._hook, self._began_at = hook, _clock.now()
        self._event = LockEvent(
            phase="requested",
            names=tuple(to_text(want.name) for want in wants),
            kind=to_kind(kind),
            label=label,
            requested_at=time.time(),
        )

    def requested(self) -> str:
        """Returns the label for the request."""
        self._event.label = self._hook.call(self._event)
        return self._event.label

    def granted(self, token: int, obstacle: pb.Obstacle | None) -> None:
        self._event.token = token
        self._end_wait("granted", None, obstacle)

    def ended(
        self, error: BaseException | None, loss: BaseException | None, obstacle: pb.Obstacle | None
    ) -> None:
        """Reports the end of the wait with its `error`, or that of the hold with its `loss`."""
        event = self._event
        if event.phase == "requested":
            self._end_wait(_outcome_of(error), error, obstacle)
        elif event.outcome == "granted":
            event.phase, event.outcome = "held", "lost" if loss else "released"
            event.held = _clock.now() - self._began_at - event.waited
            self._hook.call(replace(event, error=loss))

    def _end_wait(
        self, outcome: Outcome, error: BaseException | None, obstacle: pb.Obstacle | None
    ) -> None:
        event = self._event
        event.phase, event.outcome, event.waited = "waited", outcome, _clock.now() - self._began_at
        if obstacle and (holder := obstacle.holder):
            name = to_text(obstacle.name)
            event.obstacle = Obstacle(name, holder.owner, holder.label, holder.token)
        # The traceback of the error refers to this object, which therefore does not keep it.
        self._hook.call(replace(event, error=None if isinstance(error, GeneratorExit) else error))


def to_kind(kind: int) -> Kind:
    return _KINDS.get(kind, "lock")


def _outcome_of(error: BaseException | None) -> Outcome:
    if isinstance(error, errors.Busy):
        return "busy"
    is_failure = isinstance(error, Exception) and not isinstance(error, errors.Cancelled)
    return "failed" if is_failure else "cancelled"
