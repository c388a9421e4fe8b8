"""Stages the incidents of the page for operators on call, and compares it with what they leave."""

import json
import re
import signal
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request

import pytest

from cluster import LONG_TTL, Cluster, urlopen
from drivers import PROGRAM, ROOT, Driver, environment, lock
from inbox import PATIENCE, eventually
from test_manual import SOURCE

# The tests share one night.
pytestmark = pytest.mark.xdist_group("on_call")

PAGE = (ROOT / "docs/operate/on-call.md").read_text()
# test_deadlocks.py stages this section.
(DEADLOCK,) = re.findall(r"^## Is it a deadlock\?.*?(?=^## )", PAGE, re.S | re.M)
BLOCKS = PAGE.replace(DEADLOCK, "").split("```")[1::2]
BILLING, OPS = ({"ETCDCTL_USER": f"{user}:secret"} for user in ("billing", "ops"))
SHORT_TTL = 10
# Seconds after which a client stops its work, but still has its lease.
HOLD_IS_OVER = 0.8 * LONG_TTL
# The lock for the endings that the page's own history does not show.
OTHER = "billing/other"
# Its caller passes no lease, so it lasts a minute.
UNLEASED = "billing/unleased"
# What differs from one night to the next.
VARYING = {
    "TIME": r"\d{4}-\d\d-\d\dT[\d:.]+Z",
    "ADDRESS": r"127\.0\.0\.1:\d+",
    "DURATION": r"\b(\d+\.\d|\d+m\d\d)s\b",
}
VARYING_COLUMNS = {"LEASE", "TOKEN"}


class Night(Cluster):
    """A cluster with logins. The user `billing` runs the jobs, and `ops` interferes."""

    def __init__(self) -> None:
        super().__init__(auth=True)

    def output(self, *arguments: Any, **variables: str) -> str:
        done = self.holdfast(*map(str, arguments), **variables)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def history(self, name: str) -> list[dict[str, Any]]:
        return list(map(json.loads, self.output("locks", "history", name, "--json").splitlines()))

    def await_loss(self, name: str, cause: str) -> None:
        eventually(cause, lambda: cause in [row["loss"] for row in self.history(name)])

    def log(self) -> list[dict[str, Any]]:
        texts = (Path(path).read_text() for path in self.state["logs"])
        return [json.loads(line) for text in texts for line in re.findall(r"^\{.*\}$", text, re.M)]

    def logged(self, message: str) -> list[dict[str, Any]]:
        return [line for line in self.log() if line["msg"].startswith(message)]

    def await_message(self, message: str) -> None:
        eventually(message, lambda: self.logged(message))

    def service(self, owner: str, ttl: int = LONG_TTL, **options: float) -> Driver:
        driver = self.launch("threads", **BILLING)
        driver.run("connect", owner=owner, ttl=ttl, timeout=PATIENCE.get(), **options)
        return driver

    def holder(self, name: str) -> dict[str, Any]:
        return dict(json.loads(self.output("locks", "show", name, "--json"))["holder"])

    def post_as_ops(self, path: str, body: Any, **headers: str) -> None:
        token = self.post("/v3/auth/authenticate", {"name": "ops", "password": "secret"})["token"]
        headers |= {"Content-Type": "application/json", "Authorization": token}
        urlopen(Request(self.endpoints[0] + path, json.dumps(body).encode(), headers)).close()


def hold_many(service: Driver, prefix: str, count: int) -> None:
    for call in [service.acquire(lock(f"{prefix}{number}")) for number in range(count)]:
        call.granted()


def stage_cleared_run(night: Night) -> None:
    night.output("lock", "billing/nightly", "--once", "monday", "--", "true", **BILLING)
    night.output("runs", "billing/nightly", "monday", "--clear", **OPS)


def stage_silent_holders(night: Night) -> None:
    night.output("lock", "billing/sync", "--owner=app-1", "--", "true", **BILLING)
    paused = night.service("app-2", SHORT_TTL)
    held = paused.hold(lock("billing/sync"))
    paused.process.send_signal(signal.SIGSTOP)
    night.await_loss("billing/sync", "expired")
    paused.process.send_signal(signal.SIGCONT)
    held.fails("lost")

    killed = night.service("app-2", SHORT_TTL)
    hold_many(killed, "billing/shards/", 101)
    killed.kill()

    hung = night.service("app-1", watchdog=LONG_TTL / 4)
    held = hung.hold(lock(OTHER))
    # Past the watchdog's deadline alone: past the session's too, either could be the cause.
    hung.run("jump", seconds=LONG_TTL / 3)
    held.fails("lost")
    night.await_loss(OTHER, "watchdog")


def stage_crash(night: Night, folder: Path) -> None:
    program = "import holdfast_client, signal\n"
    program += f"with holdfast_client.connect().lock({OTHER!r}): signal.raise_signal(9)"
    night.holdfast("reap", str(folder), "--", sys.executable, "-c", program, **BILLING, **SOURCE)
    night.await_loss(OTHER, "crashed")


def stage_interference(night: Night) -> None:
    def victim(name: str = OTHER) -> dict[str, Any]:
        night.service("app-3").hold(lock(name))
        return night.holder(name)

    night.output("lease", "revoke", victim("billing/sync")["lease"], **OPS)
    night.output("lease", "revoke", victim()["lease"], **BILLING)
    night.output("locks", "release", OTHER, "--token", victim()["token"], "--reason=stuck", **OPS)
    place = {"name": b64encode(OTHER.encode()).decode(), "token": victim()["token"]}
    night.post_as_ops("/holdfast.v1.Locks/Release", place)
    night.output("del", "--force", victim()["key"], **OPS)
    key = victim()["key"]
    night.output("put", key, "", **OPS)
    night.output("del", "--force", key, **OPS)

    hold_many(night.service("app-3"), "billing/many/", 11)
    night.output("del", "--force", "billing/many/", "--prefix", **OPS)


