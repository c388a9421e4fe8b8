"""Uncontended lock cycles per second, beside python-etcd3 if that is installed.

    pip install ./clients/python etcd3 'protobuf<3.21'
    ETCDCTL_ENDPOINTS=127.0.0.1:2379 python clients/python/benches/cycles.py [SECONDS]

Both clients use the first endpoint, without TLS or login. Each thread has a lock of its own.
"""

import importlib.util
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

import holdfast_client

Locks = Callable[[str], AbstractContextManager[object]]


def measure(lock: Locks, threads: int, seconds: float) -> float:
    def cycle(thread: int) -> int:
        cycles = 0
        while time.monotonic() < began + seconds:
            with lock(f"bench/{os.getpid()}/{thread}"):
                cycles += 1
        return cycles

    began = time.monotonic()
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(cycle, range(threads))) / (time.monotonic() - began)


def report(client: str, lock: Locks) -> None:
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 5
    measure(lock, 1, seconds / 10)
    for threads in (1, 16):
        print(f"{client:16}{threads:3} threads{measure(lock, threads, seconds):8.0f} cycles/s")


def main() -> None:
    endpoint = os.environ.get("ETCDCTL_ENDPOINTS", "127.0.0.1:2379").split(",")[0]
    with holdfast_client.connect(endpoint) as hf:
        report("holdfast-client", hf.lock)
    if importlib.util.find_spec("etcd3") is None:
        print("etcd3 is not installed")
        return
    host, port = endpoint.removeprefix("http://").rsplit(":", 1)
    with importlib.import_module("etcd3").client(host, int(port)) as etcd:
        report("etcd3", etcd.lock)


if __name__ == "__main__":
    main()
