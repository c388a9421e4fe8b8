"""Why a session wants a new stream, and how urgently, as pure rules."""

from enum import Enum, auto
from math import inf

#: The size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
FEWEST_MEMBERS = 3
#: When a member fails, all its clients connect at once, and further attempts add to that load.
_LONGEST_HEAD_START_SECONDS = 4.0
#: Waiters are removed if their client stays away for 3 s.
_WAITING_HEAD_START_SECONDS = 2.0
#: A healthy member needs this long on a busy machine.
_SHORTEST_HEAD_START_SECONDS = 0.1
#: A client without holds adds an attempt at least every 16 s, in case the others hang for good.
_MOST_DOUBLINGS = 3
#: A client that finds no other member in this time stays.
_MOVE_SECONDS = 5.0
#: A client obeys so many moves for balance in a row, and one more after each refill. Its addresses
#: may all lead to the same member.
_MOST_MOVES = 3
_REFILL_SECONDS = 300.0
#: A client receives no news of its locks while it rests.
_LONGEST_REST_SECONDS = 4.0
#: A client that is asked to stay waits at most so much longer: its own connection may be the cause.
_LONGEST_STAY_SECONDS = 10.0


class Need(Enum):
    """A stream that exists stays in use until the new one is found."""

    #: There is no session yet.
    OPEN = auto()
    #: There is no stream, or a slow one without holds.
    ATTACH = auto()
    #: Holds depend on a slow stream.
    REPLACE = auto()
    #: The member has asked the client to leave.
    MOVE = auto()
    #: The stream's token cannot enter the requests that wait, or is from a former password.
    LOGIN = auto()


def head_start(ttl: int, running: int) -> float:
    """Returns how long the latest of the `running` attempts has before another one joins them."""
    doublings = min(max(running - 2, 0), _MOST_DOUBLINGS)
    return min(ttl / 6, _WAITING_HEAD_START_SECONDS) * (1 << doublings)


def head_start_of_holder(ttl: int, left: float, suspects_proxy: bool, has_waiters: bool) -> float:
    """The same for a client whose holds have `left` seconds."""
    # A proxy gives every third attempt to the member that hangs. A dozen fit into the time left.
    wanted = ttl / 50 if suspects_proxy else max(left / 2, ttl / 16)
    longest = _WAITING_HEAD_START_SECONDS if has_waiters else _LONGEST_HEAD_START_SECONDS
    return min(max(wanted, _SHORTEST_HEAD_START_SECONDS), longest)


def rest(spread: float, period: float, longest: float) -> float:
    """Returns how long an idle client waits before it replaces a broken stream.

    The clients of a lost member then arrive over `spread` in the order of their renewals, and none
    later than its renewal was due. `period` is the time between two renewals, and `longest` the
    time that this client can afford.
    """
    return max(longest, 0) * min(spread, period, _LONGEST_REST_SECONDS) / period


def stay_until(usual: float, holds_end: float, ttl: int) -> float:
    """Postpones the `usual` deadline for an answer, because no other member could answer sooner.

    A tenth of the TTL remains for another connection.
    """
    return max(usual, min(usual + _LONGEST_STAY_SECONDS, holds_end - ttl / 10))


class Moves:
    """Decides which requests to move a client obeys."""

    def __init__(self, listed_order: bool) -> None:
        self._listed_order = listed_order
        self._refilled_at = -inf

    def refill(self) -> None:
        self._refilled_at = -inf

    def obey_until(self, now: float, is_stopping: bool) -> float:
        """Returns until when to look for another member."""
        refilled_at = max(self._refilled_at, now) + _REFILL_SECONDS
        if is_stopping:
            refilled_at = -inf
        elif self._listed_order or refilled_at > now + _MOST_MOVES * _REFILL_SECONDS:
            return -inf
        self._refilled_at = refilled_at
        return now + _MOVE_SECONDS
