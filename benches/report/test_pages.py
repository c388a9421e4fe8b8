"""What the commands write, on copies of the real pages."""

import re
import shutil
from pathlib import Path

import pytest

import pages
import rivals
import sizing
import table
from contests import PARTS
from paired import MEMBERS, TIME
from rows import RESTORE, sections


@pytest.fixture(autouse=True)
def copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copied = [shutil.copy(it, tmp_path / str(at)) for at, it in enumerate(pages.PAGES)]
    monkeypatch.setattr(pages, "PAGES", copied)
    monkeypatch.setattr(table, "FILE", tmp_path / "table.csv")


def measured(name: str, time_ratio: float, cpu_ratio: float) -> list[str]:
    ours = {TIME: time_ratio, MEMBERS: cpu_ratio}
    return table.cells_of(name, "etcd", [ours], [{TIME: 1, MEMBERS: 1}])


def test_each_result_has_a_place_and_other_text_stays() -> None:
    parts = (f"rivals-{it.name}" for it in PARTS)
    for name in ("headline", "leads", *parts, "table-method", "failover", "fleets", "costs"):
        page, place = pages.find(name)
        pages.write(name, "\\1 new")
        old, new = place[0], f"<!-- {name} -->\n\\1 new\n<!-- end -->"
        assert page.read_text() == place.string.replace(old, new)


def test_a_later_run_replaces_only_its_rows_and_the_summaries_follow() -> None:
    table.store([measured("go/deleted", 9, 9)])
    first = [measured("go/get", 3, 1), measured("go/put", 0.5, 0.4), measured("go/once", 0.5, 1.2)]
    table.write(sections(1), first)
    failed = table.failure("cli/get", RuntimeError())
    table.write(sections(1), [measured("go/get", 1.05, 1), measured("large/restore", 4, 1), failed])

    assert list(table.stored()) == ["cli/get", "large/restore", "go/once", "go/get", "go/put"]
    go = pages.rows("interfaces")["Go (`go`)"]
    assert go[1:] == ["3", "0.50 (0.50 to 1.05)", "1.00 (0.40 to 1.20)"]
    behind = pages.rows("behind")
    assert list(behind) == ["`cli/get`", "`large/restore` 4.0", "`go/once` 1.2"]
    assert behind["`large/restore` 4.0"][1] == RESTORE


def test_a_part_replaces_only_its_leads_and_the_headline_follows() -> None:
    def row(title: str, sessions: float, service: float) -> dict[str, list[str]]:
        return {title: [title, *(f"{it} (1 to 9) NATS" for it in (sessions, service))]}

    pages.write("leads", rivals.leads_table({}))
    rivals.write_leads(row("64 clients, usual libraries", 4.0, 3.0))
    rivals.write_leads(row("64 clients", 2.04, 1.56))
    assert list(pages.rows("leads")) == ["64 clients", "64 clients, usual libraries"]
    assert re.findall(r"\d\.\d", pages.find("headline")[1][1]) == ["2.0", "1.6", "4.0", "3.0"]


def test_no_two_rows_have_one_name() -> None:
    names = [(it.name, row.name) for it in sections(1) for row in it.rows]
    assert len(names) == len(set(names))


def test_a_new_rule_changes_only_the_cores_of_the_manual() -> None:
    before = pages.rows("rule")["1,000"]
    sizing.write_rule(sizing.Costs(0.1, 0.003, 0.006))
    assert "0.100 + sessions" in pages.find("rule")[1][1]
    assert pages.rows("rule")["1,000"] == [*before[:2], "0.40", "2", *before[4:]]
