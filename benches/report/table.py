"""Times every feature through every interface, beside etcd, and prints the worst row first.

A row that fails is reported, and the exit code is then 1. With --write, the measured rows replace
those of the same name in benches/table.csv, and the manual's summaries follow from that table.

To compare two builds, use many short rounds. With more than eight, the spread is a 95 % confidence
interval of the median. It covers the noise between rounds, but not that between two starts of a
cluster. To see that, compare a build with itself:

    python3 benches/report table 'go/lock-' --against /tmp/holdfast-before --rounds 30
"""

import argparse
import csv
import math
import re
import statistics
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pages
import sides
import tools
from members import Cluster, started, touch_memory
from options import add_shared, binary, parser_of
from paired import (
    CLIENT,
    COMMITS,
    MEMBERS,
    MEMORY,
    TIME,
    Rounds,
    figure,
    in_turn,
    median,
    ratios,
    with_spread,
)
from rows import Row, Section, sections

Cells = list[str]

COLUMNS = ("row", "peer", TIME, "ratio", MEMBERS, "ratio", CLIENT, "ratio", COMMITS, MEMORY)
TIME_RATIO, MEMBERS_RATIO = COLUMNS.index(TIME) + 1, COLUMNS.index(MEMBERS) + 1
FAILED = "failed"
FILE = tools.BENCHES / "table.csv"
# A smaller ratio is within the noise of three short rounds.
BEHIND = 1.1
# The manual shows the worst reasons, and the worst rows of each. Further reasons go to the README.
SHOWN_REASONS, SHOWN_NAMES = 10, 2


def cells_of(name: str, peer: str, ours: Rounds, theirs: Rounds) -> Cells:
    cells = [name, peer]
    for field in (TIME, MEMBERS, CLIENT, COMMITS, MEMORY):
        both = [median(it, field) for it in (ours, theirs) if it]
        if field == COMMITS:
            both = [it and round(it, 2) for it in both]
        cells.append("" if both[0] is None else " / ".join(map(figure, both)))
        if field in (TIME, MEMBERS, CLIENT):
            cells.append(with_spread(ratios(ours, theirs, field)))
    return cells


def failure(name: str, error: Exception) -> Cells:
    print(f"{name} has failed: {type(error).__name__}: {error}", file=sys.stderr)
    return [name, "", FAILED, *[""] * (len(COLUMNS) - 3)]


def ratio(cells: Cells, column: int) -> float | None:
    return float(cells[column].split()[0]) if cells[column] else None


def badness(cells: Cells) -> float:
    """The worse of the ratios of time and of the members' CPU."""
    if FAILED in cells:
        return math.inf
    return max(ratio(cells, it) or 0 for it in (TIME_RATIO, MEMBERS_RATIO))


def worst_first(rows: Iterable[Cells]) -> list[Cells]:
    return sorted(rows, key=badness, reverse=True)


def stored() -> dict[str, Cells]:
    with FILE.open(newline="") as file:
        return {cells[0]: cells for cells in list(csv.reader(file))[1:]}


def store(rows: Iterable[Cells]) -> None:
    with FILE.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([COLUMNS, *worst_first(rows)])


@contextmanager
def clusters(section: Section, options: argparse.Namespace) -> Iterator[list[Cluster]]:
    """Ours, and that of the peer."""
    ours, other = options.holdfast, options.against
    with ExitStack() as stack:
        programs = [(ours, ours), (other or tools.etcd(), other or ours)]
        both = [
            stack.enter_context(started(server, holdfast, is_secure=section.is_secure))
            for server, holdfast in programs[: 1 if section.is_own_peer and not other else 2]
        ]
        for cluster in both:
            for contents in section.contents:
                sides.fill(cluster, *contents)
        yield [both[0], both[-1]]


def measure(name: str, row: Row, both: list[Cluster], options: argparse.Namespace) -> Cells:
    peer, theirs = ("--against", row.ours) if options.against else (row.peer, row.theirs)
    with ExitStack() as stack:
        opened = [
            stack.enter_context(side(cluster, options.seconds))
            for side, cluster in zip((row.ours, theirs), both, strict=True)
            if side
        ]
        results = in_turn(options.rounds, opened)
    return cells_of(name, peer, results[0], results[1] if theirs else [])


def measure_section(section: Section, options: argparse.Namespace) -> Iterator[Cells]:
    named = {f"{section.name}/{it.name}": it for it in section.rows}
    pending = [name for name in named if re.search(options.rows, name)]
    while pending:
        with ExitStack() as stack:
            try:
                both = stack.enter_context(clusters(section, options))
            except Exception as error:
                yield from (failure(name, error) for name in pending)
                return
            # A failed row can leave a member down, so the next one gets new clusters.
            while pending:
                name = pending.pop(0)
                try:
                    if not (section.is_secure or section.has_locks):
                        for cluster in both:
                            cluster.revoke_leases()
                    yield measure(name, named[name], both, options)
                except Exception as error:
                    yield failure(name, error)
                    break


