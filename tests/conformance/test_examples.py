"""The recipes run as they are, several copies at once, on a real cluster."""

import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster
from drivers import GO_PROGRAMS, LANGUAGES, ROOT, RUST_PROGRAMS, environment
from inbox import PATIENCE
from postgres import postgres, query

pytestmark = [pytest.mark.xdist_group("examples"), pytest.mark.parametrize("language", LANGUAGES)]

COPIES = 2
# A recipe that ends after a fixed time may get no turn on a busy machine.
ROUNDS = 5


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


def numbers_printed(language: str, recipe: str, variables: dict[str, str], word: str) -> list[int]:
    """Runs the copies, which must succeed, and returns each number that follows `word`."""
    with ThreadPoolExecutor(COPIES) as pool:
        copies = list(pool.map(lambda _: run(language, recipe, variables), range(COPIES)))
    print(*copies, sep="\n")
    assert all(copy.returncode == 0 for copy in copies)
    return [int(it) for copy in copies for it in re.findall(rf"{word} (\d+)", copy.stdout)]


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
    assert any(
        len(set(numbers_printed(language, recipe, cluster.variables, word))) >= least_distinct
        for _ in range(ROUNDS)
    )


def test_postgres_accepts_holders_and_refuses_a_former_one(
    cluster: Cluster, database: dict[str, str], language: str
) -> None:
    query(database, f"CREATE DATABASE {language}")
    variables = cluster.variables | database | {"PGDATABASE": language}
    tokens = numbers_printed(language, "postgres_fence", variables, "token")
    assert len(set(tokens)) == COPIES
    assert query(variables, "SELECT fence FROM doc") == str(max(tokens))

    # As if a much later holder had been there.
    query(variables, "UPDATE doc SET fence = fence + 1000000")
    before = query(variables, "SELECT * FROM doc")
    assert run(language, "postgres_fence", variables).returncode != 0
    assert query(variables, "SELECT * FROM doc") == before
