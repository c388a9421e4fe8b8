#!/usr/bin/env python3
"""Measures the 99th percentile of a lock with and without a storage check of the leader.

It fills three members on this machine, and takes locks at a fixed rate: without a check, and
then for as long as one runs. Set HOLDFAST_BIN to an optimized binary.
"""

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

HOLDFAST = os.environ.get("HOLDFAST_BIN", "target/release/holdfast")
VALUE_BYTES = 4_096
ALLOWED_RATIO = 1.2


def holdfast(endpoint: str, *words: object) -> Any:
    command = [HOLDFAST, *map(str, words), "--endpoints", endpoint, "--json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


@contextmanager
def running(*words: object, output: Any = subprocess.DEVNULL) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([HOLDFAST, *map(str, words)], stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()


def free_urls(count: int) -> list[str]:
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"http://127.0.0.1:{it.getsockname()[1]}" for it in sockets]


def start_cluster(stack: ExitStack, folder: Path) -> str:
    """Returns the leader's endpoint."""
    urls = free_urls(6)
    clients, peers = urls[:3], urls[3:]
    cluster = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        flags = {
            "name": f"m{number}",
            "data-dir": folder / f"m{number}",
            "initial-cluster": cluster,
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "quota-backend-bytes": -1,
        }
        log = stack.enter_context((folder / f"m{number}.log").open("wb"))
        stack.enter_context(
            running(*(f"--{name}={value}" for name, value in flags.items()), output=log)
        )
    members = holdfast(clients[0], "status", "--wait", "1m")["members"]
    return next(clients[int(it["name"][1:])] for it in members if it["role"] == "leader")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--store-mib", type=int, default=1_024, help="the size of the values")
    parser.add_argument("--rounds", type=int, default=2, help="the number of checks")
    parser.add_argument("--seconds", type=int, default=2, help="the length of one measurement")
    parser.add_argument("--rate", type=int, default=1_000, help="locks a second")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        leader = start_cluster(stack, Path(folder))
        keys = (options.store_mib << 20) // VALUE_BYTES
        # This case writes its whole key space first.
        holdfast(
            leader,
            "bench",
            "put",
            "--key-space",
            keys,
            "--value-size",
            VALUE_BYTES,
            "--total",
            1,
            "--warmup",
            0,
        )
        print(f"the store has {holdfast(leader, 'status')['usedBytes'] >> 20} MiB")

        def p99_ms() -> float:
            flags = [
                "--prefix",
                "lock",
                "--rate",
                options.rate,
                "--duration",
                options.seconds,
                "--warmup",
                0,
            ]
            return round(float(holdfast(leader, "bench", "lock", *flags)["p99_ms"]), 2)

        # Meanwhile the members finish storing the values.
        p99_ms()
        without: list[float] = []
        during: list[float] = []
        for _ in range(options.rounds):
            without += [p99_ms(), p99_ms()]
            with running("verify", "--endpoints", leader) as check:
                measured = []
                # The last measurement outlasts the check, so it does not count.
                while (found := p99_ms()) and check.poll() is None:
                    measured.append(found)
            if check.returncode != 0 or not measured:
                sys.exit(
                    "the check has failed, or was shorter than one measurement: raise --store-mib"
                )
            during += measured
            print(f"p99 in ms: {without[-2:]} without a check, {measured} during one")
    ratio = statistics.median(during) / statistics.median(without)
    print(f"ratio of the medians: {ratio:.2f}, and {ALLOWED_RATIO} is allowed")
    return int(ratio > ALLOWED_RATIO)


if __name__ == "__main__":
    sys.exit(main())
