"""Writes results into the pages. A place lies between `<!-- NAME -->` and `<!-- end -->`."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tools import ROOT

NAMES = (
    "README.md",
    "benches/README.md",
    "docs/reference/performance.md",
    "docs/operate/sizing.md",
)
PAGES = [ROOT / it for it in NAMES]


def find(name: str) -> tuple[Path, re.Match[str]]:
    for page in PAGES:
        if place := re.search(rf"<!-- {name} -->\n(.*?)<!-- end -->", page.read_text(), re.S):
            return page, place
    raise LookupError(f"no page has a place for {name}")


def write(name: str, text: str) -> None:
    page, place = find(name)
    page.write_text(f"{place.string[: place.start(1)]}{text}\n{place.string[place.end(1) :]}")


def rows(name: str) -> dict[str, list[str]]:
    """The cells of the table that is in this place, by the first of each row."""
    lines = [it for it in find(name)[1][1].splitlines() if it.startswith("|")]
    found = ([cell.strip() for cell in it.split("|")[1:-1]] for it in lines[2:])
    return {cells[0]: cells for cells in found}


def row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def table(titles: Sequence[str], body: Iterable[Iterable[str]], *, numbers: bool = True) -> str:
    rule = ["---", *["--:" if numbers else "---"] * (len(titles) - 1)]
    return "\n".join(map(row, [titles, rule, *body]))
