"""Redis and ZooKeeper, each in turn with Holdfast. They have load generators of their own."""

import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from members import PATIENCE_SECONDS, Cluster, Result, free_ports, running, until
from paired import EVIDENCE_TITLES, RATE, evidence, head, in_turn, ratios, reached, row, with_range
from rates import Setup, started
from usage import cpu_seconds

# Deletes a lock only if its value is still that of the caller.
RELEASE = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1]) or 0"


def paired_row(
    setup: Setup, title: str, rival: Callable[[], Result], cluster: Cluster, case: str
) -> str:
    """Omits Holdfast's own rate, because the tables against etcd have such cases too."""
    theirs, ours = in_turn(setup.rounds, [rival, lambda: cluster.bench(f"{case} {setup.timing}")])
    ratio = with_range(ratios(ours, theirs, RATE))
    return row(title, reached(theirs), ratio, *evidence(theirs, ours))


def metered(generate: Callable[[], float], server_pids: Sequence[int]) -> Result:
    """Runs a generator that returns its rate. It is this process, or a child that ends."""

    def clocks() -> tuple[float, float, float]:
        return time.monotonic(), cpu_seconds(os.getpid()), sum(map(cpu_seconds, server_pids))

    before, rate = clocks(), generate()
    took, generator, servers = (now - then for now, then in zip(clocks(), before, strict=True))
    return {RATE: rate, "generator_cores": generator / took, "server_cores": servers / took}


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
    def theirs() -> Result:
        ask(port, b"LATENCY RESET\r\nQUIT\r\n")
        result = metered(partial(redis_rate, port, 1024, setup.seconds), [pid])
        # Pairs of a time and a duration, for syncs of at least 1 ms.
        history = ask(port, b"LATENCY HISTORY aof-fsync-always\r\nQUIT\r\n")
        syncs = map(int, re.findall(rb":(\d+)", history)[1::2])
        return result | {"longest_sync_ms": max(syncs, default=1)}

    yield head("case", "op/s of one Redis", "ratio of three members", *EVIDENCE_TITLES)
    with started(setup.holdfast, setup) as ours:
        [port] = free_ports(1)
        flags = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always".split()
        flags += ["--latency-monitor-threshold", "1"]
        server = ["redis-server", *flags, "--save", "", "--dir", ours.folder]
        pid = ours.enter_context(running(server, subprocess.DEVNULL)).pid
        until("Redis answers", lambda: b"PONG" in ask(port, b"PING\r\nQUIT\r\n"))
        case = "session-lock --clients 1024 --leader"
        yield paired_row(setup, "1,024 tasks, a name each", theirs, ours, case)


def start_zookeeper(beside: Cluster) -> dict[int, int]:
    """Returns the pids of three servers by port. The leader is first, and a lone client uses it."""
    ports, pids = free_ports(9), {}
    common = ["tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0"]
    common += ["admin.enableServer=false", "clientPortAddress=127.0.0.1"]
    common += ["4lw.commands.whitelist=srvr,srst,mntr"]
    common += [f"server.{it + 1}=127.0.0.1:{ports[3 + it]}:{ports[6 + it]}" for it in range(3)]
    classes = os.environ.get("CLASSPATH", "/usr/share/java/zookeeper.jar")
    java = ["java", "-cp", classes, "org.apache.zookeeper.server.quorum.QuorumPeerMain"]
    for server, port in enumerate(ports[:3], 1):
        folder = beside.folder / f"zookeeper{server}"
        folder.mkdir()
        (folder / "myid").write_text(str(server))
        settings = folder / "zoo.cfg"
        settings.write_text("\n".join([*common, f"dataDir={folder}", f"clientPort={port}"]))
        pids[port] = beside.enter_context(running([*java, settings], subprocess.DEVNULL)).pid
    until("ZooKeeper serves", lambda: all(b"Mode" in ask(it, b"srvr") for it in ports[:3]))
    ordered = sorted(ports[:3], key=lambda it: b"Mode: leader" not in ask(it, b"srvr"))
    return {port: pids[port] for port in ordered}


def zookeeper(setup: Setup) -> Iterator[str]:
    def rate(case: str, clients: int, seconds: float) -> float:
        arguments = [case.removeprefix("session-"), str(clients), str(max(1, round(seconds)))]
        addresses = [f"127.0.0.1:{port}" for port in servers]
        return float(subprocess.check_output([generator, *arguments, *addresses]))

    def theirs(case: str, clients: int) -> Result:
        for port in servers:
            ask(port, b"srst")
        result = metered(partial(rate, case, clients, setup.seconds), list(servers.values()))
        metrics = b"".join(ask(port, b"mntr") for port in servers)
        syncs = map(float, re.findall(rb"zk_max_fsynctime\s+(\S+)", metrics))
        return result | {"longest_sync_ms": max(syncs)}

    yield head("case", "op/s of ZooKeeper", "ratio", *EVIDENCE_TITLES)
    with started(setup.holdfast, setup) as ours:
        generator, source = ours.folder / "generator", Path(__file__).with_name("zookeeper.rs")
        subprocess.run(["rustc", "--edition=2024", "-O", "-o", generator, source], check=True)
        servers = start_zookeeper(ours)
        # For Java's compiler.
        rate("put", 64, 15 * setup.seconds)
        rate("lock", 10, 7 * setup.seconds)
        for title, case, clients, flags in [
            ("put, one client", "put", 1, "--leader"),
            ("put, 64 clients", "put", 64, ""),
            ("one lock, 10 waiters, a session each", "session-lock", 10, "--names 1"),
        ]:
            arguments = f"{case} --clients {clients} --connections {clients} {flags}"
            yield paired_row(setup, title, partial(theirs, case, clients), ours, arguments)
