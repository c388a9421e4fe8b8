"""Paired rounds, and what a table shows of them.

The speed of a machine drifts within seconds. So each round measures all sides in turn, ratios are
formed within a round, and the order is reversed for the next one.
"""

import math
import statistics
from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")
# What one round has measured for one operation. A side omits what it cannot measure.
Figures = dict[str, float]
Rounds = Sequence[Figures]

TIME, MEMBERS, CLIENT = "time, ms", "members' CPU, ms", "client's CPU, ms"
COMMITS, MEMORY, P99 = "commits", "MiB", "99th percentile, ms"


def in_turn(rounds: int, sides: Sequence[Callable[[], T]]) -> list[list[T]]:
    """Returns the results of each side, one for each round."""
    results: list[list[T]] = [[] for _ in sides]
    for turn in range(rounds):
        for side in sorted(range(len(sides)), reverse=turn % 2 == 1):
            results[side].append(sides[side]())
    return results


def median(rounds: Rounds, field: str) -> float | None:
    values = [it[field] for it in rounds if field in it]
    return statistics.median(values) if values else None


def ratios(ours: Rounds, theirs: Rounds, field: str) -> list[float]:
    """Of the rounds in which both sides have this figure."""
    pairs = zip(ours, theirs, strict=False)
    return [our[field] / their[field] for our, their in pairs if field in our and their.get(field)]


def median_interval(values: Sequence[float]) -> tuple[float, float]:
    """The sign test's 95 % confidence interval of the median. Up to eight values span it all."""
    ordered, count = sorted(values), len(values)
    interval, chance = (ordered[0], ordered[-1]), 0.0
    for outside in range(count // 2):
        chance += 2 * math.comb(count, outside) / 2**count
        if chance <= 0.05:
            interval = ordered[outside], ordered[-1 - outside]
    return interval


def with_spread(values: Sequence[float], show: Callable[[float], str] = "{:.2f}".format) -> str:
    if not values:
        return ""
    low, high = median_interval(values)
    return f"{show(statistics.median(values))} ({show(low)} to {show(high)})"


def figure(value: float | None) -> str:
    """Three digits, or all before the point."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 4):.3g}"
