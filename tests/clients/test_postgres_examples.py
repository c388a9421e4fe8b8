"""The example `postgres_fence` of each library follows the recipe of the page on fencing."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from cluster import Cluster, free_port
from drivers import LANGUAGES, ROOT, TARGET
from postgres import postgres, query
from test_examples import COPIES, command_of, numbers_printed, run

pytestmark = pytest.mark.xdist_group("postgres_examples")

JDBC_DRIVER = "/usr/share/java/postgresql.jar"
# .ci/tools.sh unpacks the package `pg` here.
NODE_PACKAGES = TARGET / "tools/node-pg/usr/share/nodejs"
# The row accepts only a transaction that a successor or the timeout could end.
DEMAND_PRECAUTIONS = """ALTER TABLE doc ADD CHECK (
    current_setting('application_name') = md5('doc/a') || ':' || fence
    AND current_setting('idle_in_transaction_session_timeout') = '30s') NOT VALID"""


@pytest.fixture(scope="module")
def server() -> Iterator[dict[str, str]]:
    with postgres(free_port()) as variables:
        query(variables, "CREATE USER app PASSWORD 'secret'")
        yield variables


@pytest.fixture
def variables(server: dict[str, str], single: Cluster) -> dict[str, str]:
    """Those of an empty database and of a cluster."""
    query(server, "DROP DATABASE IF EXISTS app WITH (FORCE)")
    query(server, "CREATE DATABASE app OWNER app")
    url = f"jdbc:postgresql://127.0.0.1:{server['PGPORT']}/app?user=app&password=secret"
    return single.variables | server | {"PGUSER": "app", "PGDATABASE": "app", "JDBC_URL": url}


def build(language: str, folder: Path) -> list[str]:
    """Returns the command that runs the example."""
    if language == "java":
        library = (ROOT / "clients/java/src/main/java/holdfast").rglob("*.java")
        example = ROOT / "clients/java/examples/PostgresFence.java"
        javac = ["javac", "--release", "17", "-Xlint:all", "-Werror", "-encoding", "UTF-8"]
        subprocess.run([*javac, "-d", folder, *library, example], check=True)
        classes = f"{folder}:{JDBC_DRIVER}"
        return ["java", "-XX:TieredStopAtLevel=1", "--class-path", classes, "PostgresFence"]
    if language == "node":
        tools = TARGET / "clients/node"
        shutil.copytree(NODE_PACKAGES, folder / "node_modules")
        (folder / "node_modules/holdfast-client").symlink_to(tools / "package")
        program = shutil.copy(ROOT / "clients/node/examples/postgres_fence.mjs", folder)
        return [f"{tools}/conda/bin/node", str(program)]
    return command_of(language, "postgres_fence")


@pytest.mark.parametrize("language", LANGUAGES)
def test_it_ends_a_paused_transaction_and_is_refused_after_a_later_holder(
    variables: dict[str, str], language: str, tmp_path: Path
) -> None:
    example = build(language, tmp_path)
    tokens = numbers_printed(example, variables, "token", COPIES)
    assert query(variables, "SELECT fence FROM doc") == str(max(tokens))

    query(variables, DEMAND_PRECAUTIONS)
    body = query(variables, "SELECT body FROM doc")
    address = {"host": variables["PGHOST"], "port": variables["PGPORT"]}
    with psycopg.connect(psycopg.conninfo.make_conninfo(user="app", **address)) as former:
        former.execute("SELECT set_config('application_name', md5('doc/a') || ':1', true)")
        former.execute("DELETE FROM doc")
        successor = run(example, variables)
        assert successor.returncode == 0, successor.stderr
        with pytest.raises(psycopg.errors.AdminShutdown):
            former.commit()
    assert query(variables, "SELECT body FROM doc") == f"{body}x"

    # As if a much later holder had been there.
    query(variables, "ALTER TABLE doc DROP CONSTRAINT doc_fence_check")
    query(variables, "UPDATE doc SET fence = fence + 1000000")
    before = query(variables, "SELECT * FROM doc")
    refused = run(example, variables)
    assert refused.returncode != 0
    assert "refused: a later holder" in refused.stderr
    assert query(variables, "SELECT * FROM doc") == before