def stage_stale_write(night: Night) -> None:
    put, fence = {"key": b64encode(b"billing/key").decode()}, {"holdfast-fence": "billing/stale=1"}
    with pytest.raises(HTTPError):
        night.post_as_ops("/v3/kv/put", put, **fence)


def stage_changed_password(night: Night, folder: Path) -> None:
    night.add_user("reports", "first", "reports/")
    (folder / "password").write_text("second")
    night.output("user", "passwd", "reports", "--new-password-file", folder / "password")
    assert night.holdfast("locks", ETCDCTL_USER="reports:first").returncode != 0


def stage_outage(night: Night) -> None:
    service = night.service("app-1")
    held = service.hold(lock("billing/sync"))
    survivor = night.leader()
    others = [member for member in range(len(night.endpoints)) if member != survivor]
    for member in others:
        night.do("kill", member=member)
    night.await_message("quorum lost")
    # The holder's clock runs out without a wait for its TTL.
    service.run("jump", seconds=HOLD_IS_OVER)
    held.fails("lost")
    for member in others:
        night.do("spawn", member=member)
    night.await_message("quorum regained")
    night.await_loss("billing/sync", "unconfirmed")


def stage_waiters(night: Night) -> None:
    for owner, names, places in [
        ("audit", ["billing/ledger", "--label=order-17"], 1),
        ("closing", ["billing/export", "--and", "billing/ledger"], 1),
        ("export", ["billing/export"], 2),
    ]:
        job = [f"--owner={owner}", f"--ttl={LONG_TTL}", "--", "sleep", "infinity"]
        night.spawn(PROGRAM, "lock", *names, *job, **BILLING)
        night.await_places(names[0], places)


@pytest.fixture(scope="module")
def night(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Night]:
    with Night() as night:
        for user in ("billing", "ops"):
            night.add_user(user, "secret", "billing/")
        night.post_as_ops("/v3/lock/lock", {"name": b64encode(UNLEASED.encode()).decode()})
        stage_cleared_run(night)
        stage_silent_holders(night)
        stage_crash(night, tmp_path_factory.mktemp("reap"))
        stage_interference(night)
        stage_stale_write(night)
        stage_changed_password(night, tmp_path_factory.mktemp("password"))
        night.await_message("more holders lost their locks")
        night.await_loss(UNLEASED, "expired")
        stage_outage(night)
        stage_waiters(night)
        yield night


def table(output: str) -> list[dict[str, str]]:
    header, *rows = (re.split(r"  +", line.strip()) for line in output.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def stable(output: str) -> list[list[tuple[str, Any]]]:
    """The rows of a table, without the values that vary."""
    for name, pattern in VARYING.items():
        output = re.sub(pattern, name, output)
    rows = table(output)
    return [[(key, key in VARYING_COLUMNS or value) for key, value in row.items()] for row in rows]


def rows_under(header: str) -> list[list[str]]:
    """The cells of the page's table whose first title is `header`."""
    (body,) = re.findall(rf"^\| {header} \|.*\n.*\n((?:\|.*\n)+)", PAGE, re.M)
    return [line.strip("| ").split(" | ") for line in body.splitlines()]


@pytest.mark.parametrize("block", BLOCKS, ids=lambda it: it.splitlines()[1])
def test_a_command_prints_what_the_page_shows(night: Night, tmp_path: Path, block: str) -> None:
    command, shown = block.removeprefix("text\n$ ").split("\n", 1)
    (tmp_path / "holdfast").symlink_to(PROGRAM)
    env = environment(night.variables)
    env["PATH"] = f"{tmp_path}:{env['PATH']}"
    printed = subprocess.check_output(command, shell=True, cwd=tmp_path, env=env, text=True)
    print(f"$ {command}\n{printed}")
    expected, real = stable(shown), stable(printed)
    assert expected
    assert real == expected


def test_each_ending_has_its_cause_in_the_history_and_once_in_the_log(night: Night) -> None:
    real = []
    for name in ("billing/sync", OTHER, UNLEASED):
        rows = table(night.output("locks", "history", name))
        real += zip((row["HOW"] for row in rows), night.history(name), strict=True)
    listed = {how.strip("`"): cause.strip("`") for how, cause, _ in rows_under("`HOW`")}
    for how, cause in listed.items():
        pattern = re.escape(how).replace(r"\.\.\.", r".*user \w+ at 127\.0\.0\.1:\d+.*")
        (row,) = [row for text, row in real if re.fullmatch(pattern, text)]
        assert (row["loss"] or "none") == cause
        (line,) = [it for it in night.log() if it.get("fence") == row["token"]]
        assert line.get("cause", cause) == cause
        if cause not in ("unconfirmed", "expired", "crashed", "watchdog"):
            assert line.get("by_user", line.get("user")) == ("ops" if row["loss"] else "billing")

    with urlopen(f"{night.endpoints[0]}/metrics") as page:
        causes = re.findall(r'holdfast_locks_lost_total\{.*cause="(\w+)"', page.read().decode())
    assert {*causes, "none"} == set(listed.values())


@pytest.mark.parametrize("row", rows_under("message"), ids=lambda row: row[0].strip("`"))
def test_a_message_is_logged_with_the_fields_that_the_page_names(
    night: Night, row: list[str]
) -> None:
    message, *fields = re.findall(r"`(.*?)`", " ".join(row))
    assert any(set(fields) <= set(line) for line in night.logged(message)), night.logged(message)
