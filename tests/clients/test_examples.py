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
from postgres import postgres, query

pytestmark = [pytest.mark.xdist_group("examples"), pytest.mark.parametrize("language", LANGUAGES)]

COPIES = 2


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def database() -> Iterator[dict[str, str]]:
    with postgres() as variables:
        yield variables


def run(language: str, recipe: str, variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = {
        "rust": [str(RUST_PROGRAMS / recipe)],
        "python": [sys.executable, str(ROOT / f"clients/python/examples/{recipe}.py")],
        "go": [str(GO_PROGRAMS / recipe)],
    }[language]
    env = environment(variables | {"PYTHONPATH": str(ROOT / "clients/python/src")})
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE.get())


def numbers_printed(
    language: str, recipe: str, variables: dict[str, str], word: str, least_distinct: int
) -> set[int]:
    """Runs the copies, which must succeed, and returns the numbers that follow `word`."""

    def run_copies() -> set[int]:
        with ThreadPoolExecutor(COPIES) as pool:
            copies = list(pool.map(lambda _: run(language, recipe, variables), range(COPIES)))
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
    numbers_printed(language, recipe, cluster.variables, word, least_distinct)


def test_postgres_accepts_holders_and_refuses_a_former_one(
    cluster: Cluster, database: dict[str, str], language: str
) -> None:
    query(database, f"CREATE DATABASE {language}")
    variables = cluster.variables | database | {"PGDATABASE": language}
    tokens = numbers_printed(language, "postgres_fence", variables, "token", COPIES)
    assert query(variables, "SELECT fence FROM doc") == str(max(tokens))

    # As if a much later holder had been there.
    query(variables, "UPDATE doc SET fence = fence + 1000000")
    before = query(variables, "SELECT * FROM doc")
    assert run(language, "postgres_fence", variables).returncode != 0
    assert query(variables, "SELECT * FROM doc") == before
