"""The workload `libraries` of tests/faults: `workers.py ENDPOINTS NOTES SEED`.

Python, Go and Rust share the shards of one group, which they leave and join. They also take turns
with HTTP callers and `etcdctl lock` at some locks. At the end of its input, this writes the start
and the end of each work to NOTES, as `NAME=TOKEN MICROSECONDS`.
"""

import json
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from uuid import uuid4

from cluster import ETCDCTL
from drivers import CLIENTS, Call, Driver, environment, lock
from http_locks import Pending
from inbox import now, patience

TTL, GRACE, SHARDS, WORK_SECONDS = 4, 0.8, 8, 0.05
NAMES = ("x", "y")

endpoints, choices = sys.argv[1].split(","), random.Random(sys.argv[3])
stop = threading.Event()
works: list[tuple[str, str, int, float, float]] = []


def note(call: Call, name: str) -> None:
    started = {}
    for event in call.seen("granted", "stopped"):
        if event["event"] == "granted":
            assert started.setdefault(event.get("shard"), event) is event, (
                "two works in one process"
            )
        else:
            first = started.pop(event.get("shard"))
            works.append(
                (
                    call.driver.client,
                    name.format(event.get("shard")),
                    first["token"],
                    first["at"],
                    event["at"],
                )
            )


def share(driver: Driver) -> None:
    call = driver.start("shards", name="g", member=driver.client, count=SHARDS)
    stop.wait(choices.uniform(3, 30))
    assert call.cancel().next("done").get("error") in (None, "cancelled")
    note(call, "g/shard-{}")
    stop.wait(1)


def by_session(driver: Driver) -> None:
    call = driver.acquire(lock(name := choices.choice(NAMES)), wait=TTL)
    if call.next("granted", "done")["event"] == "granted":
        time.sleep(WORK_SECONDS)
        call.release().next("done")
        note(call, name)


def post(verb: str, body: dict) -> tuple[int, dict, float]:
    for endpoint in choices.sample(endpoints, len(endpoints)):
        with suppress(OSError, HTTPException), patience(2):
            sent_at, (status, answer) = now(), Pending(endpoint, verb, body).answer()
            assert status in (200, 409, 410, 429, 503), answer
            if status < 429:
                return status, answer, sent_at + answer.get("valid_seconds", 0)
    stop.wait(0.2)
    return 503, {}, 0


def by_http() -> None:
    terms = {"name": choices.choice(NAMES), "ttl_seconds": TTL, "request_id": str(uuid4())}
    terms |= choices.choice([{"wait_seconds": 1}, {"wait_seconds": 0.1, "keep_place_seconds": 1}])
    while (acquired := post("acquire", terms))[0] == 409:
        pass
    (status, held, until), began = acquired, now()
    if status == 200:
        time.sleep(WORK_SECONDS)
        until = max(until, post("renew", {"handle": held["handle"]})[2])
        # Some work for as long as they were promised, and never release.
        is_abandoned = choices.random() < 0.02
        if began < until:
            works.append(
                (
                    "http",
                    terms["name"],
                    held["token"],
                    began,
                    until if is_abandoned else min(now(), until),
                )
            )
        if not is_abandoned:
            post("release", {"handle": held["handle"]})


def by_etcdctl() -> None:
    name, etcdctl = choices.choice(NAMES), [ETCDCTL, f"--endpoints={choices.choice(endpoints)}"]
    limit, options = (
        ["timeout", "--kill-after=1", "3"],
        {"env": environment({}), "stdout": subprocess.PIPE, "text": True},
    )
    with subprocess.Popen([*limit, *etcdctl, "lock", f"--ttl={TTL}", name], **options) as holder:
        if key := holder.stdout.readline().strip():
            # It holds at this moment if its key still exists afterwards.
            at, found = now(), subprocess.run([*limit, *etcdctl, "get", "-w=json", key], **options)
            for pair in json.loads(found.stdout or "{}").get("kvs", []):
                works.append(("etcdctl", name, pair["create_revision"], at, at))
        holder.terminate()
    stop.wait(0.2)


def repeat(task: Callable[[], None]) -> None:
    while not stop.is_set():
        task()


def main() -> None:
    orders = (",".join(choices.sample(endpoints, len(endpoints))) for _ in CLIENTS)
    drivers = [Driver(client, {"ETCDCTL_ENDPOINTS": next(orders)}) for client in CLIENTS]
    for driver in drivers:
        driver.run("connect", ttl=TTL, grace=GRACE, owner=driver.client, timeout=5)
    tasks = [partial(task, driver) for task in (share, by_session) for driver in drivers]
    tasks += [by_http, by_http, by_etcdctl]
    with ThreadPoolExecutor(len(tasks)) as pool:
        ended = pool.map(repeat, tasks)
        sys.stdin.read()
        stop.set()
        list(ended)
    kinds, suspended = Counter(work[0] for work in works), now() - time.monotonic()
    assert len(kinds) == len(CLIENTS) + 2, kinds
    assert len({work[1] for work in works}) == SHARDS + len(NAMES), "a name has had no work"
    assert len({work[1:3] for work in works}) == len(works), "a token was granted twice"
    notes = (
        f"{name}={token} {(at - suspended) * 1e6:.0f}\n"
        for _, name, token, *times in works
        for at in times
    )
    Path(sys.argv[2]).write_text("".join(notes))
    print(kinds)


main()
