"""One crowd under successive faults, with a line of a table for each.

Each fault begins as soon as all members serve and all clients hold their locks. A line counts all
losses from the end of the previous one until then, so none falls between two lines. Processor time
and syncs are those while one member is out, and otherwise those after the fault.
"""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from crowd import Crowd, Tally
from members import PATIENCE_SECONDS, Cluster, until
from relay import Relay
from usage import CpuLimit, Metrics, Sample, metrics, process_fields
from waiters import LoneWaiters

MEMBER_FAULTS = ("kill-leader", "kill-follower", "freeze-leader", "freeze-follower", "restart")
OTHER_FAULTS = ("crashes", "settle", "standstill", "slow-answers", "no-quorum", "outage")
FAULTS = ("none", *MEMBER_FAULTS, *OTHER_FAULTS)
MEMBERS = range(3)
COLUMNS = (
    "lost",
    "sessions before",
    "at the end",
    "further locks",
    "slowest, s",
    "failed",
    "members, % of a core",
    "syncs a second",
    "largest member, MiB",
    "generators, % of a core",
    "their delay, s",
    "machine idle, %",
    "evidence",
)
CRASHES = 3
# So long after the last member has come back, none may have more than this part of the sessions.
SPREAD_SECONDS = 60
FULLEST_PART = 0.4
STANDSTILL_SECONDS = 8
ANSWER_SECONDS = 6
NO_QUORUM_SECONDS = 15
MOST_CONNECTIONS = 8
# After an outage that has cost all locks, this part of the clients must hold again within the time.
RETURNED_PART = 0.99
RETURN_SECONDS = 120
# The loss of a follower has tested nothing if it had less of its share of the sessions.
LEAST_SHARE = 0.5
# A holder has about a third of its TTL to move. A generator that is later than this uses it up.
LATE_PART_OF_TTL = 0.1
# The members' metrics are read only so often, because that costs them time too.
SCRAPE_SECONDS = 2
HEALTH_SECONDS = 10


@dataclass
class Course:
    """How a fault went."""

    first: Sample
    last: Sample
    evidence: str = ""
    # A goal was missed, other than that no lock is lost.
    has_missed: bool = False
    doubts: list[str] = field(default_factory=list)


@dataclass
class Line:
    cells: list[str]
    tally: Tally
    has_failed: bool
    # Why this is no measurement.
    doubts: list[str]
    course: Course


