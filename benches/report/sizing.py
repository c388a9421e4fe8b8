"""Measures what a fleet costs its busiest member, derives the rule for sizing, and checks that.

A small and a large idle fleet give the fixed cost and that of a session, and the growth between
them that of a start. Then the leader hangs, which gives the cost of a reconnection. In the check,
each member is limited to the cores that the manual advises for this fleet, which needs root. The
exit codes are those of `fleet`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import fleet
import pages
import tools
from members import touch_memory
from options import add_shared, parser_of, positive
from trial import COLUMNS, MEMBER_FAULTS, Course
from usage import Sample, allow_connections

# The manual advises so many times the rule's result, because locks cost time too.
MARGIN = 2
SMALL_FLEET_PART = 8


@dataclass(frozen=True)
class Costs:
    """Of the busiest member."""

    fixed_cores: float
    # The CPU seconds of an idle session during one TTL.
    session_seconds: float
    reconnection_seconds: float
    start_seconds: float = 0

    @property
    def factor(self) -> float:
        """A third of the sessions must move within a third of the TTL, so the thirds cancel."""
        return self.session_seconds + self.reconnection_seconds

    def cores(self, sessions: int, ttl_seconds: int) -> float:
        return self.fixed_cores + sessions * self.factor / ttl_seconds


def busiest_seconds(first: Sample, last: Sample, idle_cores: float = 0) -> float:
    """What the busiest member has used beyond the idle load."""
    used = max(now - first.member_seconds[it] for it, now in last.member_seconds.items())
    return max(0, used - idle_cores * (last.at - first.at))


def costs_of(sizes: tuple[int, int], ttl: int, few: Course, many: Course, hang: Course) -> Costs:
    """The courses are those of the two idle fleets, and of the leader's hang."""
    small, large = sizes
    low, high = (
        busiest_seconds(it.first, it.last) / (it.last.at - it.first.at) for it in (few, many)
    )
    session_cores = max(0, high - low) / (large - small)
    displaced = next(it.sessions for it in many.last.metrics.values() if it.is_leader)
    return Costs(
        fixed_cores=max(0, low - small * session_cores),
        session_seconds=session_cores * ttl,
        reconnection_seconds=busiest_seconds(hang.first, hang.last, high) / displaced,
        start_seconds=busiest_seconds(few.last, many.first, (low + high) / 2) / (large - small),
    )


def table_of(costs: Costs, ttl: int) -> str:
    idle_micros = 1e6 * costs.session_seconds / ttl
    body = [
        ["commits for renewals, however many they carry", f"{costs.fixed_cores:.3f} cores"],
        [f"an idle session with a TTL of {ttl} s", f"{idle_micros:.1f} µs a second"],
        ["a reconnection after the leader has hung", f"{1000 * costs.reconnection_seconds:.2f} ms"],
        ["a start, with authentication and first lock", f"{1000 * costs.start_seconds:.2f} ms"],
    ]
    return pages.table(("work", "CPU time"), body)


def machine_cores(cores: float) -> int:
    """A member serves on one thread with up to four cores, and otherwise on half of them."""
    needed = MARGIN * cores
    if needed <= 1:
        return 1 if needed <= 0.5 else 2
    return max(6, 2 * round(needed))


def write_rule(costs: Costs) -> None:
    """Keeps the fleets of the manual's table, and their memory and quota."""
    rows = list(pages.rows("rule").values())
    for cells in rows:
        cores = costs.cores(int(cells[0].replace(",", "")), int(cells[1].split()[0]))
        cells[2:4] = f"{cores:.2f}", str(machine_cores(cores))
    titles = ("processes", "TTL", "cores by the formula", "cores per machine", "memory", "quota")
    formula = f"{costs.fixed_cores:.3f} + sessions × {costs.factor:.4f} / TTL in seconds"  # noqa: RUF001
    block = f"```text\ncores for each member = {formula}\n```"
    pages.write("rule", f"{block}\n\n{pages.table(titles, rows)}")


def main(arguments: Sequence[str]) -> int:
    parser = parser_of("sizing", __doc__)
    add_shared(parser)
    parser.add_argument("--sessions", type=positive, default=2400, help="of the large fleet (2400)")
    parser.add_argument("--seconds", type=positive, help="of each fault (the TTL)")
    given = parser.parse_args(arguments)
    large, small = given.sessions, math.ceil(given.sessions / SMALL_FLEET_PART)
    [options] = fleet.parse(["idle", f"--holdfast={given.holdfast}", f"--sessions={large}"])
    allow_connections(large)
    touch_memory()

    with fleet.prepared(options, "") as trial:
        lines = []
        for size in (small, large):
            ttl = fleet.grow(trial, size)
            seconds = given.seconds or ttl
            # Each session renews twice in half a TTL.
            lines.append(fleet.shown("none", trial.run("none", seconds / 2, ttl)))
        lines.append(fleet.shown("freeze-leader", trial.run("freeze-leader", seconds, ttl)))
        costs = costs_of((small, large), ttl, *(it.course for it in lines))
        text = (
            f"{table_of(costs, ttl)}\n\nHoldfast {tools.version(given.holdfast)} ran on "
            f"{tools.machine()}, with {small:,} and {large:,} sessions."
        )
        print(f"\n{text}")
        if fleet.exit_code(lines):
            print("\nThese costs are no basis for a rule: see the losses or doubts above.")
            return fleet.exit_code(lines)
        if given.write:
            pages.write("costs", text)
            write_rule(costs)

        trial.limit.cores = MARGIN * costs.cores(large, ttl)
        print(f"\nEach member now has {trial.limit.cores:.2f} cores.")
        fleet.print_head("fault", *COLUMNS)
        lines = [fleet.shown(it, trial.run(it, seconds, ttl)) for it in MEMBER_FAULTS]
    if given.write:
        fleet.write(
            f"`sizing`: {large:,} sessions, TTL {ttl} s", trial.limit.cores, MEMBER_FAULTS, lines
        )
    return fleet.exit_code(lines)
