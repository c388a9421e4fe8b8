"""The leader of the page on fencing, frozen at each point that the page names, on PostgreSQL."""

import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import ROOT, environment
from inbox import eventually
from postgres import pgbouncer, postgres, query
from test_manual import SOURCE, blocks, example

pytestmark = pytest.mark.manual

PAGE = ROOT / "docs/guide/fencing.md"
(SETUP,) = blocks("sh", PAGE)
PROGRAM = example("fencing/leader.py")
# The program's TTL would only make the test longer.
SHORT_TTL = "ttl=9"
# The line before which the program freezes, and what it says when it wakes.
FREEZES = {
    "between two transactions": ("term.sleep(1)  # It returns", "the term is over"),
    "after the check": ("with db.transaction():", "a later leader has written"),
    "within a transaction": ('db.execute("INSERT INTO tick', "connection"),
}


def freezing_before(line: str) -> str:
    """The program, which stops its own process there once."""
    (found,) = [it for it in PROGRAM.splitlines() if it.lstrip().startswith(line)]
    indent = found.removesuffix(found.lstrip())
    freeze = f"{indent}for it in once: signal.raise_signal(it)\n"
    program = PROGRAM.replace(found, freeze + found).replace("ttl=30", SHORT_TTL)
    return f"once = iter([{signal.SIGSTOP:d}])\n{program}"


def next_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout
    return process.stdout.readline()


@pytest.fixture
def database() -> Iterator[dict[str, str]]:
    with postgres() as variables:
        subprocess.run(["sh", "-ec", SETUP], env=environment(variables), check=True)
        yield variables


def test_the_page_quotes_the_program() -> None:
    (excerpt,) = blocks("python", PAGE)
    assert textwrap.indent(excerpt, " " * 8) in PROGRAM


@pytest.mark.parametrize("where", FREEZES)
def test_a_frozen_leader_writes_nothing_after_its_successor(
    single: Cluster, database: dict[str, str], where: str
) -> None:
    line, reason = FREEZES[where]

    def start(program: str) -> "subprocess.Popen[str]":
        return single.spawn(sys.executable, "-c", program, **SOURCE, **database)

    def await_writes(leader: "subprocess.Popen[str]") -> None:
        token = int(next_line(leader).removeprefix("leading with token"))
        written = f"SELECT FROM tick WHERE token = {token} LIMIT 1"
        eventually("it writes", lambda: query(database, f"SELECT EXISTS ({written})") == "t")

    former = start(freezing_before(line))
    status = Path(f"/proc/{former.pid}/status")
    eventually("the leader is frozen", lambda: "T (stopped)" in status.read_text())
    assert next_line(former).startswith("leading")
    successor = start(PROGRAM)
    await_writes(successor)

    former.send_signal(signal.SIGCONT)
    assert reason in next_line(former)
    successor.terminate()
    assert successor.wait() == 0
    await_writes(former)
    tokens = [int(it) for it in query(database, "SELECT token FROM tick ORDER BY id").split()]
    assert tokens == sorted(tokens)


def test_leaders_follow_each_other_behind_pgbouncer(
    single: Cluster, database: dict[str, str]
) -> None:
    # psycopg would prepare a statement at its sixth use, with a name that the next process repeats.
    program = "rounds = list(range(20))\n" + PROGRAM.replace(
        "term.sleep(1)  # It returns", "rounds.pop() or sys.exit()  #"
    ).replace("term.sleep(1)  # Without", "sys.exit(1)  #")
    with pgbouncer(database, database["PGUSER"]) as pooled:
        for _ in range(2):
            leader = single.spawn(sys.executable, "-c", program, **SOURCE, **pooled)
            assert leader.wait() == 0
    assert query(database, "SELECT count(*) FROM tick") == "40"
