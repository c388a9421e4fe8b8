"""Paired rounds, and what a table shows of them.

The speed of a machine drifts within seconds. So each round measures all sides in turn, ratios are
formed within a round, and the order is reversed for the next one.
"""

import math
import os
import statistics
from collections.abc import Callable, Sequence
from typing import TypeVar

from members import Result

T = TypeVar("T")
Rounds = Sequence[Result]

RATE, CPU = "ops_per_second", "cpu_seconds_per_1000"
CORES = len(os.sched_getaffinity(0))
# A thread or a machine that is this busy has no time to spare.
SATURATED = 0.8
# A server that completes less of a fixed rate has not sustained it.
SUSTAINED = 0.97
EVIDENCE_TITLES = ("generator, cores", "longest sync, ms")


def in_turn(rounds: int, sides: Sequence[Callable[[], T]]) -> list[list[T]]:
    """Returns the results of each side, one for each round."""
    results: list[list[T]] = [[] for _ in sides]
    for turn in range(rounds):
        for side in sorted(range(len(sides)), reverse=turn % 2 == 1):
            results[side].append(sides[side]())
    return results


def median(rounds: Rounds, field: str) -> float:
    return float(statistics.median(it[field] for it in rounds))


def ratios(ours: Rounds, theirs: Rounds, field: str) -> list[float]:
    return [our[field] / their[field] for our, their in zip(ours, theirs, strict=True)]


def with_range(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def median_interval(values: Sequence[float]) -> tuple[float, float] | None:
    """The sign test's 95 % confidence interval of the median. It needs at least six values."""
    ordered, count = sorted(values), len(values)
    interval, chance = None, 0.0
    for outside in range(count // 2):
        chance += 2 * math.comb(count, outside) / 2**count
        if chance <= 0.05:
            interval = ordered[outside], ordered[-1 - outside]
    return interval


def generator_is_limit(generator_cores: float, server_cores: float, cores: int) -> bool:
    """Whether it fills its thread, or causes over a third of the load on a saturated machine."""
    busy = generator_cores + server_cores
    return generator_cores >= SATURATED or (
        busy >= SATURATED * cores and generator_cores > busy / 3
    )


def evidence(*sides: Rounds) -> list[str]:
    """The cells for EVIDENCE_TITLES, each with a figure for every side."""
    generators = []
    for side in sides:
        cores = median(side, "generator_cores")
        is_limit = generator_is_limit(cores, median(side, "server_cores"), CORES)
        generators.append(f"{cores:.2f}{' †' if is_limit else ''}")
    syncs = (f"{max(it['longest_sync_ms'] for it in side):,.0f}" for side in sides)
    return [" / ".join(generators), " / ".join(syncs)]


def reached(rounds: Rounds, fixed_rate: int | None = None) -> str:
    """The median rate, with a mark if any round has fallen short of the fixed one."""
    missed = sum(it[RATE] < SUSTAINED * (fixed_rate or 0) for it in rounds)
    mark = f" (not sustained in {missed} of {len(rounds)})" if missed else ""
    return f"{median(rounds, RATE):,.0f}{mark}"


def row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def head(*titles: str) -> str:
    return f"{row(*titles)}\n| --- |{' --: |' * (len(titles) - 1)}"
