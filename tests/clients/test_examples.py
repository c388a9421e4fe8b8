"""The recipes run as they are, several copies at once, on a real cluster."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster
from drivers import GO_PROGRAMS, LANGUAGES, ROOT, RUST_PROGRAMS, environment
from inbox import PATIENCE, in_some_round

# test_java.py and test_node.py run the examples of their guides.
WITH_RECIPES = [it for it in LANGUAGES if it in ("go", "python", "rust")]
pytestmark = [
    pytest.mark.xdist_group("examples"),
    pytest.mark.parametrize("language", WITH_RECIPES),
]

COPIES = 2


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def command_of(language: str, recipe: str) -> list[str]:
    return {
        "rust": [str(RUST_PROGRAMS / recipe)],
        "python": [sys.executable, str(ROOT / f"clients/python/examples/{recipe}.py")],
        "go": [str(GO_PROGRAMS / recipe)],
    }[language]


def run(command: list[str], variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
    env = environment(variables | {"PYTHONPATH": str(ROOT / "clients/python/src")})
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE.get())


def numbers_printed(
    command: list[str], variables: dict[str, str], word: str, least_distinct: int
) -> set[int]:
    """Runs the copies, which must succeed, and returns the numbers that follow `word`."""

    def run_copies() -> set[int]:
        with ThreadPoolExecutor(COPIES) as pool:
            copies = list(pool.map(lambda _: run(command, variables), range(COPIES)))
        for copy in copies:
            assert copy.returncode == 0, copy.stderr
        output = "".join(copy.stdout for copy in copies)
        numbers = {int(number) for number in re.findall(rf"{word} (\d+)", output)}
        assert len(numbers) >= least_distinct, output
        return numbers

    return in_some_round(run_copies)


@pytest.mark.parametrize(
    ("recipe", "word", "least_distinct"),
    [
        ("singleton", "token", 1),
        ("at_most_n", "slot", 2),
        ("readers_writer", "token", COPIES),
        ("leader_loop", "token", COPIES),
        ("shards", "shard", 4),
    ],
)
def test_a_recipe_does_its_work(
    cluster: Cluster, language: str, recipe: str, word: str, least_distinct: int
) -> None:
    numbers_printed(command_of(language, recipe), cluster.variables, word, least_distinct)
