"""What members, generators and the machine use, and the limits on that."""

import os
import re
import resource
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from members import Cluster, peak_mib, process_seconds

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# An overloaded member that needs longer for its metrics is shown with a question mark.
METRICS_SECONDS = 5
# A member keeps 400 descriptors for itself. The others are for clients that start or move.
SPARE_CONNECTIONS = 1000
# The default period of a cgroup.
PERIOD_MICROS = 100_000


def allow_connections(count: int) -> None:
    """Raises the limit of open files to the hard one. Fails if one member cannot have so many."""
    needed = count + SPARE_CONNECTIONS
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    if files < needed:
        raise SystemExit(f"a member needs {needed} open files: raise `ulimit -Hn` from {files}")
    first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    if last - first < needed:
        raise SystemExit(f"clients need {needed} ports: widen net.ipv4.ip_local_port_range")


class CpuLimit(ExitStack):
    """A cgroup for each member, as in a container. With 0 cores it does nothing."""

    def __init__(self, cluster: Cluster, cores: float) -> None:
        super().__init__()
        self._cluster = cluster
        self.cores = cores
        self._groups: set[Path] = set()
        self._quota = Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us")
        if not self._quota.exists():
            self._quota = Path("/sys/fs/cgroup/cpu.max")
        self.callback(self.lift)

    def impose(self) -> None:
        """Limits all members that run now."""
        if not self.cores:
            return
        for pid in self._cluster.pids.values():
            group = self._quota.with_name(f"holdfast-bench-{pid}")
            if group not in self._groups:
                group.mkdir()
                self._groups.add(group)
                (group / self._quota.name).write_text(str(round(self.cores * PERIOD_MICROS)))
                (group / "cgroup.procs").write_text(str(pid))

    def lift(self) -> None:
        while self._groups:
            group = self._groups.pop()
            for pid in (group / "cgroup.procs").read_text().split():
                with suppress(ProcessLookupError):
                    self._quota.with_name("cgroup.procs").write_text(pid)
            group.rmdir()


def process_fields(pid: int) -> list[str]:
    """The fields of /proc/PID/stat, beginning with the state."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(pid: int) -> float:
    """Includes the children that have ended."""
    return sum(map(int, process_fields(pid)[11:15])) / TICKS_PER_SECOND


@dataclass
class Metrics:
    at: float
    sessions: int
    # In the whole cluster.
    locks: int
    waiters: int
    syncs: int
    is_leader: bool


def metrics(cluster: Cluster, members: Iterable[int]) -> dict[int, Metrics]:
    """Omits the members that do not answer."""
    found = {}
    for member in members:
        with suppress(OSError, HTTPException):
            found[member] = parse_metrics(cluster.get(member, "/metrics", seconds=METRICS_SECONDS))
    return found


def parse_metrics(page: str) -> Metrics:
    def total(pattern: str) -> int:
        return round(sum(map(float, re.findall(rf"^{pattern} (\S+)$", page, re.MULTILINE))))

    return Metrics(
        at=time.monotonic(),
        sessions=total("holdfast_sessions"),
        locks=total("holdfast_locks_held.*"),
        waiters=total(r"holdfast_lock_waiters(?:\{.*\})?"),
        syncs=total("etcd_disk_wal_fsync_duration_seconds_count"),
        is_leader=bool(total("etcd_server_is_leader")),
    )


class Sample:
    """The counters of these members, of the generators and of the machine at one time."""

    def __init__(self, cluster: Cluster, members: Sequence[int], generators: Iterable[int]) -> None:
        self.metrics = metrics(cluster, members)
        self.at = time.monotonic()
        self.member_seconds = {it: process_seconds(cluster.pids[it]) for it in members}
        self.peak_mib = round(max(peak_mib(cluster.pids[it]) for it in members))
        self.generator_seconds = sum(map(cpu_seconds, generators))
        idle_and_iowait = Path("/proc/stat").read_text().split()[4:6]
        self.idle_seconds = sum(map(int, idle_and_iowait)) / TICKS_PER_SECOND

    def age(self) -> float:
        return time.monotonic() - self.at
