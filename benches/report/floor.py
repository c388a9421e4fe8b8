"""The CPU time of one commit, against that of a program that only forwards, syncs and answers."""

import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from members import Cluster, Result, free_ports, running
from paired import CPU, head, in_turn, median, ratios, row, with_range
from rates import Setup, started
from usage import cpu_seconds

# The default of `holdfast bench`.
VALUE_BYTES = 256


def start_floor(beside: Cluster) -> tuple[socket.socket, list[int]]:
    """Returns a connection to the leader of three processes, and their pids."""
    program, source = beside.folder / "floor", Path(__file__).with_name("floor.rs")
    subprocess.run(["rustc", "--edition=2024", "-O", "-o", program, source], check=True)
    *followers, leader = free_ports(3)
    pids = []
    for ports in [*([it] for it in followers), [leader, *followers]]:
        log = beside.folder / f"floor-{ports[0]}"
        process = beside.enter_context(running([program, VALUE_BYTES, log, *ports]))
        assert process.stdout and process.stdout.readline()
        pids.append(process.pid)
    connection = beside.enter_context(socket.create_connection(("127.0.0.1", leader)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection, pids


def write_in_loop(connection: socket.socket, pids: Sequence[int], seconds: float) -> Result:
    before, end, writes = sum(map(cpu_seconds, pids)), time.monotonic() + seconds, 0
    while time.monotonic() < end:
        connection.sendall(bytes(VALUE_BYTES))
        if not connection.recv(1):
            raise RuntimeError("the floor's leader has ended")
        writes += 1
    return {CPU: (sum(map(cpu_seconds, pids)) - before) / writes * 1000}


def commits(setup: Setup) -> Iterator[str]:
    with started(setup.holdfast, setup) as cluster:
        sides = [
            partial(write_in_loop, *start_floor(cluster), setup.seconds),
            partial(cluster.bench, f"put --clients 1 --leader {setup.timing}"),
        ]
        floors, ours = in_turn(setup.rounds, sides)
    micros = " / ".join(f"{median(it, CPU) * 1000:,.0f}" for it in (floors, ours))
    yield head("case", "CPU µs, floor / Holdfast", "ratio")
    yield row("put, one client", micros, with_range(ratios(ours, floors, CPU)))
