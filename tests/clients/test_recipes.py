"""The manual's recipes on `once`, each with failures, a restarted worker, duplicates and an outage.

A recipe's `work` connects to the test, sends its process id and its last argument, and returns when
the test closes that connection. It fails if the test sends a byte, as if its database were away.
All recipes take each step together, and so share one pause and one outage.
"""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import celery
import pytest

from cluster import DEFAULT_TIMEOUTS, Cluster, await_listener, free_port, urlopen
from drivers import PROGRAM, ROOT
from inbox import PATIENCE, now
from postgres import postgres, query
from test_manual import SOURCE, example

# Seconds. The manual promises this outage.
OUTAGE = 30
DAY = 86_400
LONGEST_RUN = 360
RETRY_PAUSE = 60
# More than the default number of attempts.
MANY_FAILURES = 4
SCHEDULERS = {
    "cron": "docs/guide/run-once.md",
    "pipeline": "deploy/jobs/crontab",
    "systemd": "deploy/jobs/nightly.service",
    "kubernetes": "deploy/jobs/cronjob.yaml",
}

JOBS = """
import os, socket
def work(*arguments):
    with socket.create_connection(("127.0.0.1", int(os.environ["WORK_PORT"]))) as test:
        test.sendall(f"{os.getpid()} {arguments[-1]}\\n".encode())
        assert not test.recv(1)
def charge(number, *, idempotency_key):
    work(idempotency_key)
"""

# Waits for the end of a call, and returns whether it has succeeded.
Result = Callable[[], bool]


class Site(Cluster):
    """A secure member behind a proxy that can cut it off."""

    def __init__(self) -> None:
        super().__init__(members=1, init=["billing/", "invoice/"])

    def __enter__(self) -> "Site":
        super().__enter__()
        (self.link,) = self.proxies()
        return self


class Recipe:
    """Unless a subclass has a framework, each call is a new process."""

    # How often its work fails first.
    failures = 1

    def __init__(self, site: Site, folder: Path, heading: str, name: str) -> None:
        self.site, self.name = site, name
        self.folder = folder / name.replace("/", "-")
        self.folder.mkdir()
        self.results: list[Result] = []
        # The last argument of each work.
        self.arguments: list[str] = []
        self._listener = site.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._listener.settimeout(RETRY_PAUSE + PATIENCE.get())
        self._command = self._build(heading)

    def __repr__(self) -> str:
        return self.folder.name

    def _build(self, heading: str) -> list[Any]:
        section = (ROOT / "docs/guide/recipes.md").read_text().split(f"## {heading}\n")[1]
        section = section.split("\n## ")[0]
        if link := re.search(r"\(\.\./examples/(.*?)\)", section):
            program = example(link[1])
        else:
            (code,) = re.findall("```python\n(.*?)```", section, re.S)
            program = f"import holdfast_client\nfrom jobs import work\n{code}"
        (self.folder / "app.py").write_text(program)
        (self.folder / "jobs.py").write_text(JOBS)
        return [sys.executable, "-m", "app"]

    def spawn(self, *command: Any, **variables: str) -> Any:
        variables |= DEFAULT_TIMEOUTS | {
            "ETCDCTL_ENDPOINTS": self.site.link.url,
            "WORK_PORT": str(self._listener.getsockname()[1]),
            "PYTHONPATH": f"{self.folder}:{SOURCE['PYTHONPATH']}",
        }
        return self.site.spawn(*command, **variables)

    def call(self) -> Result:
        process = self.process = self.spawn(*self._command)
        return lambda: process.wait(PATIENCE.get()) == 0

    def recover(self, killed: Result) -> Result:
        """Returns the call that makes the next attempt."""
        assert not killed()
        return self.call()

    def await_work(self) -> None:
        self.work = self.site.enter_context(self._listener.accept()[0])
        with self.work.makefile() as lines:
            pid, argument = lines.readline().split()
        self._worker = int(pid)
        self.arguments.append(argument)

    def fail_work(self) -> None:
        self.await_work()
        self.work.sendall(b"!")
        self.work.close()

    def kill_worker(self) -> None:
        """Also ends its lease, to save the wait for the TTL."""
        places = json.loads(self._get(f"{self.name}/", "-w=json"))["kvs"]
        place = min(places, key=lambda it: it["create_revision"])
        os.kill(self._worker, signal.SIGKILL)
        self.site.etcdctl("lease", "revoke", f"{place['lease']:x}")

    def check(self, attempts: int) -> None:
        assert all(result() for result in self.results), self
        self._listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            self._listener.accept()
        key, value = self._get(f"{self.name}.once/").splitlines()[-2:]
        record = json.loads(value)
        assert (record["state"], record["attempt"]) == ("succeeded", attempts), self
        assert len(self.arguments) == attempts, self
        self.check_id(key.removeprefix(f"{self.name}.once/"))

    def check_id(self, id: str) -> None:
        assert set(self.arguments) == {id}, self

    def _get(self, prefix: str, *flags: str) -> str:
        return self.site.etcdctl("get", "--prefix", prefix, *flags)


