"""`holdfast lock --once` and `holdfast runs`. The manual's crontab is in test_cron.py."""

import json
import os
import re
import shlex
import signal
import subprocess
import time
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from cluster import Cluster, urlopen
from drivers import PROGRAM, ROOT, environment
from inbox import PATIENCE, eventually
from postgres import postgres, query

HOUR_MS = 3_600_000
MAX_TXN_OPERATIONS = 128
FOR_EVER = "while :; do sleep 0.2; done"


def says(cluster: Cluster, line: str, code: int = 0, **variables: str) -> str:
    ended = cluster.holdfast(*shlex.split(line), **variables)
    assert ended.returncode == code, ended
    return ended.stdout + ended.stderr


def runs(cluster: Cluster, *words: str) -> list[dict[str, Any]]:
    ended = cluster.holdfast("runs", "job", "--json", *words)
    assert ended.returncode == 0, ended
    return [json.loads(line) for line in ended.stdout.splitlines()]


def working(cluster: Cluster, flags: str) -> "subprocess.Popen[str]":
    """Starts a job that exits with 0 at TERM or HUP."""
    script = f"trap 'exit 0' TERM HUP; echo; {FOR_EVER}"
    words = ["lock", "job", *flags.split(), "--", "sh", "-c", script]
    worker = cluster.spawn(PROGRAM, *words)
    assert worker.stdout.readline()
    return worker


def put_records(cluster: Cluster, ids: list[str], state: str, age_ms: int = 0) -> None:
    record = {"state": state, "attempt": 1, "ended_ms": int(time.time() * 1000) - age_ms}
    value = b64encode(json.dumps(record).encode()).decode()
    keys = [b64encode(f"job.once/{it}".encode()).decode() for it in ids]
    puts = [{"request_put": {"key": key, "value": value}} for key in keys]
    for start in range(0, len(puts), MAX_TXN_OPERATIONS):
        cluster.post("/v3/kv/txn", {"success": puts[start : start + MAX_TXN_OPERATIONS]})


def test_wrong_usage_is_refused_with_its_reason(single: Cluster) -> None:
    for flag in ["--try", "--shared", "--limit=2", "--and=b", "--hold-at-least=1s", "--quiet"]:
        refusal = says(single, f"lock job --once 1 {flag} -- true", 2)
        assert f"cannot be used with {flag.partition('=')[0]}: " in refusal
    for line, cause in {
        "lock job --once 1 --busy-exit-code 0 -- true": "must be noticed",
        "lock job --once 1": "COMMAND",
        "lock job --once '' -- true": "1 to 256 bytes",
        "lock job --once 'a\nb' -- true": "control characters",
        "lock job/ --once 1 -- true": "must not",
        "lock job --once 1 --attempts 0 -- true": "--attempts",
        "lock job --once 1 --retention 0 -- true": "above 0",
        "lock job --once 1 --retry-pause 0 -- true": "above 0",
        "lock job --once 'day-$(date -I)' -- true": "through `sh -c`",
        "lock job --once '${JOB}' -- true": "through `sh -c`",
        "lock job --once '`date -I`' -- true": "through `sh -c`",
        "lock job --once '$DATE' -- true": "through `sh -c`",
        "lock job --once %Y-%m-%d -- true": "not expanded",
        "lock job --retry-pause 1s -- true": "--once",
        "lock job --attempts 1 -- true": "--once",
        "lock job --retention 1h -- true": "--once",
        "runs job --clear": "<ID>",
        "runs job --clear --max-age 1h": "cannot be used with",
    }.items():
        assert cause in says(single, line, 2)
    assert runs(single) == []


def test_an_id_runs_again_only_after_it_is_cleared(single: Cluster) -> None:
    job = "lock job --once 42 --attempts 1 -- sh -c"
    says(single, f"{job} 'exit 37'", 37)
    assert "exit code 37" in says(single, f"{job} true", 77)
    assert re.search("42 +failed +1 .* exit code 37", says(single, "locks show job"))
    for state in ("failed", "succeeded"):
        assert state in says(single, "runs job 42 --clear")
        assert says(single, f"{job} 'echo $HOLDFAST_ONCE_ATTEMPT'") == "1\n"
        assert says(single, f"{job} 'echo again'") == ""
    assert "job" not in says(single, "locks")
    single.etcdctl("lock", "job", "true")

    says(single, "put job.once/42 nonsense")
    assert "job.once/42" in says(single, f"{job} true", 1)
    assert "unreadable" in says(single, "runs job 42 --clear")
    assert "no record" in says(single, "runs job 42 --clear", 1)