def summary(all_sections: Sequence[Section], rows: dict[str, Cells]) -> str:
    def middle(own: list[Cells], column: int) -> str:
        values = [it for cells in own if (it := ratio(cells, column)) is not None]
        return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"

    body = []
    for section in all_sections:
        own = [it for name, it in rows.items() if name.startswith(f"{section.name}/")]
        if own := [it for it in own if it[TIME_RATIO]]:
            middles = (middle(own, it) for it in (TIME_RATIO, MEMBERS_RATIO))
            body.append([f"{section.title} (`{section.name}`)", str(len(own)), *middles])
    return pages.table(("interface", "rows", "caller's time", "members' CPU"), body)


def worst_names(names: Sequence[str]) -> str:
    shown, rest = ", ".join(names[:SHOWN_NAMES]), len(names) - SHOWN_NAMES
    return f"{shown} and {rest} more" if rest > 0 else shown


def write_behind(reasons: dict[str, str], rows: dict[str, Cells]) -> None:
    names: dict[str, list[str]] = {}
    for cells in worst_first(rows.values()):
        if FAILED in cells:
            names.setdefault("The measurement has failed.", []).append(f"`{cells[0]}`")
        elif badness(cells) > BEHIND:
            reason = reasons[cells[0]] or "It does nothing more that explains the difference."
            names.setdefault(reason, []).append(f"`{cells[0]}` {badness(cells):.1f}")
    body = [[worst_names(it), reason] for reason, it in names.items()]
    titles = ("rows, and the worse ratio", "what Holdfast does more")
    for place, part in (("behind", body[:SHOWN_REASONS]), ("also-behind", body[SHOWN_REASONS:])):
        pages.write(place, pages.table(titles, part, numbers=False) if part else "There are none.")


def write(all_sections: Sequence[Section], measured: Sequence[Cells]) -> None:
    reasons = {f"{it.name}/{row.name}": row.more for it in all_sections for row in it.rows}
    rows = {name: it for name, it in stored().items() if name in reasons}
    rows |= {it[0]: it for it in measured}
    store(rows.values())
    own = tuple(f"{it.name}/" for it in all_sections if it.is_own_peer)
    rows = {name: it for name, it in rows.items() if not name.startswith(own)}
    pages.write("interfaces", summary(all_sections, rows))
    write_behind(reasons, rows)
    if (failover := rows.get("grpc/failover")) and FAILED not in failover:
        ours, theirs = failover[COLUMNS.index(TIME)].split(" / ")
        pages.write("failover", f"Writes pause for {ours} ms, and for {theirs} ms with etcd.")


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = parser_of("table", __doc__)
    option = parser.add_argument
    option("rows", nargs="?", default="", help="a regular expression for names such as go/lock-64")
    add_shared(parser)
    option("--against", type=binary, help="compare with this build of Holdfast instead of etcd")
    option("--rounds", type=int, default=3, help="(3); with 0, --write only renews the summaries")
    option("--seconds", type=float, default=0.25, help="of a round (0.25)")
    option("--scale", type=float, default=1, help="multiplies the large inputs (1)")
    options = parser.parse_args(arguments)
    names = (f"{it.name}/{row.name}" for it in sections(1) for row in it.rows)
    if not any(re.search(options.rows, it) for it in names):
        parser.error(f"no row matches {options.rows}")
    if options.seconds <= 0 or options.scale <= 0 or options.rounds < (not options.write):
        parser.error("--seconds, --scale and --rounds must be positive")
    if options.write and (options.against or options.scale != 1):
        parser.error("the manual compares with etcd, at a scale of 1: omit --write")
    return options


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    all_sections, measured, began = sections(options.scale), list[Cells](), time.monotonic()
    if not options.rounds:
        write(all_sections, [])
        return 0
    if options.scale >= 1:
        touch_memory()
    peer = options.against or f"etcd {tools.version(tools.etcd())}"
    method = (
        f"Holdfast {tools.version(options.holdfast)} and {peer} ran on {tools.machine()}, "
        f"in {options.rounds} rounds of {options.seconds:g} s."
    )
    for section in all_sections:
        for cells in measure_section(section, options):
            measured.append(cells)
            print(f"{time.monotonic() - began:4.0f} s {pages.row(cells)}", file=sys.stderr)
            if options.write:
                write(all_sections, measured)
                pages.write("table-method", method)
    print(f"{method}\n\n{pages.table(COLUMNS, worst_first(measured))}")
    return int(any(FAILED in it for it in measured))
