"""The list of all jobs in `holdfast runs`, and the metrics of those with a maximum age."""

import json
import re
import time
from base64 import b64encode
from pathlib import Path
from typing import Any

from cluster import Cluster, urlopen
from drivers import ROOT
from inbox import eventually
from test_runs import put_records, runs, says, working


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
    crontab = (ROOT / "deploy/jobs/crontab").read_text()
    rules = (ROOT / "deploy/monitoring/alerts.yml").read_text()
    (delay,) = re.findall(r"alert: HoldfastJobMissed.*?for: (\d+)m", rules, re.S)
    for name, period in {"nightly": 24 * 60, "export": 60}.items():
        count, unit = re.findall(rf"billing/{name} .* --max-age (\d+)([hm])", crontab)[0]
        minutes = int(count) * {"h": 60, "m": 1}[unit]
        assert period < minutes < 2 * period - int(delay)


def metrics(cluster: Cluster, metric: str) -> dict[str, float]:
    """The samples of `holdfast_METRIC` by the name of their job."""
    with urlopen(f"{cluster.endpoints[0]}/metrics") as page:
        sample = rf'^holdfast_{metric}(?:{{name="(.*)"}})? (\S+)'
        return {name: float(it) for name, it in re.findall(sample, page.read().decode(), re.M)}


def await_metrics(cluster: Cluster, metric: str, expected: dict[str, float]) -> None:
    eventually(f"{metric} is {expected}", lambda: metrics(cluster, metric) == expected)


def test_a_stated_age_outlasts_the_records_until_it_is_removed(single: Cluster) -> None:
    began = time.time() // 1
    says(single, "lock job --once 1 --max-age 1h -- false", 1)
    says(single, "lock other --once 1 -- false", 1)
    await_metrics(single, "job_failing", {"job": 1})
    since = metrics(single, "job_expected_since_timestamp_seconds")
    assert began <= since["job"] <= time.time()

    says(single, "runs job 1 --clear")
    says(single, "lock job --once 2 -- true")
    await_metrics(single, "job_failing", {"job": 0})
    # This call skips the work, so the age is the job's latest key.
    says(single, "lock job --once 2 --max-age 2h -- false")
    says(single, """runs 'new "job"' --set-max-age 1d""")
    await_metrics(single, "job_max_age_seconds", {"job": 7200, r"new \"job\"": 86_400})
    assert metrics(single, "job_expected_since_timestamp_seconds")["job"] == since["job"]
    assert [(it["name"], it["state"]) for it in jobs(single, "--prefix=job")] == [
        ("job", "succeeded")
    ]
    assert [it["id"] for it in runs(single)] == ["2"]
    assert "if no run succeeds for 2h00m" in says(single, "runs job")

    says(single, "runs job --set-max-age none")
    await_metrics(single, "job_max_age_seconds", {r"new \"job\"": 86_400})
    assert "no maximum age" in says(single, "runs job --set-max-age none", 1)
    assert "above 0" in says(single, "lock job --once 3 --max-age 0 -- true", 2)
    assert "longer than" in says(single, "lock job --once 3 --max-age 1h --retention 1h -- true", 2)


def test_jobs_beyond_the_limit_are_counted_and_displace_none(single: Cluster) -> None:
    says(single, "runs z --set-max-age 1h")
    value = b64encode(b'{"max_age_seconds":60}').decode()
    for start in range(0, 1_000, 100):
        keys = [b64encode(f"a{start + it}.once/".encode()).decode() for it in range(100)]
        puts = [{"request_put": {"key": key, "value": value}} for key in keys]
        single.post("/v3/kv/txn", {"success": puts})
    single.etcdctl("put", "odd.once/", "26h")
    await_metrics(single, "jobs_unwatched", {"": 2})
    ages = metrics(single, "job_max_age_seconds")
    assert (len(ages), ages["z"]) == (1_000, 3600)


def test_a_flag_of_the_member_also_selects_jobs(tmp_path: Path) -> None:
    with Cluster("--holdfast-metrics-jobs=nightly=26h,export=80m", members=1) as cluster:
        put(cluster, "nightly/other", "1", "failed")
        put(cluster, "nightly", "1", "succeeded")
        says(cluster, "lock nightly --once 2 --max-age 25h -- false", 1)
        for metric, nightly, export in (
            ("job_failing", 1, 0),
            ("job_last_success_timestamp_seconds", 1896058860, 0),
            ("job_max_age_seconds", 25 * 3600, 80 * 60),
        ):
            await_metrics(cluster, metric, {"nightly": nightly, "export": export})
        # With this address, a member that accepts the flag ends too.
        urls = [f"--{it}-client-urls={cluster.endpoints[0]}" for it in ("listen", "advertise")]
        server = ["server", f"--data-dir={tmp_path}", *urls]
        too_many = ",".join(f"{it}=1h" for it in range(257))
        for wrong, cure in {"a": "=26h", "a/=1h": "whole names", too_many: "at most 256"}.items():
            assert cure in cluster.holdfast(*server, f"--holdfast-metrics-jobs={wrong}").stderr
