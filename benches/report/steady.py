"""Locks at full speed with default flags, long after the history has begun to be compacted."""

from collections.abc import Iterator

from million import LOAD
from rates import Setup, started

# Three times as many fit into the default quota.
ENDED_LOCKS = 800_000


def minutes(setup: Setup, count: int) -> Iterator[str]:
    yield "| minute | locks a second | against the first | p99.9 ms | largest member, MiB |"
    yield "| --: | --: | --: | --: | --: |"
    with started(setup.holdfast, setup, flags=()) as cluster:
        rates = []
        for minute in range(1, count + 1):
            result = cluster.bench(f"{LOAD} --duration 60 --warmup 0 --timeout 120")
            rates.append(result["ops_per_second"])
            yield (
                f"| {minute} | {rates[-1]:,.0f} | {rates[-1] / rates[0]:.2f} x "
                f"| {result['p999_ms']:.0f} | {cluster.memory_mib():,} |"
            )


def ended(setup: Setup) -> Iterator[str]:
    """The first locks also fill buffers and caches, so only the later ones count."""
    with started(setup.holdfast, setup) as cluster:
        sizes = []
        for total in (ENDED_LOCKS, 2 * ENDED_LOCKS):
            cluster.bench(f"{LOAD} --total {total} --warmup 0 --timeout 120")
            sizes.append(cluster.memory_mib() << 20)
    each = (sizes[1] - sizes[0]) / (2 * ENDED_LOCKS)
    yield f"Until it is compacted, each of these locks adds {each:.0f} bytes to a member's memory."
