"""What an open page costs the member that serves it. Prints a table in Markdown.

    HOLDFAST_BIN=target/release/holdfast .ci/ui benches/page.py

Three members hold many locks. A hundredth of them have a waiter, and some of those change hands
all the time. Chromium shows the list of all locks, and an empty tab in turn. Meanwhile one client
puts a key through the same member, a hundred times a second.
"""

import argparse
import itertools
import os
import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from playwright.sync_api import Page, expect

from chromium import running_chromium
from members import PATIENCE_SECONDS, Cluster, Json, b64, running_cluster
from screen import figure, freshness

PUTS_PER_SECOND = 100
# Each has its own connection, so that slow commits do not lower the rate of changes.
CHANGERS = 4
# The browser shares the machine with the members, and is busy after it has loaded a page.
SETTLING_MS = 1000


def key(lock: int, lease: int) -> str:
    return f"jobs/{lock:06}/{lease:x}"


def hand_overs(locks: range, leases: list[int]) -> Iterator[Json]:
    """Transactions in which a holder leaves, its waiter follows, and a new waiter joins."""
    for turn in itertools.count():
        leaving, joining = leases[turn % 3], leases[(turn + 2) % 3]
        for lock in locks:
            leave = {"request_delete_range": {"key": b64(key(lock, leaving))}}
            join = {"request_put": {"key": b64(key(lock, joining)), "lease": joining}}
            yield {"success": [leave, join]}


def repeat(
    cluster: Cluster, path: str, requests: Iterator[Json], rate: float, stop: threading.Event
) -> list[float]:
    """Sends `rate` requests a second until `stop`, and returns their durations in seconds."""
    connection = cluster.connect()
    durations: list[float] = []
    began = time.perf_counter()
    while not stop.wait(began + len(durations) / rate - time.perf_counter()):
        request = next(requests)
        sent = time.perf_counter()
        cluster.send(connection, path, request)
        response = connection.getresponse()
        body = response.read()
        durations.append(time.perf_counter() - sent)
        assert response.status == 200, body
    connection.close()
    return durations


def cpu_seconds(pid: int) -> float:
    """Of all threads, also those that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(
    cluster: Cluster, changers: list[Iterator[Json]], rate: float, page: Page, seconds: float
) -> tuple[float, float, list[float]]:
    """The member's share of a core, the changes a second, and the durations of the puts."""
    stop = threading.Event()
    puts = itertools.repeat({"key": b64("probe"), "value": b64("x" * 256)})
    pid = cluster.pids[cluster.via]
    with ThreadPoolExecutor(1 + len(changers)) as pool:
        began, cpu_before = time.perf_counter(), cpu_seconds(pid)
        putting = pool.submit(repeat, cluster, "v3/kv/put", puts, PUTS_PER_SECOND, stop)
        changing = [
            pool.submit(repeat, cluster, "v3/kv/txn", it, rate / len(changers), stop)
            for it in changers
        ]
        try:
            page.wait_for_timeout(seconds * 1000)
        finally:
            stop.set()
        cpu, took = cpu_seconds(pid) - cpu_before, time.perf_counter() - began
        return cpu / took, sum(len(it.result()) for it in changing) / took, putting.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--locks", type=int, default=100_000)
    parser.add_argument("--changes", type=int, default=100, help="hand-overs a second")
    parser.add_argument("--rounds", type=int, default=4, help="how often the page is opened")
    parser.add_argument("--seconds", type=float, default=7, help="the length of one measurement")
    options = parser.parse_args()
    expect.set_options(timeout=PATIENCE_SECONDS * 1000)

    with running_cluster() as cluster, running_chromium() as browser:
        cluster.via = cluster.do("leader")["leader"]
        leases = [cluster.lease() for _ in range(3)]
        contended = range(0, options.locks, 100)
        assert len(contended) >= CHANGERS, "--locks is too small"
        cluster.put_all([key(it, leases[0]) for it in range(options.locks)], lease=leases[0])
        cluster.put_all([key(it, leases[1]) for it in contended], lease=leases[1])
        changers = [hand_overs(contended[it::CHANGERS], leases) for it in range(CHANGERS)]

        page = browser.new_page()
        results: dict[str, list[tuple[float, float, list[float]]]] = {"closed": [], "open": []}
        for turn in range(options.rounds):
            # The order alternates, so that a drift of the machine's speed cancels out.
            for state in sorted(results, reverse=turn % 2 == 0):
                page.goto(cluster.page() if state == "open" else "about:blank")
                if state == "open":
                    expect(figure(page, "In use")).to_have_text(f"{options.locks:,}")
                page.wait_for_timeout(SETTLING_MS)
                result = measure(cluster, changers, options.changes, page, options.seconds)
                results[state].append(result)
                assert state == "closed" or freshness(page).inner_text() == "Live"

    print(
        f"| page on {options.locks:,} locks | changes a second | leader's CPU, % of one core "
        "| median put, ms |"
    )
    print("| --- | --: | --: | --: |")
    figures = []
    for state, rounds in results.items():
        shares, rates, puts = zip(*rounds, strict=True)
        cpu, put = 100 * statistics.mean(shares), 1000 * statistics.median(itertools.chain(*puts))
        figures.append((cpu, put))
        print(f"| {state} | {statistics.mean(rates):.0f} | {cpu:.1f} | {put:.2f} |")
    (closed_cpu, closed_put), (open_cpu, open_put) = figures
    slower = 100 * (open_put / closed_put - 1)
    print(f"| difference | | {open_cpu - closed_cpu:+.1f} | {slower:+.1f} % |")


if __name__ == "__main__":
    main()
