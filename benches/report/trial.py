"""One crowd under successive faults, with a line of a table for each.

A line counts all losses from the end of the previous one until the cluster has recovered, so none
falls between two lines. Processor time and syncs are those during the fault, or after the restarts.
"""

import math
import os
from collections.abc import Iterable
from dataclasses import dataclass, field

from crowd import Crowd, Tally
from members import PATIENCE_SECONDS, Cluster, until
from usage import CpuLimit, Metrics, Sample, metrics, process_fields

FAULTS = ("none", "kill-leader", "kill-follower", "freeze-leader", "freeze-follower", "restart")
MEMBERS = range(3)
USAGE_COLUMNS = (
    "members, % of a core",
    "syncs a second",
    "largest member, MiB",
    "generators, % of a core",
    "their delay, s",
    "machine idle, %",
)
COLUMNS = (
    "lost",
    "open files before",
    "sessions before",
    "at the end",
    "largest share",
    "further locks",
    "slowest, s",
    "failed",
    *USAGE_COLUMNS,
    "evidence",
)
# Sessions count as spread if no member has more than so many times its share.
EVEN_SHARE = 1.3
# A fault has tested nothing if its member had less of its share.
LEAST_SHARE = 0.5
# Where sessions spread out at all, an empty member has that much within this time.
REFILL_SECONDS = 60
# Members ask all their sessions for a spare connection within this time.
SPARES_SECONDS = 66
# A holder has about 40 % of its TTL to move. A generator that is later than this part uses it up.
LATE_PART_OF_TTL = 0.1
# The members' metrics are read only so often, because that costs them time too.
SCRAPE_SECONDS = 2


@dataclass
class Line:
    cells: list[str] = field(default_factory=list)
    tally: Tally = field(default_factory=Tally)
    has_failed: bool = False
    # Why this is no measurement.
    doubts: list[str] = field(default_factory=list)