def test_a_running_attempt_differs_from_a_crashed_or_stopped_one(single: Cluster) -> None:
    first = working(single, "--once b")
    (run,) = runs(single)
    assert "is running" in says(single, "runs job b --clear", 1)
    says(single, f"locks release job --token {run['token']} --reason test")
    assert first.wait(PATIENCE.get()) == 74
    second = working(single, "--once a")
    assert [(it["id"], it["state"]) for it in runs(single)] == [("a", "running"), ("b", "crashed")]
    second.terminate()
    assert second.wait(PATIENCE.get()) == 143
    assert runs(single, "a")[0]["state"] == "failed"
    # Under nohup, the wrapper and its job would ignore the signal too.
    inherited = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    third = working(single, "--once c")
    signal.signal(signal.SIGHUP, inherited)
    third.send_signal(signal.SIGHUP)
    assert third.wait(PATIENCE.get()) == 129
    assert runs(single, "c")[0]["state"] == "failed"


def test_standbys_are_neither_blocked_nor_candidates(single: Cluster) -> None:
    working(single, "--once 1")
    single.spawn(PROGRAM, "lock", "job", "--once=1", "--", "true")
    single.await_places("job", 2)
    says(single, "put time passes")
    with urlopen(f"{single.endpoints[0]}/metrics") as page:
        pattern = r"^holdfast_lock_oldest_(\w+)_seconds\S* (\S+)"
        ages = dict(re.findall(pattern, page.read().decode(), re.M))
    assert float(ages["wait"]) > float(ages["blocked"]) == 0
    assert "job" not in says(single, "elections")
    shown = says(single, "locks show job")
    assert "standbys" in shown
    assert "value" not in shown


def with_messages(cluster: Cluster, flags: str, script: str) -> "subprocess.Popen[str]":
    words = [PROGRAM, "lock", "job", *flags.split(), "--", "sh", "-c", script]
    return cluster.spawn("sh", "-c", 'exec "$@" 2>&1', "sh", *words)


@pytest.mark.parametrize(("event", "code"), [("room", 0), ("fence", 78), ("signals", 78)])
def test_a_full_store_only_delays_a_result(single: Cluster, event: str, code: int) -> None:
    wrapper = with_messages(single, "--once 1", f"trap 'exit 0' USR1; echo $$; {FOR_EVER}")
    command = int(wrapper.stdout.readline())
    single.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1})
    os.kill(command, signal.SIGUSR1)
    assert "the store is full" in wrapper.stdout.readline()
    wrapper.terminate()
    assert "another signal" in wrapper.stdout.readline()
    if event == "room":
        single.etcdctl("alarm", "disarm")
    elif event == "fence":
        single.etcdctl("del", "--prefix", "job/")
    else:
        wrapper.terminate()
    assert wrapper.wait(PATIENCE.get()) == code
    assert ("may not be recorded" in wrapper.stdout.read()) == bool(code)
    assert runs(single)[0]["state"] == ("crashed" if code else "succeeded")


