"""What the manual says about deadlocks, and its limit for each tenant."""

import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import holdfast_client
import pytest

from cluster import LONG_TTL, Cluster
from drivers import ROOT, lock
from inbox import PATIENCE, Inbox, eventually
from test_manual import SOURCE, blocks, run
from test_on_call import DEADLOCK, stable

pytestmark = pytest.mark.manual

SHOP = """import logging, threading, holdfast_client
logging.basicConfig(filename="shop.log", format="%(message)s")
hf = holdfast_client.connect(owner="web-2:4711", ttl=60)
both_hold = threading.Barrier(2)

def reserve():
    with hf.lock("cart/7"):
        both_hold.wait()
        with hf.lock("stock/3"):
            print("reserved", flush=True)

def restock():
    with hf.lock("stock/3"):
        both_hold.wait()
        with hf.lock("cart/7"):
            pass

for number, handler in enumerate([reserve, restock], 1):
    threading.Thread(target=handler, name=f"worker-{number}").start()
threading.Event().wait()
"""
(TENANTS,) = (it for it in blocks("python", ROOT / "docs/guide/recipes.md") if "tenant" in it)
TENANT_LIMIT, COMMON_LIMIT = map(int, re.findall(r"limit=(\d+)", TENANTS))


def stable_lines(log: str) -> list[str]:
    return sorted(re.sub(r"token \d+|\(/.*/", "", log).splitlines())


def test_the_page_for_on_call_finds_and_ends_a_deadlock(single: Cluster, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    (log := tmp_path / "shop.log").touch()
    start = 'cd "$0" && exec "$1" shop.py'
    shop = single.spawn("sh", "-c", start, tmp_path, sys.executable, **SOURCE)
    eventually("both handlers warn", lambda: log.read_text().count("still waiting") == 2)

    in_the_log, in_the_cluster = DEADLOCK.split("```")[1::2]
    for block, stabilize in ((in_the_log, stable_lines), (in_the_cluster, stable)):
        command, shown = block.removeprefix("text\n$ ").split("\n", 1)
        printed = run(single, tmp_path, "sh", "-c", command)
        print(printed)
        assert stabilize(printed) == stabilize(shown)

    (token,) = re.findall(r"waiting for 'stock/3'.*token (\d+)", log.read_text())
    release = ["locks", "release", "stock/3", "--token", token, "--reason", "deadlock"]
    single.holdfast(*release).check_returncode()
    assert shop.stdout
    assert shop.stdout.readline() == "reserved\n"


def test_a_request_for_both_names_deadlocks_with_sorted_locks(single: Cluster) -> None:
    nesting, asking = single.connect("threads"), single.connect("threads")
    outer = nesting.hold(lock("depot/1"))
    both = asking.acquire(lock("depot/1"), lock("depot/2"))
    single.await_places("depot/2", 1)
    nesting.acquire(lock("depot/2"), wait=1).fails("busy")
    outer.release()
    both.granted()


@pytest.mark.parametrize("is_nested", [True, False])
def test_only_nested_limits_keep_a_busy_tenant_from_holding_up_others(
    single: Cluster, is_nested: bool
) -> None:
    recipe = TENANTS if is_nested else re.sub(r"with (.*):", r"with hf.all(\1):", TENANTS)
    started: Inbox[str] = Inbox()
    finish = threading.Event()

    def work(tenant: str) -> None:
        started.put(tenant)
        assert tenant == "acme" or finish.wait(PATIENCE.get())

    hf = holdfast_client.connect(endpoints=single.endpoints, ttl=LONG_TTL, timeout=PATIENCE.get())
    with hf, ThreadPoolExecutor(3 * COMMON_LIMIT) as pool:
        code: dict[str, Any] = {"hf": hf, "work": work}
        exec(recipe, code)
        jobs = [pool.submit(code["export"], "busy") for _ in range(COMMON_LIMIT)]
        single.await_places("exports-of/busy", COMMON_LIMIT)
        jobs += [pool.submit(code["export"], f"small-{number}") for number in range(COMMON_LIMIT)]

        places = COMMON_LIMIT + (TENANT_LIMIT if is_nested else COMMON_LIMIT)
        single.await_places("all-exports", places)
        running = COMMON_LIMIT if is_nested else TENANT_LIMIT
        for _ in range(running):
            started.take("a job starts", lambda tenant: tenant != "acme")
        tenants = started.history()[1:]
        assert (tenants.count("busy"), len(tenants)) == (TENANT_LIMIT, running)
        finish.set()
        for job in jobs:
            job.result()