@dataclass
class Trial:
    cluster: Cluster
    crowd: Crowd
    limit: CpuLimit

    def start_together(self, size: int, seconds: float) -> Line:
        """The cells are the holders, their time, the failed attempts and USAGE_COLUMNS."""
        self.limit.impose()
        before = self._sample(MEMBERS)
        self.crowd.take_tally()
        for _ in range(size):
            self.crowd.add_client()
        all_hold = self.crowd.wait(seconds, self.crowd.all_hold)
        holding, took = self.crowd.holding, before.age()
        tally = self.crowd.take_tally()
        usage = usage_cells(before, self._sample(MEMBERS), tally)
        cells = [f"{holding:,}", f"{took:.1f}", f"{tally.failures:,}", *usage]
        has_failed = not all_hold or bool(tally.lost_by_kind)
        return Line(cells, tally, has_failed, self._doubts_of_generators(tally))

    def run(self, fault: str, seconds: float, settling_seconds: float) -> Line:
        """The cells are COLUMNS."""
        self.limit.impose()
        self._settle(settling_seconds)
        before = self._complete_metrics()
        self.limit.impose()
        doubts = []
        if fault in ("none", "restart"):
            evidence = self._restart_all() if fault == "restart" else ""
            first = self._sample(MEMBERS)
            self.crowd.wait(seconds)
            last = self._sample(MEMBERS)
        else:
            action, role = fault.split("-")
            for _ in range(REFILL_SECONDS // SCRAPE_SECONDS if settling_seconds else 0):
                if self._has_enough(before[with_role(before, role)]):
                    break
                self.crowd.wait(SCRAPE_SECONDS)
                before = self._complete_metrics()
            self.crowd.wait(min(settling_seconds, SPARES_SECONDS))
            before = self._complete_metrics()
            member = with_role(before, role)
            if not self._has_enough(before[member]):
                doubts.append("the member had too few sessions")
            first, last, evidence = self._take_out(member, action, seconds)
        self._recover()
        tally = self.crowd.take_tally()
        further = tally.further_seconds
        if self.crowd.interval_seconds and not further:
            doubts.append("no further lock was granted")
        cells = [
            ", ".join(f"{count:,} {kind}" for kind, count in tally.lost_by_kind.items()) or "0",
            f"{sum(it.open_files for it in before.values()):,}",
            sessions_cell(before, MEMBERS),
            sessions_cell(last.metrics, last.member_seconds),
            f"{largest_share(last.metrics):.2f} x",
            f"{len(further):,}",
            f"{max(further, default=0):.2f}",
            f"{tally.failures:,}",
            *usage_cells(first, last, tally),
            evidence,
        ]
        doubts += self._doubts_of_generators(tally)
        return Line(cells, tally, bool(tally.lost_by_kind), doubts)

    def _has_enough(self, member: Metrics) -> bool:
        return member.sessions >= LEAST_SHARE * self.crowd.size / len(MEMBERS)

    def _take_out(self, member: int, action: str, seconds: float) -> tuple[Sample, Sample, str]:
        cluster, pid = self.cluster, self.cluster.pids[member]
        survivors = [it for it in MEMBERS if it != member]
        self.limit.impose()
        first = self._sample(survivors)
        cluster.do("kill" if action == "kill" else "pause", member=member)
        self.crowd.wait(seconds)
        last = self._sample(survivors)
        if action == "kill":
            has_struck, evidence = not metrics(cluster, [member]), "it did not answer"
        else:
            has_struck, evidence = process_fields(pid)[0] == "T", "its state was T"
        if not has_struck:
            raise RuntimeError(f"member {member} still runs after the {action}")
        cluster.do("spawn" if action == "kill" else "resume", member=member)
        self.limit.impose()
        return first, last, evidence

    def _restart_all(self) -> str:
        cluster, ends = self.cluster, []
        began = self._sample(MEMBERS)
        for member in MEMBERS:
            cluster.do("stop", member=member)
            ends += [
                f"{it} {cluster.state[it]}" for it in ("code", "signal") if it in cluster.state
            ]
            cluster.do("spawn", member=member)
            self.limit.impose()
            self._await_health(member)
        return f"{', '.join(ends)}; all restarted in {began.age():.0f} s"

    def _await_health(self, member: int) -> None:
        def is_healthy() -> bool:
            self._relieve_losers()
            return bool(self.cluster.get(member, "/health", seconds=self.crowd.ttl_seconds))

        until(f"member {member} is healthy", is_healthy)

    def _relieve_losers(self) -> None:
        """After a loss the result is known, and the overload could last for ever."""
        if not self.crowd.all_hold():
            self.limit.lift()

    def _settle(self, seconds: float) -> None:
        for _ in range(math.ceil(seconds / SCRAPE_SECONDS)):
            if largest_share(self._complete_metrics()) <= EVEN_SHARE:
                break
            self.crowd.wait(SCRAPE_SECONDS)

    def _recover(self) -> None:
        for member in MEMBERS:
            self._await_health(member)

        def is_whole() -> bool:
            locks = max(it.locks for it in self._complete_metrics().values())
            return self.crowd.wait(SCRAPE_SECONDS, self.crowd.all_hold) and locks >= self.crowd.size

        until("all clients hold their locks, and the cluster has as many", is_whole)

    def _complete_metrics(self) -> dict[int, Metrics]:
        for _ in range(PATIENCE_SECONDS // SCRAPE_SECONDS):
            self._relieve_losers()
            found = metrics(self.cluster, MEMBERS)
            if len(found) == len(MEMBERS) and sum(it.is_leader for it in found.values()) == 1:
                return found
            self.crowd.wait(SCRAPE_SECONDS)
        raise TimeoutError("the members do not all answer, or have no leader")

    def _sample(self, members: Iterable[int]) -> Sample:
        return Sample(self.cluster, list(members), [it.pid for it in self.crowd.processes])

    def _doubts_of_generators(self, tally: Tally) -> list[str]:
        is_late = tally.late_seconds > LATE_PART_OF_TTL * self.crowd.ttl_seconds
        return ["a generator was too slow"] if is_late else []


def with_role(found: dict[int, Metrics], role: str) -> int:
    """The leader, or the follower with more sessions."""
    candidates = [it for it in MEMBERS if found[it].is_leader == (role == "leader")]
    return max(candidates, key=lambda it: found[it].sessions)


def largest_share(found: dict[int, Metrics]) -> float:
    sessions = [it.sessions for it in found.values()]
    return max(sessions) * len(sessions) / sum(sessions) if any(sessions) else math.nan


def sessions_cell(found: dict[int, Metrics], running: Iterable[int]) -> str:
    texts = dict.fromkeys(running, "?")
    texts |= {member: f"{it.sessions}{'L' * it.is_leader}" for member, it in found.items()}
    return by_member(texts)


def by_member(texts: dict[int, str]) -> str:
    return " / ".join(texts.get(it, "-") for it in MEMBERS)


def usage_cells(first: Sample, last: Sample, tally: Tally) -> list[str]:
    def percent(seconds: float) -> str:
        return f"{100 * seconds / (last.at - first.at):.1f}"

    used = {it: percent(now - first.member_seconds[it]) for it, now in last.member_seconds.items()}
    pairs = [(first.metrics[it], now) for it, now in last.metrics.items() if it in first.metrics]
    syncs = [(now.syncs - then.syncs) / (now.at - then.at) for then, now in pairs]
    return [
        by_member(used),
        f"{max(syncs):.1f}" if syncs else "?",
        f"{last.peak_mib:,}",
        percent(last.generator_seconds - first.generator_seconds),
        f"{tally.late_seconds:.2f}",
        percent((last.idle_seconds - first.idle_seconds) / (os.cpu_count() or 1)),
    ]
