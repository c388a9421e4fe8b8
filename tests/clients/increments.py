"""The rules for the counters: each increment happens once, and no call waits long for a fault."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

BOUND_MS = 3000
KILL_BOUND_MS = 1000


class Increment(NamedTuple):
    """The times are those of the program, in ms since 1970."""

    program: str
    name: str
    value: int
    asked: int
    granted: int
    read: int
    written: int
    released: int


class Wait(NamedTuple):
    program: str
    call: str
    began: int
    ended: int

    @property
    def ms(self) -> int:
        return self.ended - self.began


@dataclass
class Fault:
    kind: str
    is_at_leader: bool
    began: int
    # When all members serve again.
    ended: int
    # The programs that were connected to the member.
    struck: set[str]

    def overlaps(self, wait: Wait) -> bool:
        return wait.began <= self.ended and self.began <= wait.ended


def _by_counter(increments: Iterable[Increment]) -> dict[str, list[Increment]]:
    counters = defaultdict(list)
    for increment in sorted(increments, key=lambda it: it.value):
        counters[increment.name].append(increment)
    return counters


def miscounts(
    increments: Iterable[Increment], stored: Mapping[str, tuple[int, int]], in_doubt: Sequence[str]
) -> Iterator[str]:
    """`stored` has the value and the version of each counter's key. A write that is applied twice
    may leave the same value, but never the same version. `in_doubt` has the counter of each
    increment whose program has failed."""
    for name, done in _by_counter(increments).items():
        value, version = stored[name]
        values = {it.value for it in done}
        if len(values) < len(done):
            yield f"two increments of {name} have written the same value"
        if not max(values) <= value <= len(done) + in_doubt.count(name):
            yield f"{name} is {value} after {len(done)} increments up to {max(values)}"
        if version != value:
            yield f"{name} was written {version} times for {value} increments"
        for earlier, later in pairwise(done):
            if later.granted < earlier.written:
                yield f"two programs have held {name}: {earlier}, {later}"


def waits(increments: Iterable[Increment]) -> Iterator[Wait]:
    """The wait for a lock counts only from the moment at which its previous holder has finished."""
    for done in _by_counter(increments).values():
        free = 0
        for it in done:
            yield Wait(it.program, "lock", max(it.asked, free), it.granted)
            yield Wait(it.program, "get", it.granted, it.read)
            yield Wait(it.program, "put", it.read, it.written)
            yield Wait(it.program, "release", it.written, it.released)
            free = it.written


def late(all_waits: Iterable[Wait], faults: Sequence[Fault]) -> Iterator[str]:
    for wait in (it for it in all_waits if it.ms > KILL_BOUND_MS):
        met = [it for it in faults if it.overlaps(wait)]
        if wait.ms > (KILL_BOUND_MS if {it.kind for it in met} == {"kill"} else BOUND_MS):
            when = "outside any fault"
            if met:
                when = f"from {wait.began - met[0].began} ms of fault {faults.index(met[0]) + 1}"
            yield f"{wait.program} has waited {wait.ms} ms for a {wait.call}, {when}"
