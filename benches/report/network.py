"""Locks between distant members, against the time that no protocol can avoid."""

import os
import socket
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from members import Result, free_ports, running, url
from paired import EVIDENCE_TITLES, evidence, head, in_turn, median, row, with_range
from rates import Setup, started

SAMPLES = 25


def median_ms(step: Callable[[], object]) -> float:
    times = []
    for _ in range(SAMPLES):
        began = time.perf_counter()
        step()
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000


def round_trip_ms(listener: socket.socket, port: int, work: Callable[[], object]) -> float:
    """From sending a byte to `port`, which leads to `listener`, until it returns after `work`."""

    def echo() -> None:
        with listener.accept()[0] as far:
            while byte := far.recv(1):
                work()
                far.send(byte)

    threading.Thread(target=echo, daemon=True).start()
    with socket.create_connection(("127.0.0.1", port)) as near:
        return median_ms(lambda: (near.send(b"."), near.recv(1)))


def floor(listener: socket.socket, delayed_port: int, folder: Path) -> Result:
    """A round trip to the leader, and one to a follower that overwrites and syncs a block."""
    with (folder / "synced").open("wb", buffering=0) as file:

        def sync() -> None:
            os.pwrite(file.fileno(), bytes(128), 0)
            os.fdatasync(file.fileno())

        to_leader = round_trip_ms(listener, listener.getsockname()[1], lambda: None)
        return {"ms": to_leader + round_trip_ms(listener, delayed_port, sync)}


def distances(setup: Setup) -> Iterator[str]:
    yield head("round trip", "floor ms", "lock", "ratio", "hand-over", "ratio", *EVIDENCE_TITLES)
    for ms in (2, 30):
        with started(setup.holdfast, setup) as cluster:
            proxy = cluster.folder / "delay"
            source = Path(__file__).parent / "delay.rs"
            subprocess.run(["rustc", "--edition=2024", "-O", "-o", proxy, source], check=True)
            listener = cluster.enter_context(socket.create_server(("127.0.0.1", 0)))
            peers = cluster.state["peer_urls"]
            targets = [*(it.rpartition(":")[2] for it in peers), listener.getsockname()[1]]
            ports = free_ports(4)
            pairs = [f"{port}:{target}" for port, target in zip(ports, targets, strict=True)]
            delay = cluster.enter_context(running([proxy, ms * 500, *pairs]))
            assert delay.stdout and delay.stdout.readline()
            for member in cluster.call(0, "/v3/cluster/member/list", {})["members"]:
                delayed = url(ports[peers.index(member["peerURLs"][0])])
                change = {"ID": member["ID"], "peerURLs": [delayed]}
                cluster.call(0, "/v3/cluster/member/update", change)
            # No direct connection may remain.
            for request in ("kill", "spawn"):
                for member in range(3):
                    cluster.do(request, member=member)
            cluster.wait_until_healthy()
            lock = f"session-lock --leader {setup.timing}"
            sides = [
                partial(cluster.bench, f"{lock} --clients 1"),
                partial(floor, listener, ports[3], cluster.folder),
                partial(cluster.bench, f"{lock} --clients 10 --connections 10 --names 1"),
            ]
            alone, floors, queued = in_turn(setup.rounds, sides)
        cells = [f"{ms} ms", f"{median(floors, 'ms'):.1f}"]
        for rounds, field in [(alone, "p50_ms"), (queued, "hand_over_p50_ms")]:
            ratios = [it[field] / least["ms"] for it, least in zip(rounds, floors, strict=True)]
            cells += [f"{median(rounds, field):.1f}", with_range(ratios)]
        yield row(*cells, *evidence(alone + queued))
