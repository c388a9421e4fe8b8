"""Ordinary programs get a true result, with today's clients and the latest release's.

Each program in `programs/` has one effect: a payment at the bank, a row in PostgreSQL, or the file
`report`. Like a scheduler, the test calls it until it succeeds, and then once more. After each
call, the effect, the record and the exit code must agree.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from bank import Bank
from cluster import Cluster
from drivers import LANGUAGES
from inbox import PATIENCE, eventually
from installations import TODAY, Installation
from postgres import postgres, query
from releases import LATEST
from test_finished_work import losses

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
    # How often its work begins, and how many calls that may take.
    attempts: int = 1
    calls: int = 1
    # Whether its first call gets TERM while it waits for the bank's approval.
    is_stopped: bool = False
    # Whether the cluster is cut off from its payment on, for longer than its hold lasts.
    has_outage: bool = False
    # A text that must reach its file `log`.
    logs: str = ""
    # Whether the latest release gets it wrong.
    is_new: bool = False


def stopped(file: str, **fields: str) -> Program:
    return Program(file, attempts=2, calls=2, is_stopped=True, **fields)


PROGRAMS = [
    Program("redirected_file.sh", attempts=2),
    Program("pipe.sh", attempts=2, calls=2),
    Program("here_document.sh", attempts=2, calls=2),
    Program("process_substitution.sh", attempts=2, calls=2),
    Program("leaked_descriptors.sh", attempts=2),
    Program("empty_pipe.sh", attempts=2),
    Program("log_filter.sh", attempts=2, logs="the accounts are locked"),
    stopped("trap.sh", logs="cleaned up"),
    Program("httpx_payment.py"),
    Program("httpx_retries.py", attempts=3),
    Program("aiohttp_timeout.py"),
    Program("task_group.py", attempts=2),
    Program("scoped_session.py"),
    Program("thread_pool.py"),
    Program("returned_results.py", attempts=3, is_new=True),
    stopped("asyncio_shutdown.py"),
    stopped("closed_service.py"),
    Program("outage.py", has_outage=True),
    stopped("exit_handler.py"),
    Program("timeouts.go", attempts=2, calls=2),
    Program("listener.go"),
    stopped("shutdown.go"),
    Program("outage.go", has_outage=True),
    Program("Pool.java", attempts=2),
    Program("FinishedFuture.java", attempts=2, calls=2),
    stopped("ShutdownHook.java"),
    Program("Service.java"),
    Program("ReturnedProcess.java", attempts=2),
    Program("InvokeAll.java", attempts=2, is_new=True),
    Program("listener.mjs"),
    Program("timeouts.mjs", attempts=3),
    stopped("shutdown.mjs"),
    Program("service.mjs"),
    Program("time_limit.mjs", attempts=2),
    Program("returned_child.mjs", attempts=3),
    Program("spawn_sync.mjs", attempts=2, is_new=True),
]


def cases() -> Iterator[Any]:
    languages = ["shell", *LANGUAGES]
    for release in (TODAY, LATEST):
        marks = [pytest.mark.xdist_group(f"programs-{release}")]
        if release != TODAY:
            marks.append(pytest.mark.long)
        if release != TODAY and "HOLDFAST_RELEASES" not in os.environ:
            marks.append(pytest.mark.skip(reason="needs the released programs"))
        for program in (it for it in PROGRAMS if release == TODAY or not it.is_new):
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
    job = f"app/{uuid4().hex}"
    query(database, SCHEMA)

    def call(*, is_stopped: bool = False, has_outage: bool = False) -> bool:
        variables = database | {"JOB": job, "BANK": bank.url, "PAUSE": "0.1"}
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
        assert (record["state"], effects) == (("failed", 0) if code else ("succeeded", 1)), seen
        assert code != 0 or (record["attempt"] == program.attempts and not is_stopped), seen
        return code == 0

    with Bank() as bank:
        calls = program.calls
        faults = {"is_stopped": program.is_stopped, "has_outage": program.has_outage}
        results = (call(**faults) if it == 0 else call() for it in range(calls))
        assert any(results), f"{calls} calls have not succeeded"
        assert call(), "the duplicate has failed"
        if program.has_outage:
            assert not losses(shared, job), "the history calls a finished job lost"
        if program.logs:
            log = tmp_path / "log"
            # A filter may outlive its command, and all calls together may take less time than it.
            eventually("the log is written", lambda: log.exists() and log.read_text())
            assert program.logs in log.read_text(), "the log is incomplete"