def unit_command(unit: str, setting: str) -> list[str]:
    (line,) = re.findall(f"^{setting}=(.*)", unit, re.M)
    assert "%" not in line.replace("%%", "")
    return shlex.split(line.replace("$$", "$").replace("%%", "%"))


def cron_command(line: str) -> list[str]:
    assert "%" not in line.replace("\\%", "")
    return ["sh", "-c", line.replace("\\%", "%")]


def daily(site: Site, folder: Path) -> Recipe:
    return Recipe(site, folder, "A cron job on many machines", "billing/nightly")


class Scheduled(Recipe):
    """The command, with the words and signals of its scheduler. Only paths and the name differ."""

    def __init__(self, site: Site, folder: Path, scheduler: str) -> None:
        super().__init__(site, folder, scheduler, f"billing/{scheduler}")

    def _build(self, scheduler: str) -> list[Any]:
        code = (ROOT / SCHEDULERS[scheduler]).read_text()
        job = JOBS + 'work(os.environ["HOLDFAST_ONCE_ID"])\n'
        # All calls must be in one period.
        date = f'#!/bin/sh\ncat "$0.first" 2>&- || /bin/date "$@" | tee {self.folder}/date.first'
        for name, text in {"job": f"#!{sys.executable}{job}", "date": date, "env": ""}.items():
            (self.folder / name).write_text(text)
            (self.folder / name).chmod(0o755)
        for pattern, replacement in {
            r"/opt/billing/\w+": f"{self.folder}/job",
            "/etc/billing.env": f"{self.folder}/env",
            "/srv/billing": str(self.folder),
            "billing/(nightly|export)": self.name,
            r"(?<=\* )/usr/bin/holdfast": f"exec {PROGRAM}",
            "/usr(/local)?/bin/holdfast": PROGRAM,
        }.items():
            code = re.sub(pattern, replacement, code)
        return ["env", f"PATH={self.folder}:/usr/bin:/bin", *self._words(scheduler, code)]

    def _words(self, scheduler: str, code: str) -> list[str]:
        if scheduler == "systemd":
            return unit_command(code, "ExecStart")
        if scheduler == "kubernetes":
            (variable,) = re.findall(r"name: (\w+)\s+valueFrom: .*/job-name", code)
            (words,) = re.findall(r"command: (\[.*?\])", code, re.S)
            return list(json.loads(words.replace(f"$({variable})", "nightly-31600980")))
        hour = r"\*" if scheduler == "pipeline" else "3"
        (line,) = re.findall(rf"^0 {hour} \* \* \* (.*)", code, re.M)
        return cron_command(line)

    def kill_worker(self) -> None:
        self.process.terminate()


