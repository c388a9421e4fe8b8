"""The ways to measure one side of a row. A side is opened once, and then measures rounds.

Most sides run a timed client of benches/ or clients/rust/examples/timed.rs, which has etcdctl's
variables. Each line of its input is one round:

    WORK CALLERS SIZE SECONDS

The callers repeat the work's operation until the seconds have passed, each at least once. The size
is the number of names, bytes, keys or members, as the work needs. The client then prints

    OPERATIONS SECONDS [cpu=SECONDS mib=MIB] [p99=SECONDS]

`cpu` and `mib` are the totals of the processes that it has run, and replace its own. `p99` is the
99th percentile at a fixed rate. A client serves one work, except that those of Java and Node take
locks first to warm up. With the argument `single`, a client takes one lock and ends. It exits at
the first error.
"""

import json
import os
import resource
import select
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Protocol

import tools
from members import (
    PATIENCE_SECONDS,
    QUOTA,
    Cluster,
    free_ports,
    peak_mib,
    process_seconds,
    running,
    until,
)
from paired import CLIENT, COMMITS, MEMBERS, MEMORY, P99, TIME, Figures

Round = Callable[[], Figures]
# The arguments are the servers and the seconds of a round.
Side = Callable[[Cluster, float], AbstractContextManager[Round]]

# What a stuck client can cost a run. A single long operation has PATIENCE_SECONDS.
ROUND_PATIENCE_SECONDS = 60
# The compilers of Java and Node need so many rounds of 64 locks, and as many of the work itself.
COMPILER_ROUNDS = 3
# `holdfast bench` reads CPU time in ticks of 10 ms.
LEAST_BENCH_SECONDS = 0.6
POLL_SECONDS = 0.005
# etcd loses a write that it has sent to a dead leader, so a client has to try again.
ATTEMPT_SECONDS = 0.05
# Members that use less of a core have no work left in the background.
IDLE_CORES = 0.1


class Servers(Protocol):
    def variables(self, *, via_follower: bool = False) -> dict[str, str]: ...
    def cpu_seconds(self) -> float: ...
    def commits(self) -> float: ...


class Client(ExitStack):
    """A timed client. It ends with the `with` statement, and so do its children."""

    def __init__(self, program: str, variables: dict[str, str]) -> None:
        super().__init__()
        self._errors = self.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115
        self._process = subprocess.Popen(
            tools.command(program),
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            bufsize=0,
            process_group=0,
        )
        self.enter_context(self._process)
        self.callback(self._kill)
        self._cpu_seconds = 0.0

    def ask(self, order: str, seconds: float) -> tuple[int, float, dict[str, float]]:
        """Returns the operations, their seconds, and the named fields, with `cpu` for this call."""
        process = self._process
        assert process.stdin and process.stdout
        patience = seconds + ROUND_PATIENCE_SECONDS if seconds else PATIENCE_SECONDS
        process.stdin.write(f"{order} {seconds}\n".encode())
        if not select.select([process.stdout], [], [], patience)[0]:
            raise self._failure(f"has not responded within {patience:.0f} s")
        if not (fields := process.stdout.readline().decode().split()):
            raise self._failure("has ended")
        named = {"cpu": process_seconds(process.pid), "mib": peak_mib(process.pid)}
        named |= {name: float(value) for name, value in (it.split("=") for it in fields[2:])}
        named["cpu"], self._cpu_seconds = named["cpu"] - self._cpu_seconds, named["cpu"]
        return int(fields[0]), float(fields[1]), named

    def measure(
        self, servers: Servers, work: str, callers: int, size: int, seconds: float
    ) -> Figures:
        commits, before = servers.commits(), servers.cpu_seconds()
        # An idle client also uses CPU time, during the rounds of the other side.
        if self._cpu_seconds and work != "command":
            self._cpu_seconds = process_seconds(self._process.pid)
        count, took, named = self.ask(f"{work} {callers} {size}", seconds)
        if not seconds:
            settle(servers)
        return {
            TIME: 1000 * took * callers / count,
            MEMBERS: 1000 * (servers.cpu_seconds() - before) / count,
            CLIENT: 1000 * named["cpu"] / count,
            COMMITS: (servers.commits() - commits) / count,
            MEMORY: named["mib"],
        } | ({P99: 1000 * named["p99"]} if "p99" in named else {})

    def finish(self) -> None:
        """Lets the client make its final checks."""
        self._process.communicate(timeout=ROUND_PATIENCE_SECONDS)
        if self._process.returncode:
            raise self._failure("has failed")

    def _failure(self, what: str) -> RuntimeError:
        self._errors.seek(0)
        return RuntimeError(f"the client {what}: {self._errors.read()[-1000:].strip()}")

    def _kill(self) -> None:
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)


