"""One waiter of each kind, alone in its queue, whose turn comes just after its member fails."""

import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack

from crowd import PREFIX, Crowd, Tally
from members import PATIENCE_SECONDS, Cluster, until
from usage import parse_metrics


class LoneWaiters(ExitStack):
    """Its processes end with the `with` statement."""

    def __init__(self, cluster: Cluster, kinds: Sequence[str], ttl_seconds: int) -> None:
        super().__init__()
        self._cluster = cluster
        self._crowd = self.enter_context(Crowd(cluster, ttl_seconds, 0, f"{PREFIX}lone-"))
        self._crowd.spawn(kinds, 1, order="listed")
        self._holders: list[subprocess.Popen[bytes]] = []
        self._released_at = 0.0

    def queue_at(self, member: int) -> None:
        """Returns when new waiters queue through this member, behind holders at the others."""
        others = self._cluster.endpoints.split(",")
        own = others.pop(member)
        self._crowd.next_endpoints = lambda: ",".join([own, *others])
        for _ in self._crowd.kinds:
            self._holders.append(self._hold(self._crowd.lock_name(self._crowd.size), others))
            self._crowd.add_client()

        def all_queue() -> bool:
            found = parse_metrics(self._cluster.get(member, "/metrics"))
            return found.waiters >= len(self._holders)

        until("the lone waiters queue", all_queue)

    def release(self) -> None:
        self._released_at = time.monotonic()
        while self._holders:
            job_input = self._holders.pop().stdin
            assert job_input
            job_input.close()

    def report(self, total: Tally) -> str:
        """Waits for the grants, and returns their times. Adds the waiters' losses to `total`."""
        if not self._crowd.wait(PATIENCE_SECONDS, self._crowd.all_hold):
            raise TimeoutError("a lone waiter has not got its lock")
        tally = self._crowd.take_tally()
        total.lost_by_kind.update(tally.lost_by_kind)
        total.examples |= tally.examples
        kinds = self._crowd.kinds
        times = (f"{it} {tally.held_at[it] - self._released_at:.2f} s" for it in kinds)
        return f"lone waiters: {', '.join(times)}"

    def _hold(self, name: str, endpoints: list[str]) -> subprocess.Popen[bytes]:
        """Its job ends with its input."""
        lock = [str(self._cluster.holdfast), "lock", f"--endpoints={','.join(endpoints)}", name]
        holder = subprocess.Popen(
            [*lock, "--", "sh", "-c", "echo; exec cat"],
            env=self._cluster.client_variables(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.enter_context(holder)
        self.callback(holder.kill)
        assert holder.stdout
        if not holder.stdout.readline():
            raise RuntimeError(f"{name} could not be taken")
        return holder