class CeleryTask(Recipe):
    failures = MANY_FAILURES

    def __init__(self, site: Site, folder: Path) -> None:
        super().__init__(site, folder, "A task under Celery", "invoice/1")
        self._database = site.enter_context(postgres())
        query(self._database, "CREATE TABLE billed (id text PRIMARY KEY)")
        (queue := self.folder / "queue").mkdir()
        folders = dict.fromkeys(("data_folder_in", "data_folder_out"), str(queue))
        settings = {
            "broker_url": "filesystem://",
            "broker_transport_options": folders | {"control_folder": str(self.folder)},
            "result_backend": f"file://{self.folder}",
        }
        with (self.folder / "app.py").open("a") as module:
            module.write(f"tasks.conf.update({settings})\n")
        self._sender = site.enter_context(celery.Celery(set_as_current=False))
        self._sender.conf.update(settings)
        worker = ["-m", "celery", "-q", "-A", "app:tasks", "worker", "--concurrency=3"]
        self.spawn(sys.executable, *worker, **self._database)

    def call(self) -> Result:
        task = self._sender.send_task("app.bill", [1])
        return lambda: task.get(timeout=PATIENCE.get()) is None

    def recover(self, killed: Result) -> Result:
        """Celery delivers the same task again."""
        return killed

    def check_id(self, id: str) -> None:
        assert query(self._database, "SELECT id FROM billed") == id
        # As after a restore, only the database can refuse this call. Its work would never return.
        assert self.site.etcdctl("del", f"{self.name}.once/{id}") == "1\n"
        assert self.call()()


class FastApiHandler(Recipe):
    failures = MANY_FAILURES

    def __init__(self, site: Site, folder: Path) -> None:
        super().__init__(site, folder, "A payment under FastAPI", "invoice/2")
        self._browsers = site.enter_context(ThreadPoolExecutor(4))
        self._answers: list[Any] = []
        self._serve()

    def _serve(self) -> None:
        self._port = free_port()
        self.spawn(sys.executable, "-m", "uvicorn", f"--port={self._port}", "app:api")
        await_listener(self._port)

    def _click(self) -> bool:
        """Asks again after each error."""
        url, deadline = f"http://127.0.0.1:{self._port}/invoices/2", now() + LONGEST_RUN
        while now() < deadline:
            try:
                with urlopen(url, b"", timeout=LONGEST_RUN) as answer:
                    self._answers.append(json.load(answer))
                return True
            except HTTPError as error:
                assert error.code in (409, 500, 503)
                self._answers.append(error.code)
            except OSError:
                break
        return False

    def call(self) -> Result:
        return partial(self._browsers.submit(self._click).result, PATIENCE.get())

    def recover(self, killed: Result) -> Result:
        self._serve()
        return super().recover(killed)

    def check_id(self, id: str) -> None:
        super().check_id(id)
        assert 503 in self._answers
        assert self._answers.count(500) == self.failures
        assert self._answers.count({"paid": True, "duplicate": False}) == 1


def avoid_midnight() -> None:
    """All calls of the cron job must be on one day."""
    if (until_midnight := DAY - time.time() % DAY) < LONGEST_RUN:
        time.sleep(until_midnight)


def test_each_recipe_succeeds_once(tmp_path: Path) -> None:
    with Site() as site:
        recipes = [daily(site, tmp_path), *(Scheduled(site, tmp_path, it) for it in SCHEDULERS)]
        recipes += [CeleryTask(site, tmp_path), FastApiHandler(site, tmp_path)]
        avoid_midnight()

        first_calls = [(it, it.call()) for it in recipes]
        for recipe in recipes:
            for _ in range(recipe.failures):
                recipe.fail_work()
        for recipe, first in first_calls:
            recipe.await_work()
            recipe.kill_worker()
            recipe.results.append(recipe.recover(first))
        for recipe in recipes:
            recipe.await_work()
            recipe.results.append(recipe.call())
        for recipe in recipes:
            recipe.site.await_places(recipe.name, 2)

        # During the outage the work ends, and a further caller starts.
        outage_ends = now() + OUTAGE
        site.link.refuses = True
        site.link.lead_to(site.endpoints[0])
        for recipe in recipes:
            recipe.work.close()
            recipe.results.append(recipe.call())
        time.sleep(max(outage_ends - now(), 0))
        site.link.refuses = False

        for recipe in recipes:
            recipe.check(attempts=recipe.failures + 2)


