"""Writes tables into the pages that have a place for them.

A place begins with a comment that names the table, and ends with `<!-- end -->`:

    <!-- failover -->             gets the whole table
    <!-- failover results -->     omits the columns that show whether the measurement was sound
    <!-- failover evidence -->    gets only those columns, and the first
"""

import re
from collections.abc import Sequence
from pathlib import Path

from members import ROOT
from paired import EVIDENCE_TITLES

PAGES = (ROOT / "docs/reference/performance.md", ROOT / "benches/README.md")
PLACE = re.compile(r"(<!-- (?!end )(\S+)(?: (results|evidence))? -->\n).*?(?=<!-- end -->)", re.S)


def tables_on(page: Path) -> list[str]:
    return [place[2] for place in PLACE.finditer(page.read_text())]


def columns(lines: Sequence[str], part: str) -> list[str]:
    """The `results` or the `evidence` of a table whose first line has the titles."""
    rows = [line.split("|")[1:-1] for line in lines]
    wants_evidence = part == "evidence"
    is_evidence = [title.strip() in EVIDENCE_TITLES for title in rows[0]]
    kept = [at for at in range(len(rows[0])) if at == 0 or is_evidence[at] == wants_evidence]
    return [f"|{'|'.join(cells[at] for at in kept)}|" for cells in rows]


def rewrite(page: Path, name: str, text: str) -> None:
    """Puts `text` into each place of the table `name`."""

    def filled(place: re.Match[str]) -> str:
        mark, table, part = place.groups()
        if table != name:
            return place[0]
        lines = columns(text.splitlines(), part) if part else [text]
        return mark + "\n".join(lines) + "\n"

    page.write_text(PLACE.sub(filled, page.read_text()))
