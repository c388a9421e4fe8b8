"""When a session renews, gives up on an answer, and tries another member, as pure rules.

Times are seconds. `ttl` is the granted TTL, and `holds_left` the time until the holds are
cancelled, or None without holds. Safety depends on none of these rules.
"""

#: The longest wait for a connection or an answer. A longer TTL also counts as this, so that its
#: waiters notice a hung member.
LONGEST_WAIT_SECONDS = 60.0
#: A client that finds no other member in this time stays with one that stops.
MOVE_SECONDS = 5.0
#: A stream that breaks sooner after Attached continues the search that found it.
STABLE_SECONDS = 1.0
#: The least hedging delay and backoff. A healthy member needs this long on a busy machine.
_SHORTEST_DELAY_SECONDS = 0.1
#: The hedging delay without holds. Waiters are removed if their client stays away for 3 s.
_FIRST_HEDGING_SECONDS = 2.0
_LONGEST_HEDGING_SECONDS = 10.0
#: The greatest part of a backoff that is left out at random.
_JITTER = 0.25


def ping_interval(ttl: int) -> float:
    """A renewal waits three times for the GIL, and once more whenever a busy machine interrupts it.

    This leaves time for five waits of a tenth of the TTL.
    """
    return _capped(ttl) / 4


def answer_limit(ttl: int) -> float:
    """Returns how long an answer may take if the previous one was quick."""
    return _capped(ttl) / 6


def slow_answer_limit(ttl: int, took: float, has_holds: bool) -> float:
    """Returns how long an answer may take at least, if the previous one `took` so long."""
    return min(2 * took, _capped(ttl) / 3 if has_holds else LONGEST_WAIT_SECONDS)


def hedging_delay(lasted: float, holds_left: float | None) -> float:
    """Returns when another attempt joins one that begins after the search has `lasted` so long."""
    if holds_left is not None:
        return max(holds_left / 3, _SHORTEST_DELAY_SECONDS)
    return min(max(lasted, _FIRST_HEDGING_SECONDS), _LONGEST_HEDGING_SECONDS)


def stale_period(ttl: int, began_at: float, holds_end: float) -> tuple[float, float]:
    """Returns from when and until when a holder's attempt does not occupy its address.

    It has then used two thirds of its time. At the very end, further ones would only add load.
    """
    return holds_end - (holds_end - began_at) / 3, holds_end - _capped(ttl) / 40


def backoff(ttl: int, lasted: float, holds_left: float | None) -> float:
    """Returns the pause after a round of failures, without jitter."""
    longest = min(_capped(ttl) / 3, hedging_delay(lasted, holds_left))
    return min(max(lasted, _SHORTEST_DELAY_SECONDS), longest)


def with_jitter(pause: float, chance: float) -> float:
    """Spreads the clients of a reconnect storm. `chance` is random, from 0 to 1."""
    return pause * (1 - _JITTER * chance)


def _capped(ttl: int) -> float:
    return min(ttl, LONGEST_WAIT_SECONDS)
