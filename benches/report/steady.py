"""Locks at full speed with default flags, long after the history has begun to be compacted.

The last minute of one cluster alternates in slices with the first minute of a new one, the control.
The cluster that waits is frozen. Otherwise it would catch up on its compaction at the other's cost.
"""

import sys
import time
from collections.abc import Iterator
from functools import partial

from members import Cluster, Result, touch_memory
from million import LOAD
from paired import CPU, EVIDENCE_TITLES, RATE, evidence, head, in_turn, ratios, row, with_range
from rates import WARMUP_SECONDS, Setup, started

MINUTE_SECONDS = 60
SLICES = 6
# Members that were frozen may hold an election, which is over after this time.
THAWING_SECONDS = 0.5
# Three times as many fit into the default quota.
ENDED_LOCKS = 800_000


def load(cluster: Cluster, seconds: float) -> Result:
    leader = cluster.leader()
    result = cluster.bench(f"{LOAD} --duration {seconds} --warmup {WARMUP_SECONDS} --timeout 120")
    return result | {"mib": cluster.memory_mib(), "has_new_leader": cluster.leader() != leader}


def freeze(cluster: Cluster) -> None:
    for member in cluster.pids:
        cluster.do("pause", member=member)


def one_slice(cluster: Cluster) -> Result:
    for member in cluster.pids:
        cluster.do("resume", member=member)
    time.sleep(THAWING_SECONDS)
    cluster.do("leader")
    result = load(cluster, MINUTE_SECONDS / SLICES)
    freeze(cluster)
    return result


def minutes(setup: Setup, count: int) -> Iterator[str]:
    with started(setup.holdfast, setup, flags=()) as aged:
        earlier = []
        for minute in range(1, count):
            earlier.append(load(aged, MINUTE_SECONDS))
            print(f"minute {minute}: {earlier[-1][RATE]:,.0f} locks a second", file=sys.stderr)
        compactions = sum(aged.metric(it, "holdfast_space_compactions_total") for it in aged.pids)
        freeze(aged)
        touch_memory()
        with started(setup.holdfast, setup, flags=()) as control:
            freeze(control)
            first, last = in_turn(SLICES, [partial(one_slice, it) for it in (control, aged)])

    yield head("minute", "highest p99.9, ms", "largest member, MiB", *EVIDENCE_TITLES)
    periods = {"1 of the control": first, f"1 to {count - 1}": earlier, f"{count}": last}
    for title, results in periods.items():
        if results:
            highest = (f"{max(it[field] for it in results):,.0f}" for field in ("p999_ms", "mib"))
            yield row(title, *highest, *evidence(results))
    # The median alone would hide a compaction that slows only two slices.
    whole = sum(it[RATE] for it in last) / sum(it[RATE] for it in first)
    yield ""
    yield (
        f"In minute {count}, after {compactions:.0f} compactions, the rate is "
        f"{with_range(ratios(last, first, RATE))} of the control's, and {whole:.2f} in total."
    )
    yield f"The CPU time for a lock is {with_range(ratios(last, first, CPU))} of the control's."
    if changes := sum(it["has_new_leader"] for it in first + last):
        yield f"The leader changed during {changes} slices, so these ratios are in doubt."


def ended(setup: Setup) -> Iterator[str]:
    """The first locks also fill buffers and caches, so only the later ones count."""
    with started(setup.holdfast, setup) as cluster:
        sizes = []
        for total in (ENDED_LOCKS, 2 * ENDED_LOCKS):
            cluster.bench(f"{LOAD} --total {total} --warmup 0 --timeout 120")
            sizes.append(cluster.memory_mib() << 20)
    each = (sizes[1] - sizes[0]) / (2 * ENDED_LOCKS)
    yield f"Until it is compacted, each of these locks adds {each:.0f} bytes to a member's memory."
