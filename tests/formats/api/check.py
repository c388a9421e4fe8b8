"""Checks that the libraries still offer all that each release offered.

    .ci/clients api                   compare
    .ci/clients api record VERSION    at a release: record the present API

An API is a set of lines, each with one fact that a program may rely on. A compatible change only
adds lines. So where an addition would break programs, one line lists all: the variants of an
exhaustive enum, the methods of an interface, the required parameters of a function.
"""

import os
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
WITHOUT_LIBRARIES = {"0.1.0", "0.2.0"}
WITHOUT_THIN_CLIENTS = WITHOUT_LIBRARIES | {"0.3.0", "0.4.0", "0.5.0"}
# The releases that have no recording of these.
UNRECORDED = dict.fromkeys(("java", "node"), WITHOUT_THIN_CLIENTS)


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


def compare() -> bool:
    listed = (HERE.parent / "releases").read_text().splitlines()
    releases = {line.split()[0] for line in listed if not line.startswith("#")}
    is_kept = True
    for language, facts in LIBRARIES.items():
        present = set(facts())
        for release in sorted(releases - UNRECORDED.get(language, WITHOUT_LIBRARIES)):
            recorded = (RECORDED / release / f"{language}.txt").read_text().splitlines()
            lost = [fact for fact in recorded if fact not in present]
            print(f"{language}: {len(lost)} of the {len(recorded)} facts of {release} are lost")
            for fact in lost:
                print(f"    {fact}")
            is_kept &= bool(recorded) and not lost
    return is_kept


def record(release: str) -> None:
    """Fails if the release is recorded already, because its API never changes."""
    listings = {language: sorted(set(facts())) for language, facts in LIBRARIES.items()}
    (RECORDED / release).mkdir(parents=True)
    for language, lines in listings.items():
        (RECORDED / release / f"{language}.txt").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            sys.exit(0 if compare() else "Programs that were written for a release would break.")
        case ["record", version]:
            record(version)
        case _:
            sys.exit(__doc__)