def settle(servers: Servers) -> None:
    """Waits for the work that an operation has left to the followers or to the background."""

    def is_idle() -> bool:
        before, seconds = servers.cpu_seconds(), 0.1
        time.sleep(seconds)
        return servers.cpu_seconds() - before < IDLE_CORES * seconds

    until("the members are idle", is_idle, ROUND_PATIENCE_SECONDS, pause=0)


def loop(
    program: str,
    work: str,
    callers: int = 1,
    size: int = 1,
    *,
    via_follower: bool = False,
    **more: str,
) -> Callable[[Servers, float], AbstractContextManager[Round]]:
    """Callers in one process, which has `more` variables."""

    @contextmanager
    def side(servers: Servers, seconds: float) -> Iterator[Round]:
        with Client(program, servers.variables(via_follower=via_follower) | more) as client:
            warm_up = min(seconds / 2, 0.3)
            if program.startswith(("java", "node")):
                warm_up = COMPILER_ROUNDS * seconds
                client.ask("lock 64 64", warm_up)
            client.ask(f"{work} {callers} {size}", warm_up)
            yield lambda: client.measure(servers, work, callers, size, seconds)
            if program in ("go:lean", "go:library"):
                client.finish()

    return side


def fill(cluster: Cluster, work: str, count: int, prefix: str) -> None:
    with Client("go:etcd", cluster.variables() | {"PREFIX": prefix}) as client:
        client.ask(f"{work} 1 {count}", 0)
    settle(cluster)


def words_of(cluster: Cluster, line: str) -> list[str]:
    """The first word is `holdfast`, a tool of etcd, or a timed client."""
    first, *rest = shlex.split(line)
    if "{revision}" in rest:
        rest[rest.index("{revision}")] = str(cluster.revision(cluster.leader()))
    rest = [it.replace("{folder}", str(cluster.folder)) for it in rest]
    if ":" in first:
        return [*tools.command(first), *rest]
    return [str(cluster.holdfast if first == "holdfast" else tools.etcd(first)), *rest]


def run(cluster: Cluster, line: str) -> None:
    subprocess.run(
        words_of(cluster, line), env=cluster.variables(), check=True, capture_output=True
    )


def command(
    line: str, callers: int = 1, names: int = 1, before: Callable[[Cluster], object] | None = None
) -> Side:
    """A whole process for each operation. With `before`, a round has only one, after that call.

    The line can have the {name} of the caller's lock, a {fresh} id, the cluster's {folder}, and its
    {revision}.
    """

    @contextmanager
    def side(cluster: Cluster, seconds: float) -> Iterator[Round]:
        def client() -> Client:
            variables = {"COMMAND": "\n".join(words_of(cluster, line))}
            if before:
                variables["ETCDCTL_COMMAND_TIMEOUT"] = f"{PATIENCE_SECONDS}s"
            return Client("go:plain", cluster.variables() | variables)

        def single() -> Figures:
            assert before
            before(cluster)
            with client() as runner:
                return runner.measure(cluster, "command", 1, 1, 0)

        if before:
            yield single
            return
        with client() as runner:
            runner.ask(f"command {callers} {names}", 0)
            yield lambda: runner.measure(cluster, "command", callers, names, seconds)

    return side


def restore(line: str, save: str, server: str) -> Side:
    """Restores the file that the command `save` writes, until one new member has served a read.

    The members' CPU time is that of the command and of this member.
    """

    def measure(cluster: Cluster, _: float) -> Figures:
        def serves() -> bool:
            read = b'{"key": "AA=="}'
            with cluster.opener.open(f"{client}/v3/kv/range", read, PATIENCE_SECONDS):
                return True

        if not (cluster.folder / "saved").exists():
            run(cluster, save)
        shutil.rmtree(cluster.folder / "restored", ignore_errors=True)
        client, peer = (f"http://127.0.0.1:{it}" for it in free_ports(2))
        place = "--data-dir {folder}/restored"
        place += f" --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"
        listen = f"--listen-peer-urls {peer} --listen-client-urls {client}"
        start = words_of(cluster, f"{server} {place} {listen} --advertise-client-urls {client}")
        began, before = time.monotonic(), children_seconds()
        run(cluster, f"{line} {place}")
        command_seconds = children_seconds() - before
        with running([*start, QUOTA], subprocess.DEVNULL, subprocess.DEVNULL) as member:
            until("the restored member serves", serves, ROUND_PATIENCE_SECONDS, POLL_SECONDS)
            return {
                TIME: 1000 * (time.monotonic() - began),
                MEMBERS: 1000 * (command_seconds + process_seconds(member.pid)),
                MEMORY: peak_mib(member.pid),
            }

    return rounds_of(measure)