@dataclass
class Trial:
    cluster: Cluster
    crowd: Crowd
    limit: CpuLimit
    # Only the faults slow-answers and no-quorum need it.
    relay: Relay | None = None
    waiters: LoneWaiters | None = None
    # When a member has last come back, by the monotonic clock.
    whole_since: float = field(default_factory=time.monotonic)

    def run(self, fault: str, seconds: float, ttl_seconds: int) -> Line:
        """The cells are COLUMNS."""
        before = self._complete_metrics()
        self.limit.impose()
        if fault == "outage":
            course = self._outage(before)
        else:
            course = self._strike(fault, before, seconds)
            self._recover()
        tally = self.crowd.take_tally()
        if self.waiters and fault in MEMBER_FAULTS:
            course.evidence += f"; {self.waiters.report(tally)}"
        further = tally.further_seconds
        doubts = list(course.doubts)
        if tally.late_seconds > LATE_PART_OF_TTL * ttl_seconds:
            doubts.append("a generator was too slow")
        if self.crowd.interval_seconds and not further:
            doubts.append("no further lock was granted")
        cells = [
            ", ".join(f"{count:,} {kind}" for kind, count in tally.lost_by_kind.items()) or "0",
            sessions_cell(before, MEMBERS),
            sessions_cell(course.last.metrics, course.last.member_seconds),
            f"{len(further):,}",
            f"{max(further, default=0):.2f}",
            f"{tally.failures:,}",
            *usage_cells(course.first, course.last, tally),
            course.evidence,
        ]
        has_lost = bool(tally.lost_by_kind) and fault != "outage"
        return Line(cells, tally, has_lost or course.has_missed, doubts, course)

    def _strike(self, fault: str, before: dict[int, Metrics], seconds: float) -> Course:
        match fault:
            case "none":
                return self._watch(seconds)
            case "restart":
                return self._restart_all(seconds)
            case "crashes":
                return self._crash_followers(seconds)
            case "settle":
                return self._settle()
            case "standstill":
                return self._stand_still(seconds)
            case "slow-answers":
                return self._delay_answers(seconds)
            case "no-quorum":
                return self._lose_quorum(before, seconds)
        action, role = fault.split("-")
        member = with_role(before, role)
        course = self._take_out(member, action, seconds)
        least = LEAST_SHARE * self.crowd.size / len(MEMBERS)
        if role == "follower" and before[member].sessions < least:
            course.doubts.append("the member had too few sessions")
        return course

    def _watch(self, seconds: float, evidence: str = "") -> Course:
        first = self._sample(MEMBERS)
        self.crowd.wait(seconds)
        return Course(first, self._sample(MEMBERS), evidence)

    def _take_out(self, member: int, action: str, seconds: float) -> Course:
        cluster, pid = self.cluster, self.cluster.pids[member]
        survivors = [it for it in MEMBERS if it != member]
        first = self._sample(survivors)
        self._end_member("kill" if action == "kill" else "pause", member)
        self.crowd.wait(seconds)
        last = self._sample(survivors)
        if action == "kill":
            has_struck, evidence = not metrics(cluster, [member]), "it did not answer"
        else:
            has_struck, evidence = is_stopped(pid), "its state was T"
        if not has_struck:
            raise RuntimeError(f"member {member} still runs after the {action}")
        cluster.do("spawn" if action == "kill" else "resume", member=member)
        self.limit.impose()
        self.whole_since = time.monotonic()
        return Course(first, last, evidence)

    def _end_member(self, request: str, member: int) -> None:
        """The lone waiters queue at this member, and their turn comes right after its end."""
        if self.waiters:
            self.waiters.queue_at(member)
        self.cluster.do(request, member=member)
        if self.waiters:
            self.waiters.release()

    def _restart_all(self, seconds: float) -> Course:
        cluster, ends = self.cluster, []
        began = time.monotonic()
        for member in MEMBERS:
            if member == MEMBERS[0]:
                self._end_member("stop", member)
            else:
                cluster.do("stop", member=member)
            ends += [
                f"{it} {cluster.state[it]}" for it in ("code", "signal") if it in cluster.state
            ]
            cluster.do("spawn", member=member)
            self.limit.impose()
            self._await_health(member)
        self.whole_since = time.monotonic()
        took = self.whole_since - began
        return self._watch(seconds, f"{', '.join(ends)}; all restarted in {took:.0f} s")

    def _crash_followers(self, seconds: float) -> Course:
        displaced = []
        for _ in range(CRASHES):
            found = self._complete_metrics()
            member = with_role(found, "follower")
            displaced.append(f"{found[member].sessions:,}")
            self.cluster.do("kill", member=member)
            self._await_sessions([it for it in MEMBERS if it != member])
            self.cluster.do("spawn", member=member)
            self.limit.impose()
            self._await_health(member)
        self.whole_since = time.monotonic()
        return self._watch(seconds, f"they displaced {', '.join(displaced)} sessions")

    def _await_sessions(self, members: Sequence[int]) -> None:
        def have_all() -> bool:
            self.crowd.wait(SCRAPE_SECONDS)
            self._relieve_losers()
            found = metrics(self.cluster, members).values()
            return sum(it.sessions for it in found) >= self.crowd.size

        until("the other members have all sessions", have_all)

    def _settle(self) -> Course:
        course = self._watch(
            max(SCRAPE_SECONDS, self.whole_since + SPREAD_SECONDS - time.monotonic())
        )
        part = max(it.sessions for it in self._complete_metrics().values()) / self.crowd.size
        took = time.monotonic() - self.whole_since
        course.evidence = f"after {took:.0f} s, the fullest member had {100 * part:.0f} %"
        course.has_missed = part > FULLEST_PART
        return course

    def _stand_still(self, seconds: float) -> Course:
        for member in MEMBERS:
            self.cluster.do("pause", member=member)
        self.crowd.wait(STANDSTILL_SECONDS)
        if not all(map(is_stopped, self.cluster.pids.values())):
            raise RuntimeError("a member still runs after the freeze")
        for member in MEMBERS:
            self.cluster.do("resume", member=member)
        return self._watch(seconds, f"all were in state T for {STANDSTILL_SECONDS} s")

    def _delay_answers(self, seconds: float) -> Course:
        assert self.relay
        self.relay.take_connections()
        self.relay.delay_seconds = ANSWER_SECONDS
        course = self._watch(seconds)
        self.relay.delay_seconds = 0
        opened = connections_text(self.relay.take_connections(), self.crowd.kinds)
        course.evidence = f"answers were {ANSWER_SECONDS} s late; {opened}"
        return course

    def _lose_quorum(self, before: dict[int, Metrics], seconds: float) -> Course:
        assert self.relay
        self.relay.take_connections()
        self._kill_two(before, NO_QUORUM_SECONDS)
        for member in MEMBERS:
            self._await_health(member)
        course = self._watch(seconds)
        counts = self.relay.take_connections()
        opened = connections_text(counts, self.crowd.kinds)
        course.evidence = f"two were down for {NO_QUORUM_SECONDS} s; {opened}"
        course.has_missed = max(counts) > MOST_CONNECTIONS
        return course

    def _outage(self, before: dict[int, Metrics]) -> Course:
        """Nothing aids the fleet afterwards, so it may be unfit for another fault."""
        crowd = self.crowd
        if not self._kill_two(before, PATIENCE_SECONDS, lambda: crowd.holding == 0):
            raise TimeoutError(f"{crowd.holding} clients still hold without a quorum")
        began = time.monotonic()
        first = self._sample(MEMBERS)
        left = began + RETURN_SECONDS - time.monotonic()
        is_back = crowd.wait(left, lambda: crowd.holding >= RETURNED_PART * crowd.size)
        evidence = f"{crowd.holding:,} held again after {time.monotonic() - began:.0f} s"
        return Course(first, self._sample(MEMBERS), evidence, has_missed=not is_back)

    def _kill_two(
        self, before: dict[int, Metrics], seconds: float, ends: Callable[[], bool] = lambda: False
    ) -> bool:
        """Starts them again after that time, or when the condition is met. Returns if it was."""
        members = [with_role(before, role) for role in ("leader", "follower")]
        for member in members:
            self.cluster.do("kill", member=member)
        has_ended = self.crowd.wait(seconds, ends)
        for member in members:
            self.cluster.do("spawn", member=member)
        self.limit.impose()
        return has_ended

    def _await_health(self, member: int) -> None:
        def is_healthy() -> bool:
            self._relieve_losers()
            return bool(self.cluster.get(member, "/health", seconds=HEALTH_SECONDS))

        until(f"member {member} is healthy", is_healthy)

    def _relieve_losers(self) -> None:
        """After a loss the result is known, and the overload could last for ever."""
        if not self.crowd.all_hold():
            self.limit.lift()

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


def is_stopped(pid: int) -> bool:
    return process_fields(pid)[0] == "T"


def connections_text(counts: list[int], kinds: Sequence[str]) -> str:
    """`counts` has those of each client, and their kinds take turns."""
    most = (f"{kind} {max(counts[at :: len(kinds)])}" for at, kind in enumerate(kinds))
    return f"a client opened {sum(counts) / len(counts):.1f} connections, at most {', '.join(most)}"


def with_role(found: dict[int, Metrics], role: str) -> int:
    """The leader, or the follower with more sessions."""
    candidates = [it for it in MEMBERS if found[it].is_leader == (role == "leader")]
    return max(candidates, key=lambda it: found[it].sessions)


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
