"""The search for a session's next stream, as pure rules: when and where an attempt begins.

    attempt --connected--> sends Attach --first response--> the session's stream
       |                        |
       +--- fails: the next address at once, or a backoff after a round
       +--- is slow: it continues, and another joins it after the hedging delay

The attempts that send the same Attach are a *race*. The cluster applies at most one of them.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from math import inf

from . import _errors as errors
from . import _timing as timing
from ._preference import Preference
from ._settings import Endpoint

#: The size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
FEWEST_MEMBERS = 3
#: A proxy may choose a hung member again and again, so this many attempts can run through it.
MOST_PROXIED_ATTEMPTS = 8


class Need(Enum):
    """Why a session wants a new stream. One that exists serves until an attempt is connected."""

    #: There is no session yet.
    OPEN = auto()
    #: The stream has broken, or its answer is late.
    ATTACH = auto()
    #: The member is about to stop.
    MOVE = auto()
    #: The stream's token is from a former password.
    LOGIN = auto()
    #: The stream works, but is not at the preferred address.
    RETURN = auto()


@dataclass(eq=False)
class Attempt:
    """A way to a member, which may become the session's stream."""

    endpoint: Endpoint
    need: Need
    #: When it has sent its Open or Attach, and when the first attempt of its race has.
    sent_at: float | None = None
    first_sent_at: float = -inf
    began_at: float = -inf
    #: Whether it goes to the first address of its endpoint, instead of the next in turn.
    is_for_preferred: bool = False
    #: Whether it goes to the winner of a check.
    is_for_winner: bool = False
    #: Its connection may be dead, so it leaves room for another. Its member may also just be slow.
    is_stale: bool = False


