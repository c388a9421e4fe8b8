"""Ordinary programs get a true result, and what was right with a release stays right.

Each program in `programs/` has one effect: a payment at the bank, a row in PostgreSQL, or the file
`report`. Like a scheduler, the test calls it until it succeeds, and then once more. After each
call, the effect, the record and the exit code must agree.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bank import Bank
from cluster import Cluster
from drivers import LANGUAGES, THIN_CLIENTS
from inbox import PATIENCE, eventually
from installations import TODAY, Installation
from postgres import postgres, query
from test_finished_work import losses
from test_releases import COMMITS

# It has no retry pause, and no packages for Java and Node.
FIRST_WITH_ONCE = "0.5.0"
RELEASES = list(COMMITS)[list(COMMITS).index(FIRST_WITH_ONCE) :]
LANGUAGE_OF = {".sh": "shell", ".py": "python", ".go": "go", ".java": "java", ".mjs": "node"}
# Seconds. With a TTL of 20 and a grace of 10, a hold ends after 9 at most, and its lease after 15.
OUTAGE = 9.5
# A sequence outlasts a rollback, so only the first call of the procedure fails.
SCHEMA = """
DROP SCHEMA public CASCADE;
CREATE SCHEMA public;
CREATE TABLE payments (amount int);
CREATE SEQUENCE calls;
CREATE PROCEDURE lock_accounts() LANGUAGE plpgsql AS $$ BEGIN
    IF nextval('calls') = 1 THEN RAISE 'the accounts are locked'; END IF;