def state_of(process: int) -> str:
    """The letter of ps(1), or nothing if the process is gone."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


@pytest.mark.parametrize("reaches", ["wrapper", "guard"])
def test_a_shutdown_is_noticed_after_the_job_has_exited(single: Cluster, reaches: str) -> None:
    script = "trap 'exit 0' TERM; sleep 600 & echo $PPID $$ $!; wait"
    wrapper = with_messages(single, "--once 1 --retry-pause 1ms", script)
    guard, command, child = map(int, wrapper.stdout.readline().split())
    wrapper.send_signal(signal.SIGSTOP)
    eventually("the wrapper is paused", lambda: state_of(wrapper.pid) == "T")
    os.kill(guard if reaches == "guard" else wrapper.pid, signal.SIGTERM)
    os.kill(command, signal.SIGTERM)
    eventually("the guard has judged", lambda: state_of(guard) == "Z" or not state_of(child))
    wrapper.send_signal(signal.SIGCONT)
    assert wrapper.wait(PATIENCE.get()) == 143
    assert runs(single)[0].items() >= {"state": "failed", "attempt": 1}.items()
    assert not state_of(child)


def test_a_hung_or_missing_program_is_tried_again(single: Cluster) -> None:
    for code, rest in ((124, "--max-time 100ms -- sleep 600"), (127, "-- /missing")):
        text = says(single, f"lock job --once {code} --retry-pause 1ms {rest}", code)
        assert text.count("queueing again") == 2
        assert runs(single, str(code))[0]["attempt"] == 3


def test_a_terminal_shows_when_a_skipped_id_has_succeeded(single: Cluster) -> None:
    single.etcdctl(
        "put", "job.once/1", '{"state":"succeeded","attempt":1,"ended_ms":1896058860000}'
    )
    screen, terminal = os.openpty()
    with open(screen) as shown, open(terminal, "w") as errors:
        command = [PROGRAM, "lock", "job", "--once=1", "--", "false"]
        subprocess.run(command, env=environment(single.variables), stderr=errors, check=True)
        print("the end", file=errors, flush=True)
        assert 'run "1" of "job" succeeded at 2030-01-31T03:01:00Z' in shown.readline()


def test_a_missing_right_fails_before_the_job() -> None:
    with Cluster(members=1, auth=True) as cluster:
        cluster.add_user("narrow", "secret", "job/")
        login = {"ETCDCTL_USER": "narrow:secret"}
        says(cluster, "locks show job", **login)
        cluster.etcdctl("role", "grant-permission", "narrow", "--prefix", "read", "job.once/")
        refusal = says(cluster, "lock job --once 1 -- echo working", 1, **login)
        assert 'readwrite on the prefix "job.once/"' in refusal
        assert "working" not in refusal


def test_the_last_success_is_found_behind_many_failures(single: Cluster) -> None:
    assert "no recorded success" in says(single, "runs job --max-age 1h", 1)
    put_records(single, ["z"], "succeeded", age_ms=-9 * HOUR_MS)
    assert "check the clocks" in says(single, "runs job --max-age 1h", 1)
    put_records(single, ["1500-good"], "succeeded", age_ms=2 * HOUR_MS)
    put_records(single, [f"{it:04}" for it in range(2_500)], "failed")
    assert len(runs(single, "--max-age=3h")) == 20
    assert "run 1500-good, has ended 2h0" in says(single, "runs job --max-age 1h", 1)
    assert "the latest 5 of 2502 runs" in says(single, "runs job --limit 5")


def test_only_records_with_a_retention_expire_or_are_dropped(
    single: Cluster, tmp_path: Path
) -> None:
    for flags in ("kept", "a --retention 1h", "b --retention 1h", "short --retention 1s"):
        says(single, f"lock job --once {flags} -- true")
    eventually("one expires", lambda: [it["id"] for it in runs(single)] == ["b", "a", "kept"])
    says(single, f"snapshot save {tmp_path}/backup")
    restore = f"restore {tmp_path}/backup --data-dir {tmp_path}"
    assert "dropped" not in says(single, f"{restore}/all")
    assert "job: 2 ids, from a to b\n" in says(single, f"{restore}/some --forget-leases")


def test_an_id_that_is_marked_as_done_is_skipped(single: Cluster) -> None:
    says(single, "lock job --once failed --attempts 1 -- false", 1)
    working(single, "--once running")
    assert "is running" in says(single, "runs job running --mark-done", 1)
    # It needs no lock, which the worker holds.
    for run in ("failed", "absent", "absent"):
        says(single, f"runs job {run} --mark-done")
        says(single, f"lock job --once {run} -- false")
    assert [(it["id"], it["state"], it["detail"]) for it in runs(single)] == [
        ("absent", "succeeded", "marked as done"),
        ("failed", "succeeded", "marked as done"),
        ("running", "running", None),
    ]
    for wrong in ("job", "job ''", "job 1 --clear"):
        says(single, f"runs {wrong} --mark-done", 2)


def test_the_manuals_statement_charges_each_day_once() -> None:
    page = (ROOT / "docs/reference/once.md").read_text()
    (statement,) = re.findall("```sql\n(.*?)```", page, re.S)
    with postgres() as database:
        query(database, "CREATE TABLE charged (day text PRIMARY KEY)")
        query(database, "CREATE TABLE accounts AS SELECT 10 AS balance, 1 AS fee")
        for day in ("monday", "monday", "tuesday"):
            psql = ["psql", "--no-psqlrc", "-v", "ON_ERROR_STOP=1", "-v", f"day={day}"]
            subprocess.run(psql, input=statement, text=True, env=environment(database), check=True)
        assert query(database, "SELECT balance FROM accounts") == "8"
