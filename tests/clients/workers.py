"""The workload `libraries` of tests/faults. workload.py describes its arguments and reports.

The libraries share the shards of one group, which they leave and join. They also take turns
with HTTP callers and `etcdctl lock` at some locks.
"""

import json
import ssl
import subprocess
import time
from base64 import b64encode
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from uuid import uuid4

from cluster import ETCDCTL
from drivers import LISTED_ORDER, Driver, environment
from http_locks import Pending
from inbox import now, patience
from workload import (
    ARE_MEMBERS_NEW,
    CLIENTS,
    WORK_SECONDS,
    access,
    choices,
    endpoints,
    like_users,
    note,
    run,
    stop,
    work_under,
    works,
)

# Shorter than the defaults and than many faults, so that leases expire and works could overlap.
TTL, GRACE = 4, 0.8
SHARDS = 8
NAMES = (like_users("app/x"), like_users("app/y"))

TLS = ssl.create_default_context(cafile=access["ETCDCTL_CACERT"]) if access else None
PASSWORD = b64encode(access.get("ETCDCTL_USER", "").encode()).decode()
HEADERS = {"Authorization": f"Basic {PASSWORD}"} if access else {}
# With a password it logs in for each stream, which would take most of the members' time.
ETCDCTL_PAUSE = 1 if access else 0.2


def share(driver: Driver) -> None:
    call = driver.start("shards", name="app/g", member=driver.client, count=SHARDS)
    stop.wait(choices.uniform(3, 30))
    assert call.cancel().next("done").get("error") in (None, "cancelled")
    note(call, "g/shard-{}")
    stop.wait(1)


def by_session(driver: Driver) -> None:
    work_under(driver, choices.choice(NAMES), wait=TTL)


def post(verb: str, body: dict) -> tuple[int, dict, float]:
    for endpoint in choices.sample(endpoints, len(endpoints)):
        with suppress(OSError, HTTPException), patience(2):
            sent_at, (status, answer) = now(), Pending(endpoint, verb, body, HEADERS, TLS).answer()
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
        {"env": environment(access), "stdout": subprocess.PIPE, "text": True},
    )
    with subprocess.Popen([*limit, *etcdctl, "lock", f"--ttl={TTL}", name], **options) as holder:
        if key := holder.stdout.readline().strip():
            # It holds at this moment if its key still exists afterwards.
            at, found = now(), subprocess.run([*limit, *etcdctl, "get", "-w=json", key], **options)
            for pair in json.loads(found.stdout or "{}").get("kvs", []):
                works.append(("etcdctl", name, pair["create_revision"], at, at))
        holder.terminate()
    stop.wait(ETCDCTL_PAUSE)


def main() -> None:
    orders = (",".join(choices.sample(endpoints, len(endpoints))) for _ in CLIENTS)
    # The seed chooses the order.
    listed = access | LISTED_ORDER
    drivers = [Driver(client, listed | {"ETCDCTL_ENDPOINTS": next(orders)}) for client in CLIENTS]
    for driver in drivers:
        driver.run("connect", ttl=TTL, grace=GRACE, owner=like_users(driver.client), timeout=5)
    tasks = [
        partial(task, driver)
        for task in [by_session] + [share] * ARE_MEMBERS_NEW
        for driver in drivers
    ]
    others = [by_http, by_http, by_etcdctl]
    run(
        tasks + others,
        kinds=len(CLIENTS) + len(set(others)),
        names=SHARDS * ARE_MEMBERS_NEW + len(NAMES),
    )


main()
