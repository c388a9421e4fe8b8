"""Reads the counts from a profile of valgrind's tool callgrind."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

# Without compression, each line of a profile can be read alone.
OPTIONS = ("--collect-systime=yes", "--compress-strings=no", "--compress-pos=no")
# Rust's global allocator calls only these functions of mimalloc.
ALLOCATION = re.compile(r"mi_(m|z|re)alloc_aligned")
POLL = "tokio::runtime::task::raw::poll"
UNCOUNTED = (
    # The waits of stepped_clock.rs, whose number depends on the real time.
    "wait_one_slice",
    # It comes every few seconds, and falls into the counted steps only by chance.
    "holdfast_sled_store::writer::Worker::flush",
)


class Call(NamedTuple):
    callee: str
    times: int
    # They include those of the functions that it calls.
    events: list[int]


def counts(profile: str) -> Counter[str]:
    """A program without symbols has no allocations and polls, and its flushes are counted."""
    found: Counter[str] = Counter()
    names, totals = header(profile, "events"), header(profile, "totals")
    events = Counter(dict(zip(names, map(int, totals), strict=False)))
    for call in calls(profile):
        if call.callee in UNCOUNTED:
            events.subtract(dict(zip(names, call.events, strict=False)))
        elif call.callee == POLL:
            found["polls"] += call.times
        elif ALLOCATION.fullmatch(call.callee):
            found["allocations"] += call.times
    return found + Counter({"instructions": events["Ir"], "system calls": events["sysCount"]})


def header(profile: str, name: str) -> list[str]:
    return profile.split(f"\n{name}:")[1].partition("\n")[0].split()


def calls(profile: str) -> Iterator[Call]:
    """A quote and a number after a name give the depth of a recursion."""
    pattern = r"^cfn=(.*?)(?:'\d+)?\ncalls=(\d+).*\n\d+ (.*)$"
    for callee, times, events in re.findall(pattern, profile, re.MULTILINE):
        yield Call(callee, int(times), [int(it) for it in events.split()])
