"""The manual's line of a crontab and its file of variables, on a secure cluster.

Only paths, addresses and the login differ from the manual, unless a test names a flag.
"""

import itertools
import json
import re
import signal
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from cluster import DEFAULT_TIMEOUTS, MEMBERS, Cluster, RecommendedCluster
from drivers import PROGRAM, ROOT
from inbox import PATIENCE, eventually

NAME, TODAY = "billing/nightly", "2030-01-31"
FLAGS = "--max-time 1h --retry-pause 1m"
OUTAGE_SECONDS = 30
SILENT_SUCCESS = (0, "")
PAGE = (ROOT / "docs/guide/run-once.md").read_text()
GUIDE = PAGE.split("\n## Schedule it with cron\n")[1].split("\n## ")[0]
CRON_LINE = re.compile(r"^0 3 \* \* \* (.*)$", re.M)

Process = subprocess.Popen[str]


def replaced(text: str, changes: dict[str, str]) -> str:
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


class Machines:
    """Runs the line as cron does. Each job notes its start, and ends when the test allows that."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self._folder = folder
        (variables,) = re.findall(r"```text\n(ETCDCTL_.*?)```", GUIDE, re.S)
        addresses = {f"https://10.0.0.{n}:2379": it for n, it in enumerate(cluster.endpoints, 1)}
        login = {"billing:PASSWORD": cluster.variables["ETCDCTL_USER"]}
        authority = {"/path/to/ca.crt": cluster.variables["ETCDCTL_CACERT"]}
        # As Notepad saves it.
        text = replaced(variables, addresses | login | authority)
        (folder / "env").write_text(text, encoding="utf-8-sig", newline="\r\n")
        (folder / "starts").touch()
        job = 'run=$HOLDFAST_ONCE_ID.$HOLDFAST_ONCE_ATTEMPT; echo "$run" >> starts\n'
        job += 'until [ -e "$run" ]; do sleep 0.2; done'
        # The test may run at midnight.
        for name, script in {"report": job, "date": 'exec /bin/date -d "$DAY" "$@"'}.items():
            (folder / name).write_text(f"#!/bin/sh\ncd {folder}\n{script}\n")
            (folder / name).chmod(0o755)

    def tick(self, day: str = TODAY, flags: str = FLAGS, name: str = NAME) -> Process:
        (line,) = CRON_LINE.findall(GUIDE)
        assert "%" not in line
        changes = {"/opt/billing/report": f"{self._folder}/report", FLAGS: flags, NAME: name}
        return self._start(replaced(line, changes), day)

    def monitor(self, age: str = "26h", name: str = NAME) -> Process:
        (line,) = re.findall(r"```sh\n(.* --max-age .*)\n```", PAGE)
        return self._start(replaced(line, {"26h": age, NAME: name}), TODAY)

    def _start(self, line: str, day: str) -> Process:
        changes = {
            "/etc/billing.env": f"{self._folder}/env",
            "/usr/bin/holdfast": f"exec {PROGRAM}",
        }
        bare = ["env", "-i", f"PATH={self._folder}:/usr/bin:/bin", f"DAY={day}"]
        return self.cluster.spawn(*bare, "sh", "-c", f"exec 2>&1; {replaced(line, changes)}")

    def starts(self) -> list[str]:
        return (self._folder / "starts").read_text().split()

    def await_start(self, day: str = TODAY, attempt: int = 1) -> None:
        eventually("the job starts", lambda: f"{day}.{attempt}" in self.starts())

    def await_reserves(self, count: int, name: str = NAME) -> None:
        def all_wait() -> bool:
            return self.cluster.holdfast("locks", "show", name).stdout.count("(waits ") == count

        eventually("the reserves wait", all_wait)

    def let_finish(self, day: str = TODAY, attempt: int = 1) -> None:
        (self._folder / f"{day}.{attempt}").touch()

    def run(self, day: str = TODAY) -> dict[str, Any]:
        return dict(json.loads(self.cluster.holdfast("runs", NAME, day, "--json").stdout))


def mail(process: Process) -> tuple[int, str]:
    assert process.stdout
    return process.wait(PATIENCE.get()), process.stdout.read()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with RecommendedCluster("billing/") as cluster:
        yield Machines(cluster, tmp_path)


def test_the_readme_has_the_line_of_the_guide() -> None:
    (line,) = CRON_LINE.findall((ROOT / "README.md").read_text())
    assert CRON_LINE.findall(GUIDE) == [line]


def ticks(schedule: str) -> Iterator[datetime]:
    """When cron starts `schedule`, from Christmas on. The ISO year changes after the other."""

    def allows(field: str, value: int) -> bool:
        if field.startswith("*"):
            return value % int(field[2:] or 1) == 0
        spans = (it.split("-") for it in field.split(","))
        return any(int(span[0]) <= value <= int(span[-1]) for span in spans)

    for minute in itertools.count(step=5):
        at = datetime(2026, 12, 25, tzinfo=UTC) + timedelta(minutes=minute)
        values = (at.minute, at.hour, at.day, at.month, at.isoweekday() % 7)
        if all(map(allows, schedule.split(), values)):
            yield at


@pytest.mark.quick
def test_each_period_has_one_id_of_its_own_and_a_fitting_age(tmp_path: Path) -> None:
    rows = re.findall(r"^\| .* \| `(.*)` \| `(.*)` \| `(\d+)(.)` \|$", PAGE, re.M)
    assert len(rows) == PAGE.count("| `$(date") > 0
    # The clock shows $NOW. A relative time counts from there.
    date = 'd=; for a; do [ "$p" = -d ] && d=$a; p=$a; done; case $d in @*) ;; *)\n'
    date += 'set -- "$@" -d "$NOW $d"; esac; exec /bin/date "$@"'
    (tmp_path / "date").write_text(f"#!/bin/sh\n{date}\n")
    (tmp_path / "date").chmod(0o755)

    def id_at(written: str, at: datetime) -> str:
        assert "%" not in written.replace("\\%", ""), "cron ends the command there"
        line = f"printf '[%s]' {written}".replace("\\%", "%")
        variables = {"PATH": str(tmp_path), "TZ": "UTC", "NOW": f"{at:%F %T} UTC"}
        (word,) = re.findall(
            r"\[(.+?)]", subprocess.check_output(["/bin/sh", "-c", line], env=variables, text=True)
        )
        return str(word)

    for schedule, written, number, unit in rows:
        times = list(itertools.islice(ticks(schedule), 13))
        skews = [timedelta(minutes=it) for it in (-2, 2)]
        ids = [{id_at(written, at + skew) for skew in skews} for at in times]
        assert all(len(it) == 1 for it in ids), (schedule, ids)
        assert len(set.union(*ids)) == len(times), (schedule, ids)
        longest = max(later - earlier for earlier, later in itertools.pairwise(times))
        age = timedelta(minutes=int(number) * {"m": 1, "h": 60, "d": 24 * 60}[unit])
        assert longest < age < 2 * longest, schedule


def test_the_line_gives_the_alerts_their_metrics_at_every_member(machines: Machines) -> None:
    machines.let_finish()
    assert mail(machines.tick()) == SILENT_SUCCESS
    trust = ssl.create_default_context(cafile=machines.cluster.variables["ETCDCTL_CACERT"])
    expected = f'holdfast_job_max_age_seconds{{name="{NAME}"}} {26 * 3600}\n'.encode()

    def has_metrics(endpoint: str) -> bool:
        with closing(HTTPSConnection(urlsplit(endpoint).netloc, context=trust)) as member:
            member.request("GET", "/metrics")
            return expected in member.getresponse().read()

    eventually("all export it", lambda: all(map(has_metrics, machines.cluster.endpoints)))


def test_the_check_for_monitoring_works_with_the_login_of_the_job(machines: Machines) -> None:
    assert mail(machines.monitor())[0] == 1
    machines.let_finish()
    assert mail(machines.tick()) == SILENT_SUCCESS
    code, text = mail(machines.monitor())
    assert code == 0
    assert "succeeded" in text
    eventually("the success is too old", lambda: mail(machines.monitor(age="1s"))[0] == 1)
    code, text = mail(machines.monitor(name="nightly"))
    assert code == 1
    assert "permission denied" in text


def test_a_reserve_replaces_a_killed_worker_and_duplicates_are_silent(machines: Machines) -> None:
    # The default TTL would only make the test longer.
    worker = machines.tick(flags="--max-time 1h --ttl 15s")
    machines.await_start()
    reserves = [machines.tick(), machines.tick()]
    machines.await_reserves(2)
    assert machines.run()["state"] == "running"
    worker.send_signal(signal.SIGKILL)
    machines.let_finish(attempt=2)
    silent, (code, text) = sorted(map(mail, reserves))
    assert (silent, code) == (SILENT_SUCCESS, 0)
    assert "is repeated, because attempt 1" in text
    assert mail(machines.tick()) == SILENT_SUCCESS
    assert machines.starts() == [f"{TODAY}.1", f"{TODAY}.2"]
    assert machines.run().items() >= {"state": "succeeded", "attempt": 2}.items()


def test_a_hung_job_is_loud_and_cancels_no_later_night(machines: Machines) -> None:
    hung = [machines.tick(flags="--max-time 1s") for _ in range(4)]
    mails = sorted(map(mail, hung))
    assert [code for code, _ in mails] == [77, 124, 124, 124]
    assert all("--max-time" in text for _, text in mails)
    assert machines.run().items() >= {"state": "failed", "attempt": 3}.items()

    next_night = machines.tick("2030-02-01")
    machines.await_start("2030-02-01")
    code, text = mail(machines.tick("2030-02-01", flags="--wait 5s"))
    assert code == 75
    assert "held by" in text
    machines.let_finish("2030-02-01")
    assert mail(next_night) == SILENT_SUCCESS


def test_the_defaults_outlast_an_outage_at_the_tick_and_during_the_job(machines: Machines) -> None:
    """Three jobs share the outage: one runs through it, one ends in it, and one is due in it."""
    cluster = machines.cluster
    runs, ends, is_due = days = ["2030-01-01", "2030-01-02", "2030-01-03"]

    def two_machines(day: str) -> list[Process]:
        return [machines.tick(day, name=f"billing/{day}") for _ in range(2)]

    callers = two_machines(runs) + two_machines(ends)
    for day in (runs, ends):
        machines.await_start(day)
        machines.await_reserves(1, f"billing/{day}")
    for member in range(MEMBERS):
        cluster.do("kill", member=member)
    machines.let_finish(ends)
    callers += two_machines(is_due)
    words = ["lock", "billing/plain", "--wait=10m", "--", "true"]
    plain = cluster.spawn(PROGRAM, *words, **DEFAULT_TIMEOUTS)
    time.sleep(OUTAGE_SECONDS)
    assert all(it.poll() is None for it in [*callers, plain])
    assert len(machines.starts()) == 2

    for member in range(MEMBERS):
        cluster.do("spawn", member=member)
    machines.await_start(is_due)
    for day in days:
        machines.let_finish(day)
    assert [mail(it) for it in callers] == [SILENT_SUCCESS] * len(callers)
    assert plain.wait(PATIENCE.get()) == 0
    assert sorted(machines.starts()) == [f"{day}.1" for day in days]
