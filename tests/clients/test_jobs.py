"""The list of all jobs in `holdfast runs`, and the metrics of selected ones."""

import json
import re
from pathlib import Path
from typing import Any

from cluster import Cluster, urlopen
from drivers import ROOT
from inbox import eventually
from test_runs import put_records, says, working


def put(cluster: Cluster, name: str, run: str, state: str) -> None:
    record = {"state": state, "attempt": 2, "ended_ms": 1896058860000, "detail": "\x1b"}
    cluster.etcdctl("put", f"{name}.once/{run}", json.dumps(record))


def jobs(cluster: Cluster, flags: str = "", **variables: str) -> list[dict[str, Any]]:
    """Reads all pages."""
    found, after = [], []
    while True:
        page = cluster.holdfast("runs", "--json", *flags.split(), *after, **variables)
        assert page.returncode == 0, page
        found += map(json.loads, page.stdout.splitlines())
        if "--after" not in page.stderr:
            return found
        after = page.stderr.split()[-2:]


def test_pages_have_each_job_once_and_the_failing_ones_first(single: Cluster) -> None:
    assert "no jobs" in says(single, "runs")
    put(single, "a", "z", "failed")
    states = {"a": "succeeded", "a-b": "succeeded", "x": "started", "y": "failed", "z": "odd"}
    for name, state in states.items():
        put(single, name, "with.once/inside", state)
    single.etcdctl("put", "data", "v")
    working(single, "--once 1")
    expected = [
        "x crashed",
        "y failed",
        "z unreadable",
        "a succeeded",
        "a-b succeeded",
        "job running",
    ]
    for limit in (1, 4, 6):
        assert [
            f"{it['name']} {it['state']}" for it in jobs(single, f"--limit={limit}")
        ] == expected
    assert [it["name"] for it in jobs(single, "--prefix=a")] == ["a", "a-b"]
    shown = says(single, "runs --limit 4")
    assert re.search(r"^y +failed +with.once/inside +2 +2030-01-31T03:01:00Z +- ", shown, re.M)
    assert "4 of 6 jobs (3 failing)" in shown
    assert "\x1b" not in shown
    for flags in ("--max-age 1h", "--clear", "--after nightly", "job --prefix a"):
        says(single, f"runs {flags}", 2)


def test_the_order_of_ids_decides_neither_the_last_result_nor_success(single: Cluster) -> None:
    put_records(single, ["0000-old", "z", "0700-good"], "succeeded")
    put_records(single, [*(f"{it:04}" for it in range(2_000)), "1200-last"], "failed")
    (job,) = jobs(single)
    assert (job["latest"]["id"], job["last_success"]["id"]) == ("1200-last", "0700-good")


def test_a_user_sees_only_the_records_that_it_may_read() -> None:
    with Cluster(members=1, auth=True) as cluster:
        cluster.add_user("narrow", "secret", "b/")
        cluster.etcdctl("role", "grant-permission", "narrow", "read", "c.once/1")
        for name, run in (("a", "1"), ("b", "1"), ("b/own", "1"), ("c", "1"), ("c", "2")):
            put(cluster, name, run, "failed")
        login = {"ETCDCTL_USER": "narrow:secret"}
        seen = [(it["name"], it["latest"]["id"]) for it in jobs(cluster, **login)]
        assert seen == [("b/own", "1"), ("c", "1")]
        assert "1 of 2 jobs (2 failing)" in says(cluster, "runs --limit 1", **login)
        assert jobs(cluster, "--prefix=a", **login) == []
        says(cluster, "runs", 1, ETCDCTL_USER="")


def test_the_ages_in_the_manual_report_a_single_missed_period() -> None:
    manual = (ROOT / "docs/guide/run-once.md").read_text()
    rules = (ROOT / "deploy/monitoring/alerts.yml").read_text()
    (delay,) = re.findall(r"alert: HoldfastJobMissed.*?for: (\d+)m", rules, re.S)
    for name, period in {"nightly": 24 * 60, "export": 60}.items():
        ((count, unit),) = re.findall(rf"billing/{name}=(\d+)([hm])", manual)
        minutes = int(count) * {"h": 60, "m": 1}[unit]
        assert period < minutes < 2 * period - int(delay)


def test_only_selected_jobs_have_metrics(tmp_path: Path) -> None:
    manual = (ROOT / "docs/guide/run-once.md").read_text()
    (selected,) = re.findall("^holdfast-metrics-jobs: (.*)", manual, re.M)
    with Cluster(f"--holdfast-metrics-jobs={selected}", members=1) as cluster:

        def series() -> dict[str, float]:
            with urlopen(f"{cluster.endpoints[0]}/metrics") as page:
                samples = re.findall(r"^(holdfast_job_\S+) (\S+)", page.read().decode(), re.M)
            return {name: float(value) for name, value in samples}

        put(cluster, "billing/nightly/other", "1", "failed")
        put(cluster, "billing/nightly", "1", "succeeded")
        says(cluster, "lock billing/nightly --once 2 -- false", 1)
        rules = (ROOT / "deploy/monitoring/alerts.yml").read_text()
        jobs = {"nightly": (1, 1896058860, 26 * 3600), "export": (0, 0, 80 * 60)}
        expected = {
            f'{metric}{{name="billing/{name}"}}': value
            for name, values in jobs.items()
            for metric, value in zip(re.findall(r"holdfast_job_\w+", rules), values, strict=True)
        }
        eventually("the failure is reported", lambda: series() == expected)
        # With this address, a member that accepts the flag ends too.
        urls = [f"--{it}-client-urls={cluster.endpoints[0]}" for it in ("listen", "advertise")]
        server = ["server", f"--data-dir={tmp_path}", *urls]
        too_many = ",".join(f"{it}=1h" for it in range(257))
        for wrong, cure in {"a": "=26h", "a/=1h": "whole names", too_many: "at most 256"}.items():
            assert cure in cluster.holdfast(*server, f"--holdfast-metrics-jobs={wrong}").stderr
