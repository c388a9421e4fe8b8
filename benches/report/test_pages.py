"""What the pages get of a table."""

from pathlib import Path

from pages import rewrite, tables_on
from paired import EVIDENCE_TITLES, head, row


def test_each_place_gets_its_columns_and_other_text_stays(tmp_path: Path) -> None:
    def text(whole: str, results: str, evidence: str) -> str:
        places = {"a": whole, "a results": results, "b": "other\n", "a evidence": evidence}
        return "".join(f"Text\n<!-- {it} -->\n{places[it]}<!-- end -->\n" for it in places)

    page = tmp_path / "page.md"
    page.write_text(text("old\n", "", "old\n"))
    table = f"{head('case', 'ratio', *EVIDENCE_TITLES)}\n{row('put', '', '0.9 †', '16')}"

    rewrite(page, "a", table)

    results = f"{head('case', 'ratio')}\n{row('put', '')}\n"
    evidence = f"{head('case', *EVIDENCE_TITLES)}\n{row('put', '0.9 †', '16')}\n"
    assert page.read_text() == text(f"{table}\n", results, evidence)
    assert tables_on(page) == ["a", "a", "b", "a"]
