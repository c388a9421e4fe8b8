"""When a session returns to its client's preferred address, and looks it up, as pure rules.

    attached elsewhere -> a random pause -> a quick renewal -> one attempt -> accepted -> Attach

Failovers alone would gather a fleet on one member. A return follows a renewal and ends before the
next is due, so it leaves a stream only while the validity is longest.
"""

from collections.abc import Callable
from math import inf

from . import _timing as timing

#: The pause before a return is one of these, plus a random part of the jitter. So a fleet is spread
#: within a minute, even after the third crash of one member.
_BACKOFF_SECONDS = (5, 10, 20, 40, 80, 160, 300)
_JITTER_SECONDS = 30
#: A stream that lasts so long at the preferred address resets the backoff.
_SETTLED_SECONDS = 60
#: Holds must outlast a return by this time, in which the client can still attach elsewhere.
_MARGIN_SECONDS = 2
#: A name may lack a member while that restarts, and have a new address for it afterwards.
LOOKUP_SECONDS = 15
#: An idle fleet must not keep the name servers busy, so the interval doubles up to this.
_LONGEST_LOOKUP_SECONDS = 300


class Preference:
    """`is_away` returns whether the client prefers another address than that of its stream."""

    def __init__(self, is_away: Callable[[], bool], chance: Callable[[], float]) -> None:
        self._is_away, self._chance = is_away, chance
        self._was_away = False
        #: The returns that were slow or accepted since the backoff was reset.
        self._returns = 0
        self._attached_at = self._backoff_from = inf

    def begins_search(self) -> bool:
        """Whether a new search tries the preferred address first."""
        return self._was_away and not self._returns

    def note_attached(self, now: float) -> None:
        self._attached_at = now
        self._postpone(now)

    def note_renewed(self, now: float) -> None:
        self._was_away = self._is_away()
        if self._was_away:
            return
        if now - self._attached_at >= _SETTLED_SECONDS:
            self._returns = 0
        self._postpone(now)

    def note_refused(self) -> None:
        """A member that is down has no cost from a return, and needs its share when it is back."""
        self._returns = max(self._returns - 1, 0)

    def start_return(self, now: float, sent_at: float, ttl: int, holds_end: float | None) -> float:
        """Follows the answer to a renewal. Returns when the return ends, or -inf if none is due."""
        limit = min(timing.ping_interval(ttl), timing.MOVE_SECONDS)
        until = sent_at + limit
        # A slow cluster has no time to spare for handshakes.
        is_slow = now - sent_at > limit / 5
        is_short = holds_end is not None and holds_end < until + _MARGIN_SECONDS
        backoff = _BACKOFF_SECONDS[min(self._returns, len(_BACKOFF_SECONDS) - 1)]
        if not self._was_away or now < self._backoff_from + backoff or is_slow or is_short:
            return -inf
        self._returns += 1
        self._postpone(now)
        return until

    def _postpone(self, now: float) -> None:
        self._backoff_from = now + _JITTER_SECONDS * self._chance()


class LookupPace:
    """When to look the name of the preferred address up again."""

    def __init__(self) -> None:
        self._known: object = None
        self._interval, self._waited = LOOKUP_SECONDS, 0

    def is_due(self, known: object) -> bool:
        """Call it every `LOOKUP_SECONDS` with the latest answer, also that for a connection."""
        if known != self._known:
            self._known, self._interval = known, LOOKUP_SECONDS
        self._waited += LOOKUP_SECONDS
        if self._waited < self._interval:
            return False
        self._interval, self._waited = min(2 * self._interval, _LONGEST_LOOKUP_SECONDS), 0
        return True
