"""Checks that the libraries still offer all that the latest release offered.

    .ci/clients api                   compare
    .ci/clients api record VERSION    at a release: record the present API

An API is a set of lines, each with one fact that a program may rely on. A compatible change only
adds lines. So where an addition would break programs, one line lists all: the variants of an
exhaustive enum, the methods of an interface, the required parameters of a function.

A line may be lost if the changelog announces that above the latest release, in an item such as

    - **Removed from the Rust library:** `machine` and `Client::old`. Use `Client::new` instead.

Each name in the item's first sentence excuses the lines that contain it as whole words.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import java_api
import node_api
import python_api
import rust_api

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
RECORDED = HERE.parent / "golden/api"
BROKEN = "Programs would break. Restore the API, or announce the removal as check.py describes."


def go_api() -> list[str]:
    command = ["go", "run", str(HERE / "list.go")]
    return subprocess.check_output(command, cwd=ROOT / "clients/go", text=True).splitlines()


def build_node() -> Path:
    subprocess.check_call([ROOT / ".ci/node", "build"])
    return Path(os.environ["CARGO_TARGET_DIR"], "clients/node/package")


LIBRARIES: dict[str, Callable[[], Iterable[str]]] = {
    "go": go_api,
    "java": lambda: java_api.facts(ROOT / "clients/java"),
    "node": lambda: node_api.facts(build_node()),
    "python": lambda: python_api.facts(ROOT / "clients/python/src"),
    "rust": lambda: rust_api.Crate("holdfast-client").facts(),
}


def announced_removals(language: str, release: str) -> list[re.Pattern[str]]:
    since_release = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {release}\n")[0]
    item = rf"\*\*Removed from the {language.title()} library:\*\*(.*?)\.\s"
    sentences = " ".join(re.findall(item, since_release, re.DOTALL))
    names = re.findall("`([^`]+)`", sentences)
    return [re.compile(rf"(?<!\w){re.escape(name)}(?!\w)") for name in names]


def compare() -> bool:
    release = (HERE.parent / "releases").read_text().splitlines()[-1].split()[0]
    is_kept = True
    for language, facts in LIBRARIES.items():
        present, removals = set(facts()), announced_removals(language, release)
        recorded = (RECORDED / release / f"{language}.txt").read_text().splitlines()
        lost = [fact for fact in recorded if fact not in present]
        unannounced = [fact for fact in lost if not any(it.search(fact) for it in removals)]
        print(
            f"{language}: {len(lost)} of the {len(recorded)} facts of {release} are lost, "
            f"{len(unannounced)} without an entry in the changelog"
        )
        for fact in unannounced:
            print(f"    {fact}")
        is_kept &= bool(recorded) and not unannounced
    return is_kept


def record(release: str) -> None:
    """Replaces the previous release's listings.

    Fails if this release is recorded already, because its API never changes.
    """
    listings = {language: sorted(set(facts())) for language, facts in LIBRARIES.items()}
    previous = list(RECORDED.iterdir())
    (RECORDED / release).mkdir()
    for language, lines in listings.items():
        (RECORDED / release / f"{language}.txt").write_text("\n".join(lines) + "\n")
    for folder in previous:
        shutil.rmtree(folder)


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            sys.exit(0 if compare() else BROKEN)
        case ["record", version]:
            record(version)
        case _:
            sys.exit(__doc__)
