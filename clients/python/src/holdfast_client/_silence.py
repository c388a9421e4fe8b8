"""When a silent member is checked, and how long one that has stalled is avoided, as pure rules.

Times are seconds. "Leaving a stalled member" in the specification of sessions has the reasons.
"""

from collections.abc import Hashable
from math import inf

#: How long a call waits for any response on its connection, and a probe for its own.
PATIENCE_SECONDS = 0.5
#: A proxy may choose a member for each call, so that a probe proves nothing. With so few addresses
#: that they may be proxies, a call without any response is repeated after at least this time.
PROXIED_PATIENCE_SECONDS = 2.0
#: A probe would wait behind more unanswered bytes, so it then takes a new connection.
CONGESTED_BYTES = 64 << 10
#: A member sends a waiter a heartbeat after each quiet second.
_HEARTBEAT_PATIENCE_SECONDS = 1.5
_FIRST_AVOIDANCE_SECONDS, _LONGEST_AVOIDANCE_SECONDS = 30.0, 600.0


class Silence:
    """Decides when the member of one connection or session is checked."""

    def __init__(self) -> None:
        self._heard_at = -inf
        #: When the oldest call began that has waited through no check.
        self._called_at = inf
        #: That of the other calls, or infinite without any.
        self._patience = inf
        self._heartbeat_patience = _HEARTBEAT_PATIENCE_SECONDS

    def note_call(self, now: float) -> None:
        self._called_at = min(self._called_at, now)
        # A busy session has no quiet second, and so gets no heartbeat that would reset it.
        self._heartbeat_patience = _HEARTBEAT_PATIENCE_SECONDS

    def note_idle(self) -> None:
        """All calls have their responses."""
        self._called_at = self._patience = inf

    def note_response(self, at: float) -> None:
        self._heard_at = max(self._heard_at, at)

    def note_heartbeat(self, now: float) -> None:
        self._heard_at, self._heartbeat_patience = now, _HEARTBEAT_PATIENCE_SECONDS

    def note_waiter_check(self) -> None:
        """Members of the previous release send no heartbeats."""
        self._heartbeat_patience *= 2

    def note_checked(self, now: float, *, may_be_proxied: bool) -> None:
        self._patience = 2 * (PATIENCE_SECONDS if self._called_at < inf else self._patience)
        if may_be_proxied:
            # Further probes could turn a round robin back to the stalled member for the repetition.
            self._patience = inf
        self._heard_at, self._called_at = now, inf

    def excuse(self, seconds: float) -> None:
        """The time in which the caller was kept from running is no silence of the member."""
        self._heard_at += seconds
        self._called_at += seconds

    def check_at(self, *, has_waiter: bool = False) -> float:
        patience = min(self._patience, self._heartbeat_patience if has_waiter else inf)
        for_new_call = max(self._heard_at, self._called_at) + PATIENCE_SECONDS
        return min(for_new_call, self._heard_at + patience if patience < inf else inf)


class Avoidance:
    """The addresses whose members have stalled. Only one thread may call `note_stall`."""

    def __init__(self) -> None:
        #: The time of the latest stall, and how long the address is avoided after it.
        self._stalls: dict[Hashable, tuple[float, float]] = {}

    def note_stall(self, now: float, address: Hashable) -> None:
        oldest = now - _LONGEST_AVOIDANCE_SECONDS
        recent = {it: stall for it, stall in self._stalls.items() if stall[0] > oldest}
        seconds = 2 * recent[address][1] if address in recent else _FIRST_AVOIDANCE_SECONDS
        self._stalls = recent | {address: (now, min(seconds, _LONGEST_AVOIDANCE_SECONDS))}

    def covers(self, now: float, address: Hashable) -> bool:
        at, seconds = self._stalls.get(address, (-inf, 0))
        return now < at + seconds
