"""Redis and ZooKeeper, each in turn with Holdfast. They have load generators of their own."""

import os
import socket
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from members import PATIENCE_SECONDS, Cluster, free_ports, running, until
from rates import Setup, started

# Deletes a lock only if its value is still that of the caller.
RELEASE = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0"


def row(setup: Setup, title: str, theirs: Callable[[], float], ours: Cluster, case: str) -> str:
    rounds = [
        (theirs(), ours.bench(f"{case} {setup.timing}")["ops_per_second"])
        for _ in range(setup.rounds)
    ]
    other, rate = map(statistics.median, zip(*rounds, strict=True))
    return f"| {title} | {other:,.0f} | {rate:,.0f} | {rate / other:.2f} x |"


def ask(port: int, request: bytes) -> bytes:
    """Returns all that a server sends before it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS) as connection:
        connection.sendall(request)
        return connection.makefile("rb").read()


def redis_rate(port: int, tasks: int, seconds: float) -> float:
    """As on a session, all tasks share a connection, and a release goes with the next request."""

    def command(text: str) -> bytes:
        words = text.split()
        return (f"*{len(words)}\r\n" + "".join(f"${len(it)}\r\n{it}\r\n" for it in words)).encode()

    script = ask(port, f'SCRIPT LOAD "{RELEASE}"\r\nQUIT\r\n'.encode()).split()[1].decode()
    requests = b"".join(
        command(f"SET bench/lock/{task} owner NX PX 10000")
        + command(f"EVALSHA {script} 1 bench/lock/{task} owner")
        for task in range(tasks)
    )
    expected = b"+OK\r\n:1\r\n" * tasks
    with socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        answers, cycles, began = connection.makefile("rb"), 0, time.monotonic()
        while (took := time.monotonic() - began) < seconds:
            connection.sendall(requests)
            if (answer := answers.read(len(expected))) != expected:
                raise RuntimeError(f"Redis has answered {answer[:200]!r}")
            cycles += tasks
    return cycles / took


def redis(setup: Setup) -> Iterator[str]:
    yield "| case | op/s of one Redis | three members of Holdfast | ratio |"
    yield "| --- | --: | --: | --: |"
    with started(setup.holdfast, setup) as ours:
        [port] = free_ports(1)
        flags = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always".split()
        server = ["redis-server", *flags, "--save", "", "--dir", ours.folder]
        ours.enter_context(running(server, subprocess.DEVNULL))
        until("Redis answers", lambda: b"PONG" in ask(port, b"PING\r\nQUIT\r\n"))
        theirs = partial(redis_rate, port, 1024, setup.seconds)
        case = "session-lock --clients 1024 --leader"
        yield row(setup, "1,024 tasks, a name each", theirs, ours, case)


def start_zookeeper(beside: Cluster) -> list[str]:
    """Returns the addresses of three servers. The leader is first, and a lone client uses it."""
    ports = free_ports(9)
    common = ["tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0"]
    common += ["admin.enableServer=false", "clientPortAddress=127.0.0.1"]
    common += [f"server.{it + 1}=127.0.0.1:{ports[3 + it]}:{ports[6 + it]}" for it in range(3)]
    classes = os.environ.get("CLASSPATH", "/usr/share/java/zookeeper.jar")
    java = ["java", "-cp", classes, "org.apache.zookeeper.server.quorum.QuorumPeerMain"]
    for server, port in enumerate(ports[:3], 1):
        folder = beside.folder / f"zookeeper{server}"
        folder.mkdir()
        (folder / "myid").write_text(str(server))
        settings = folder / "zoo.cfg"
        settings.write_text("\n".join([*common, f"dataDir={folder}", f"clientPort={port}"]))
        beside.enter_context(running([*java, settings], subprocess.DEVNULL))
    until("ZooKeeper serves", lambda: all(b"Mode" in ask(it, b"srvr") for it in ports[:3]))
    ordered = sorted(ports[:3], key=lambda it: b"Mode: leader" not in ask(it, b"srvr"))
    return [f"127.0.0.1:{port}" for port in ordered]


def zookeeper(setup: Setup) -> Iterator[str]:
    def rate(case: str, clients: int, seconds: float) -> float:
        arguments = [case.removeprefix("session-"), str(clients), str(max(1, round(seconds)))]
        return float(subprocess.check_output([generator, *arguments, *servers]))

    yield "| case | op/s ZooKeeper | Holdfast | ratio |"
    yield "| --- | --: | --: | --: |"
    with started(setup.holdfast, setup) as ours:
        generator, source = ours.folder / "generator", Path(__file__).with_name("zookeeper.rs")
        subprocess.run(["rustc", "--edition=2024", "-O", "-o", generator, source], check=True)
        servers = start_zookeeper(ours)
        # For Java's compiler.
        rate("put", 64, 6 * setup.seconds)
        rate("lock", 10, 3 * setup.seconds)
        for title, case, clients, flags in [
            ("put, one client", "put", 1, "--leader"),
            ("put, 64 clients", "put", 64, ""),
            ("one lock, 10 waiters, a session each", "session-lock", 10, "--names 1"),
        ]:
            arguments = f"{case} --clients {clients} --connections {clients} {flags}"
            yield row(setup, title, partial(rate, case, clients, setup.seconds), ours, arguments)