class Search:
    """`addresses` counts those of each endpoint, in this client's order. `chance` is for jitter.

    `is_away` is that of `Preference`, and `has_stalled` returns whether an endpoint is avoided.
    In all methods, `holds_end` is when the holds are cancelled, or None without holds.
    """

    def __init__(
        self,
        addresses: Callable[[], Mapping[Endpoint, int]],
        chance: Callable[[], float],
        is_away: Callable[[], bool] = lambda: False,
        has_stalled: Callable[[Endpoint], bool] = lambda _: False,
    ) -> None:
        self._addresses, self.chance, self._has_stalled = addresses, chance, has_stalled
        self.preference = Preference(is_away, chance)
        self.need: Need | None = None
        #: The running attempts. The caller ends each that disappears from here.
        self.attempts: list[Attempt] = []
        self._began_at = self._latest_at = -inf
        #: Until then, a broken stream continues this search.
        self._over_at = -inf
        #: When the next attempt begins, unless the hedging delay decides that.
        self._retry_at: float | None = None
        self._failures_in_round = 0
        #: Whether the latest failure has not counted, because its connection is reused.
        self._was_free = False
        self._is_superseded = False
        #: The index of the endpoint that has the next turn.
        self._turn = 0
        #: Whether the next attempt repeats the latest endpoint, or goes to the preferred address.
        self._repeats = self._tries_preferred = False
        #: The winner of a check, where the next attempt begins at once.
        self._winner: Endpoint | None = None
        self._next_stale_at = inf
        #: The endpoint of the stream that is to be replaced, and then that of each attempt to move.
        self._tried: list[Endpoint] = []

    def may_be_proxied(self) -> bool:
        return self._count_addresses() < FEWEST_MEMBERS

    def is_running(self) -> bool:
        """It also runs while its chosen stream waits for Attached."""
        return self._over_at == inf

    def steer(self, now: float, need: Need | None, present: Endpoint | None) -> None:
        """Begins, continues or ends the search. `present` has the stream that it would replace."""
        if need is self.need:
            return
        if (self.need, need) == (Need.MOVE, Need.ATTACH) and self.attempts:
            self.need = need
            return
        is_failover = now >= self._over_at and need in (Need.ATTACH, Need.MOVE)
        prefers = is_failover and not self._repeats and self.preference.begins_search()
        self._tries_preferred = prefers or need is Need.RETURN
        has_session_ended = (self.need, need) == (Need.ATTACH, Need.OPEN)
        if self.need and not has_session_ended:
            self.end()
        if need is None:
            return
        if now >= self._over_at:
            self.reset_backoff(now)
        self.need, self.attempts, self._over_at = need, [], inf
        self._tried = [present] if present else []
        if present:
            self._turn_to(present, beyond=1)

    def reset_backoff(self, now: float) -> None:
        self._began_at, self._retry_at, self._failures_in_round = now, now, 0

    def go_to(self, winner: Endpoint) -> None:
        """Lets the next attempt of a running search begin there at once, if it has room."""
        if winner in self._candidates():
            self._winner = winner

    def suspend(self) -> None:
        """Drops the attempts. The backoff continues if the session needs another stream."""
        self._winner = None
        self.need, self.attempts, self._retry_at = None, [], None

    def succeed(self, now: float) -> None:
        self.suspend()
        self.preference.note_attached(now)
        self._repeats = False
        self._over_at = now + timing.STABLE_SECONDS

    def end(self) -> None:
        self.suspend()
        self._over_at = -inf

    def excuse(self, seconds: float) -> None:
        """The time in which the caller was kept from running is no slowness of an attempt."""
        self._latest_at += seconds

    def mark_stale(self, now: float, ttl: int, holds_end: float | None) -> None:
        self._next_stale_at = inf
        for attempt in self.attempts:
            since = until = inf
            if holds_end is not None:
                since, until = timing.stale_period(ttl, attempt.began_at, holds_end)
            attempt.is_stale = since <= now <= until
            if now < since:
                self._next_stale_at = min(self._next_stale_at, since)

    def due_at(self, holds_end: float | None) -> float:
        """Returns when to `start` the next attempt, or without room when to `mark_stale` again."""
        if not self.need:
            return inf
        if self._winner:
            return -inf
        if not self._candidates():
            return self._next_stale_at
        if self._retry_at is not None:
            return self._retry_at
        if not self.attempts:
            return -inf
        lasted, left = self._latest_at - self._began_at, _left(holds_end, self._latest_at)
        return self._latest_at + timing.hedging_delay(lasted, left)

    def start(self, now: float) -> Attempt:
        assert self.need
        endpoints = list(self._addresses())
        if self._winner:
            attempt = Attempt(self._winner, self.need, began_at=now, is_for_winner=True)
            self._turn_to(attempt.endpoint, beyond=1)
        elif self._tries_preferred:
            attempt = Attempt(endpoints[0], self.need, began_at=now, is_for_preferred=True)
            # The first endpoint gets no second turn in a row.
            self._turn = max(self._turn % len(endpoints), 1)
        else:
            attempt = Attempt(self._candidates()[0], self.need, began_at=now)
            self._turn_to(attempt.endpoint, beyond=1)
        self._repeats = self._tries_preferred = False
        self._winner = None
        self.attempts.append(attempt)
        if self.need is Need.MOVE:
            self._tried.append(attempt.endpoint)
        self._latest_at, self._retry_at = now, None
        return attempt

    def join_race(self, now: float, attempt: Attempt) -> bool:
        """Records that it sends Attach. Returns whether that opens a race, with a higher epoch."""
        racers = self._racers()
        is_new = self._is_superseded or not racers
        if is_new:
            self.attempts = [it for it in self.attempts if it not in racers]
        if self.need is not Need.ATTACH:
            # The time beside a stream that has worked is no reason to hedge.
            self._latest_at, self._retry_at = now, None
        attempt.sent_at = now
        attempt.first_sent_at = now if is_new else racers[0].first_sent_at
        self.need, self._is_superseded = Need.ATTACH, False
        return is_new

    def fail(
        self,
        now: float,
        attempt: Attempt,
        error: errors.HoldfastError,
        *,
        stays: bool,
        ttl: int,
        holds_end: float | None,
    ) -> None:
        """Records the end of an attempt or the stream. If it `stays`, its connection is reused."""
        has_ended = isinstance(error, errors.SessionEnded)
        self._repeats = stays or has_ended
        if self._repeats or not (attempt.is_for_preferred and attempt in self.attempts):
            self._turn_to(attempt.endpoint, beyond=0 if self._repeats else 1)
        if attempt in self.attempts:
            self.attempts.remove(attempt)
        elif self.attempts and not stays and not has_ended:
            # The search for a successor of this stream is running already.
            return
        # Never twice in a row, because the member may close each connection that it has refused.
        self._was_free = stays and self.is_running() and not self._was_free
        if self._was_free and self.need is Need.MOVE:
            self._tried.remove(attempt.endpoint)
        if self._was_free or (has_ended and self.need is Need.ATTACH):
            self._retry_at = now
            return
        if isinstance(error, errors.Superseded) and self._racers():
            # Another racer has probably won, and its answer is on the way.
            self._is_superseded = True
            return
        if now >= self._over_at:
            return
        self._retry_at = now
        self._failures_in_round += 1
        free = 1 if self.need is Need.LOGIN else self._count_addresses() - len(self._occupied())
        if self._failures_in_round >= free or not isinstance(error, errors.Unavailable):
            self._failures_in_round = 0
            pause = timing.backoff(ttl, now - self._began_at, _left(holds_end, now))
            self._retry_at += timing.with_jitter(pause, self.chance())

    def _racers(self) -> list[Attempt]:
        return [it for it in self.attempts if it.sent_at is not None]

    def _occupied(self) -> list[Endpoint]:
        return [it.endpoint for it in self.attempts if not it.is_stale]

    def _count_addresses(self) -> int:
        return sum(self._addresses().values())

    def _candidates(self) -> list[Endpoint]:
        """Returns the endpoints with room for an attempt: the least busy first, then in turn.

        Those that have stalled come at the end of each round.
        """
        if self.need is Need.LOGIN:
            return [] if self.attempts else self._tried
        if self.need is Need.RETURN:
            return [] if self.attempts else list(self._addresses())[:1]
        addresses, is_move = self._addresses(), self.need is Need.MOVE
        used = Counter(self._tried if is_move else self._occupied())
        turn = self._turn % len(addresses)
        endpoints = [*addresses][turn:] + [*addresses][:turn]
        stalled = set(filter(self._has_stalled, endpoints))
        usual = sum(max(addresses[it] - used[it], 0) for it in endpoints if it not in stalled)
        is_round_ending = not is_move and self._failures_in_round >= usual
        endpoints.sort(
            key=lambda it: (used[it] / addresses[it], (it in stalled) != is_round_ending)
        )
        if is_move or not self.may_be_proxied():
            return [it for it in endpoints if used[it] < addresses[it]]
        return endpoints if used.total() < MOST_PROXIED_ATTEMPTS else []

    def _turn_to(self, endpoint: Endpoint, beyond: int) -> None:
        # The application may have replaced the list.
        if endpoint in (endpoints := list(self._addresses())):
            self._turn = endpoints.index(endpoint) + beyond


def _left(holds_end: float | None, at: float) -> float | None:
    return None if holds_end is None else holds_end - at
