"""Measures a view of 100,000 keys under 1,000 changes a second, in each client.

It needs the builds of README.md, and takes the server from HOLDFAST_BIN.
"""

import io
import os
import random
import re
import socket
import statistics
import time
from base64 import b64encode
from bisect import bisect_left
from collections import deque
from contextlib import redirect_stdout
from json import dumps
from pathlib import Path

from cluster import Cluster
from drivers import CLIENTS, Driver
from inbox import eventually, now

KEYS, KEYS_AT_ONCE = 100_000, 5_000
CHANGES, CHANGES_PER_SECOND, CONNECTIONS = 5_000, 1_000, 400
READS = 100_000


def put(number: int) -> dict[str, str]:
    return {"key": b64encode(b"k/%06d" % number).decode(), "value": b64encode(bytes(32)).decode()}


def cpu_seconds(driver: Driver) -> float:
    fields = Path(f"/proc/{driver.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def write(cluster: Cluster) -> dict[int, float]:
    """Makes each change in a transaction of its own. Returns when each revision was requested."""
    sent = {}
    host, port = cluster.endpoints[0].removeprefix("http://").split(":")
    head = "POST /v3/kv/put HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\n"
    unanswered: deque[tuple[socket.socket, float]] = deque()

    def receive() -> socket.socket:
        connection, at = unanswered.popleft()
        answer = b""
        while not (revision := re.search(rb'"revision":"(\d+)"', answer)):
            part = connection.recv(4096)
            assert part, answer
            answer += part
        sent[int(revision[1])] = at
        return connection

    idle = [socket.create_connection((host, int(port)), timeout=60) for _ in range(CONNECTIONS)]
    began = now()
    for number in range(CHANGES):
        if (early := began + number / CHANGES_PER_SECOND - now()) > 0:
            time.sleep(early)
        connection, body = idle.pop() if idle else receive(), dumps(put(random.randrange(KEYS)))
        unanswered.append((connection, now()))
        connection.sendall(f"{head % host}Content-Length: {len(body)}\r\n\r\n{body}".encode())
    while unanswered:
        receive().close()
    return sent


def measure(cluster: Cluster, client: str) -> str:
    driver = cluster.connect(client)
    at_start = cpu_seconds(driver)
    view = driver.start("view", key="k/", quiet=True, count=READS, wait=60)
    reads = view.next("loaded")
    assert view.next("update")["count"] == KEYS
    when_loaded = cpu_seconds(driver)
    sent = write(cluster)
    eventually("the last change", lambda: view.seen("update")[-1]["revision"] == max(sent))
    following, updates = cpu_seconds(driver) - when_loaded, view.seen("update")
    driver.kill()
    revisions = [update["revision"] for update in updates]
    lags = [updates[bisect_left(revisions, it)]["at"] - at for it, at in sent.items()]
    rate = CHANGES / (max(sent.values()) - min(sent.values()))
    return (
        f"{client}: {when_loaded - at_start:.2f} s of CPU to load and read; "
        f"{reads['seconds'] / READS * 1e9:.0f} ns a read, with {reads['copies']} copies; "
        f"{rate:.0f} changes a second, each {following / CHANGES * 1e6:.0f} us of CPU; "
        f"lag {statistics.median(lags) * 1e3:.1f} ms in the median, at most {max(lags) * 1e3:.0f}"
    )


def main() -> None:
    flag = f"--max-txn-ops={KEYS_AT_ONCE}"
    with redirect_stdout(io.StringIO()), Cluster(flag, members=1) as cluster:
        for start in range(0, KEYS, KEYS_AT_ONCE):
            puts = [{"request_put": put(start + it)} for it in range(KEYS_AT_ONCE)]
            cluster.post("/v3/kv/txn", {"success": puts})
        lines = [measure(cluster, client) for client in CLIENTS]
    print("\n".join(lines))


if __name__ == "__main__":
    main()
