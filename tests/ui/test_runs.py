"""The list of the jobs that run once, and the runs of each in the view of its lock."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Page, expect

from members import PATIENCE_SECONDS, Cluster
from screen import check_layout, column, rows

NAME = "billing/nightly"


@contextmanager
def caller(cluster: Cluster, day: str, owner: str, script: str) -> Iterator[None]:
    """Runs the members' program. Leaving closes the job's input, and waits for its end."""
    program = os.readlink(f"/proc/{cluster.pids[0]}/exe")
    flags = [f"--once={day}", f"--owner={owner}", f"--endpoints={cluster.endpoints[0]}"]
    words = [program, "lock", NAME, *flags, f"--wait={PATIENCE_SECONDS}", "--", "sh", "-c", script]
    with subprocess.Popen(words, stdin=subprocess.PIPE, env={"PATH": os.defpath}):
        yield


def test_runs_are_shown_with_and_without_a_holder(page: Page, cluster: Cluster) -> None:
    page.goto(cluster.page(f"locks/{NAME}"))
    results = column(page, "Runs", "Result")
    with caller(cluster, "2030-01-29", "app1", "exit 37"):
        expect(results).to_have_text(["Failed exit code 37"])
        expect(page.locator(".track .failed")).to_have_count(1)
        expect(page.locator(".track .lost")).to_have_count(0)
    with caller(cluster, "2030-01-30", "app2", "cat"):
        expect(results.first).to_have_text("Running")
        cluster.call("v3/lease/revoke", ID=cluster.lock(NAME)["holder"]["lease"])
        expect(results.first).to_have_text("Crashed")
    with caller(cluster, "2030-01-31", "app1", "cat"):
        expect(results).to_have_text(["Running", "Crashed", "Failed exit code 37"])
        with caller(cluster, "2030-01-31", "app2", "true"):
            expect(page.get_by_text("1 standby")).to_be_visible()
            expect(page.locator(".heading .badge")).to_have_text("Runs once")
            check_layout(page, "runs")
            cluster.call("v3/lease/revoke", ID=cluster.lock(NAME)["holder"]["lease"])

    expect(page.get_by_text("This lock is free")).to_be_visible()
    expect(results).to_have_text(["Succeeded", "Crashed", "Failed exit code 37"])
    expect(column(page, "Runs", "Id")).to_have_text(["2030-01-31", "2030-01-30", "2030-01-29"])
    expect(column(page, "Runs", "Owner")).to_have_text(["app2", "app2", "app1"])
    expect(column(page, "Runs", "Attempt")).to_have_text(["2", "1", "1"])


def test_many_and_malformed_records_are_found_without_a_history(
    page: Page, cluster: Cluster
) -> None:
    record = {"state": "failed", "attempt": 1}
    cluster.put_all([f"odd.once/{it}" for it in range(30)], json.dumps(record))
    cluster.put("odd.once/null", "null")
    cluster.put("odd.once/", json.dumps({"max_age_seconds": 60}))
    odd = {"detail": "<img src=x> größer", "started_ms": 10**18}
    cluster.put("odd.once/<b>", json.dumps(record | odd, ensure_ascii=False))
    page.goto(cluster.page("locks?prefix=odd"))
    page.get_by_role("link", name="a history and runs").click()
    expect(page.get_by_text("The latest 20 of 32 runs")).to_be_visible()
    expect(rows(page, "Runs")).to_have_count(20)
    expect(column(page, "Runs", "Id").first).to_have_text("<b>")
    expect(column(page, "Runs", "Result").first).to_have_text("Failed <img src=x> größer")
    expect(column(page, "Runs", "Result").nth(1)).to_have_text("Unreadable")


def test_all_jobs_are_listed_with_the_failing_ones_first(page: Page, cluster: Cluster) -> None:
    success = json.dumps({"state": "succeeded", "attempt": 1, "ended_ms": 1896058860000})
    cluster.put_all([f"all/{it:03}.once/monday" for it in range(101)], success)
    failure = {"state": "failed", "attempt": 1, "detail": "<b>"}
    cluster.put("all/050.once/tuesday", json.dumps(failure))
    page.goto(cluster.page("locks"))
    page.get_by_role("link", name="Jobs", exact=True).click()
    expect(page.get_by_role("heading", name="Jobs that run once")).to_be_visible()
    page.get_by_role("searchbox").fill("all/")
    page.wait_for_url("**prefix=all*")
    expect(page.get_by_text("100 of 101 jobs, 1 failing")).to_be_visible()
    expect(column(page, "Jobs", "Last result").first).to_have_text("Failed <b>")
    expect(column(page, "Jobs", "Last success").first).to_contain_text(" UTC")
    check_layout(page, "jobs")
    page.get_by_role("link", name="Next page").click()
    expect(column(page, "Jobs", "Name")).to_have_text(["all/100"])
    page.get_by_role("link", name="all/100").click()
    expect(column(page, "Runs", "Id")).to_have_text(["monday"])