def children_seconds() -> float:
    """The CPU time of this process's children that have ended."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def bench(case: str, clients: int, more: str = "") -> Side:
    """A case of `holdfast bench`, on the leader."""

    def measure(cluster: Cluster, seconds: float) -> Figures:
        seconds, pids = max(seconds, LEAST_BENCH_SECONDS), ",".join(map(str, cluster.pids.values()))
        line = f"holdfast bench {case} --clients {clients} {more} --json --pids {pids}"
        words = words_of(cluster, f"{line} --duration {seconds} --warmup {min(seconds / 4, 0.3)}")
        done = subprocess.run(
            words, env=cluster.variables(), capture_output=True, text=True, timeout=PATIENCE_SECONDS
        )
        result = json.loads(done.stdout or "{}")
        if not result.get("operations") or result["errors"]:
            raise RuntimeError(f"bench {case} has failed: {done.stdout}{done.stderr}")
        return {
            TIME: 1000 * clients / result["ops_per_second"],
            MEMBERS: result["cpu_seconds_per_1000"],
            CLIENT: result["client_cpu_seconds_per_1000"],
        }

    return rounds_of(measure)


def rounds_of(measure: Callable[[Cluster, float], Figures]) -> Side:
    @contextmanager
    def side(cluster: Cluster, seconds: float) -> Iterator[Round]:
        yield lambda: measure(cluster, seconds)

    return side


def start_member(cluster: Cluster, member: int) -> Figures:
    """Until it serves the current revision. The CPU time is that of all members."""
    revision, before = cluster.revision(cluster.leader()), cluster.cpu_seconds()
    began = time.monotonic()
    cluster.do("spawn", member=member)
    until("it has caught up", lambda: cluster.revision(member) >= revision, pause=POLL_SECONDS)
    took = time.monotonic() - began
    settle(cluster)
    cpu = cluster.cpu_seconds() - before
    return {TIME: 1000 * took, MEMBERS: 1000 * cpu, MEMORY: peak_mib(cluster.pids[member])}


@rounds_of
def restart(cluster: Cluster, _: float) -> Figures:
    """Of a follower that was killed."""
    follower = cluster.follower()
    cluster.do("kill", member=follower)
    return start_member(cluster, follower)


@rounds_of
def new_member(cluster: Cluster, _: float) -> Figures:
    """A learner, which is removed afterwards."""
    learner, leader, ids = 3, cluster.leader(), []
    if len(cluster.state["pids"]) == learner:
        cluster.do("add")

    def add() -> bool:
        request = {"peerURLs": [cluster.state["peer_urls"][learner]], "isLearner": True}
        ids.append(cluster.call(leader, "/v3/cluster/member/add", request)["member"]["ID"])
        return True

    # etcd refuses until all members have been connected for five seconds.
    until("the learner is added", add, ROUND_PATIENCE_SECONDS)
    figures = start_member(cluster, learner)
    cluster.do("kill", member=learner)
    cluster.call(leader, "/v3/cluster/member/remove", {"ID": ids[0]})
    shutil.rmtree(cluster.state["data_dirs"][learner])
    return figures


@rounds_of
def failover(cluster: Cluster, _: float) -> Figures:
    """From killing the leader until a follower has acknowledged a write."""
    # Lets the member that has started last connect to the others.
    time.sleep(1)
    leader, follower = cluster.leader(), cluster.follower()

    def put() -> bool:
        return bool(cluster.get(follower, "/v3/kv/put", {"key": "AA=="}, ATTEMPT_SECONDS))

    began = time.monotonic()
    cluster.do("kill", member=leader)
    until("a member has taken over", put, ROUND_PATIENCE_SECONDS, pause=0)
    took = time.monotonic() - began
    cluster.do("restart", member=leader)
    return {TIME: 1000 * took}