@pytest.mark.parametrize("scheduler", [None, "systemd", "kubernetes"])
def test_a_job_outlasts_a_restart_of_every_caller(tmp_path: Path, scheduler: str | None) -> None:
    with Site() as site:
        recipe = Scheduled(site, tmp_path, scheduler) if scheduler else daily(site, tmp_path)
        avoid_midnight()
        callers = []
        for count in range(1, MANY_FAILURES + 1):
            callers.append((recipe.call(), recipe.process))
            site.await_places(recipe.name, count)
        # In the order of the queue, each restart costs an attempt.
        for result, process in callers:
            recipe.await_work()
            recipe.process = process
            recipe.kill_worker()
            recipe.results.append(recipe.recover(result))
        recipe.await_work()
        recipe.work.close()
        recipe.check(attempts=len(callers) + 1)


def test_a_failed_dump_keeps_the_last_good_one(tmp_path: Path) -> None:
    with Site() as site:
        recipe = Scheduled(site, tmp_path, "pipeline")
        (dump := recipe.folder / "dump.gz").write_bytes(b"good")
        stopped = recipe.call()
        recipe.await_work()
        recipe.kill_worker()
        succeeds = recipe.recover(stopped)
        recipe.await_work()
        assert dump.read_bytes() == b"good"
        recipe.work.close()
        assert succeeds()
        assert dump.read_bytes() != b"good"


def test_a_service_starts_however_many_migrations_have_failed(tmp_path: Path) -> None:
    with Site() as site:
        recipe = Recipe(site, tmp_path, "A migration at start-up", "billing/schema")
        for _ in range(MANY_FAILURES):
            starts = recipe.call()
            recipe.fail_work()
            assert not starts()
        killed = recipe.call()
        recipe.await_work()
        recipe.kill_worker()
        instances = [recipe.recover(killed), recipe.call()]
        site.await_places(recipe.name, len(instances))
        for _ in instances:
            recipe.await_work()
            recipe.work.close()
        assert all(starts() for starts in instances)


def test_a_migration_that_ends_in_an_outage_releases_its_lock_after_it(tmp_path: Path) -> None:
    with Site() as site:
        recipe = Recipe(site, tmp_path, "A migration at start-up", "billing/schema")
        with (recipe.folder / "app.py").open("a") as service:
            service.write('work("serving")\n')
        recipe.call()
        recipe.await_work()
        (place,) = json.loads(site.etcdctl("get", "--prefix", "billing/schema/", "-w=json"))["kvs"]
        site.link.refuses = True
        site.link.lead_to(site.endpoints[0])
        recipe.work.close()
        recipe.await_work()
        assert site.places(recipe.name)
        site.link.refuses = False
        site.await_places(recipe.name, 0)
        assert "expired" not in site.etcdctl("lease", "timetolive", f"{place['lease']:x}")


@pytest.mark.parametrize(("hour", "calls"), [(0, False), (2, False), (3, True), (9, True)])
def test_a_boot_repeats_the_call_only_after_its_time(
    tmp_path: Path, hour: int, calls: bool
) -> None:
    page = (ROOT / "deploy/jobs/crontab").read_text()
    unit = (ROOT / "deploy/jobs/nightly.service").read_text()
    (tick,) = re.findall(r"^0 3 \* \* \* (.*)", page, re.M)
    (boot,) = re.findall("^@reboot (.*)", page, re.M)
    (tmp_path / "date").write_text(f'#!/bin/sh\nexec /bin/date -d "2030-01-31 {hour}:30" "$@"')
    (tmp_path / "date").chmod(0o755)
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin"}

    def arguments(line: str) -> bytes:
        line = line.replace("/usr/bin/holdfast", "echo")
        return subprocess.check_output(cron_command(line), env=env)

    assert arguments(boot) == (arguments(tick) if calls else b"")
    assert subprocess.call(unit_command(unit, "ExecCondition"), env=env) == (0 if calls else 1)