END $$
"""


@dataclass(frozen=True)
class Program:
    file: str
    # How often its work begins, and how many calls that may take if the release has a pause.
    attempts: int = 1
    calls: int = 1
    # Whether its first call gets TERM while it waits for the bank's approval.
    is_stopped: bool = False
    # Whether the cluster is cut off from its payment on, for longer than its hold lasts.
    has_outage: bool = False
    # A text that must reach its file `log`.
    logs: str = ""
    # The releases that give a wrong result. With "-old", one does so only with the old packages.
    wrong_in: str = ""


def stopped(file: str, **fields: str) -> Program:
    return Program(file, attempts=2, calls=2, is_stopped=True, **fields)


PROGRAMS = [
    Program("redirected_file.sh", attempts=2, wrong_in="0.6.0"),
    Program("pipe.sh", attempts=2, calls=2, wrong_in="0.6.0"),
    Program("here_document.sh", attempts=2, calls=2, wrong_in="0.6.0"),
    Program("process_substitution.sh", attempts=2, calls=2, wrong_in="0.6.0"),
    Program("leaked_descriptors.sh", attempts=2, wrong_in="0.7.0"),
    Program("empty_pipe.sh", attempts=2),
    Program("log_filter.sh", attempts=2, logs="the accounts are locked", wrong_in="0.6.0"),
    stopped("trap.sh", logs="cleaned up"),
    Program("httpx_payment.py", wrong_in="0.6.0-old"),
    Program("httpx_retries.py", attempts=3, wrong_in="0.6.0-old"),
    Program("aiohttp_timeout.py", wrong_in="0.6.0-old"),
    Program("task_group.py", attempts=2),
    Program("scoped_session.py"),
    Program("thread_pool.py"),
    stopped("asyncio_shutdown.py"),
    stopped("closed_service.py"),
    # Python's library of 0.5.0 gives up the result with the lock.
    Program("outage.py", has_outage=True, wrong_in="0.5.0 0.7.0"),
    stopped("exit_handler.py", wrong_in="0.5.0"),
    Program("timeouts.go", attempts=2, calls=2),
    Program("listener.go"),
    stopped("shutdown.go"),
    Program("outage.go", has_outage=True, wrong_in="0.7.0"),
    Program("Pool.java", attempts=2),
    Program("FinishedFuture.java", attempts=2, calls=2, wrong_in="0.6.0"),
    stopped("ShutdownHook.java"),
    Program("Service.java"),
    Program("listener.mjs", wrong_in="0.6.0"),
    Program("timeouts.mjs", attempts=3),
    stopped("shutdown.mjs"),
    Program("service.mjs"),
    Program("time_limit.mjs", attempts=2),
]


class WrongResultError(AssertionError):
    """The program has run, but its outcome is wrong."""


def require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise WrongResultError(otherwise)


def cases() -> Iterator[Any]:
    for release in (TODAY, *RELEASES):
        languages = ["shell", *LANGUAGES, *(THIN_CLIENTS if release != FIRST_WITH_ONCE else ())]
        marks = [pytest.mark.xdist_group(f"programs-{release}")]
        if release != TODAY and "HOLDFAST_RELEASES" not in os.environ:
            marks.append(pytest.mark.skip(reason="needs the released programs"))
        for program in PROGRAMS:
            if (language := LANGUAGE_OF[Path(program.file).suffix]) in languages:
                for age in ("old", "current") if language == "python" else ("current",):
                    name = f"{program.file}-{release}-{age}"
                    yield pytest.param(program, release, age, marks=marks, id=name)


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with Cluster(members=1, init=["app/"]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def database() -> Iterator[dict[str, str]]:
    with postgres() as variables:
        yield variables


@pytest.fixture(scope="module")
def install(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Installation]:
    return cache(lambda release: Installation(release, tmp_path_factory.mktemp("programs")))


@pytest.mark.parametrize(("program", "release", "age"), list(cases()))
def test_the_record_agrees_with_the_effect(
    shared: Cluster,
    database: dict[str, str],
    install: Callable[[str], Installation],
    tmp_path: Path,
    program: Program,
    release: str,
    age: str,
) -> None:
    if age == "old" and sys.version_info[:2] != (3, 11):
        pytest.skip("the old packages need Python 3.11")
    command = install(release).command(program.file, age)
    job, pause = f"app/{uuid4().hex}", "" if release == FIRST_WITH_ONCE else "0.1"
    query(database, SCHEMA)

    def call(*, is_stopped: bool = False, has_outage: bool = False) -> bool:
        variables = database | {"JOB": job, "BANK": bank.url, "PAUSE": pause}
        if has_outage:
            proxy = shared.proxy(shared.endpoints[0])
            variables["ETCDCTL_ENDPOINTS"], bank.on_payment = proxy.url, proxy.cut
        in_folder = ("sh", "-c", 'cd "$0" && exec "$@" < /dev/null', tmp_path)
        process = shared.spawn(*in_folder, *command, **variables)
        if is_stopped:
            bank.paths.take("the request for approval", "/approval".__eq__)
            process.terminate()
        if has_outage:
            bank.paths.take("the payment", "/payments".__eq__)
            time.sleep(OUTAGE)
            assert process.poll() is None, "the outage has not delayed the record"
            proxy.heal()
        code = process.wait(PATIENCE.get())
        record = json.loads(shared.etcdctl("get", "--print-value-only", f"{job}.once/1"))
        effects = bank.paths.history().count("/payments") + (tmp_path / "report").exists()
        effects += int(query(database, "SELECT count(*) FROM payments"))
        seen = f"exit code {code}, {effects} effects, and {record}"
        require((record["state"], effects) == (("failed", 0) if code else ("succeeded", 1)), seen)
        require(code != 0 or (record["attempt"] == program.attempts and not is_stopped), seen)
        return code == 0

    is_wrong = not {release, f"{release}-{age}"}.isdisjoint(program.wrong_in.split())
    with Bank() as bank, pytest.raises(WrongResultError) if is_wrong else nullcontext():
        calls = program.calls if pause else program.attempts
        faults = {"is_stopped": program.is_stopped, "has_outage": program.has_outage}
        results = (call(**faults) if it == 0 else call() for it in range(calls))
        require(any(results), f"{calls} calls have not succeeded")
        require(call(), "the duplicate has failed")
        if program.has_outage:
            require(not losses(shared, job), "the history calls a finished job lost")
        if program.logs:
            log = tmp_path / "log"
            # A filter may outlive its command, and all calls together may take less time than it.
            eventually("the log is written", lambda: log.exists() and log.read_text())
            require(program.logs in log.read_text(), "the log is incomplete")
