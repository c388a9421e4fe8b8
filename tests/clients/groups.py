"""A group of workers, whose shards are judged by the intervals of their work."""

import json
from base64 import b64encode
from math import inf
from urllib.request import Request

from cluster import Cluster, urlopen
from drivers import Call, Driver
from inbox import PATIENCE, eventually, now
from judge import Interval

NAME = "g"
SHARDS = 24


class Group:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.living: dict[str, Call] = {}
        self._calls: list[tuple[str, Call]] = []
        self._killed_at: dict[Call, float] = {}

    def join(self, member: str, driver: Driver) -> None:
        self.living[member] = driver.start("shards", name=NAME, member=member, count=SHARDS)
        self._calls.append((member, self.living[member]))

    def leave(self, member: str) -> None:
        self.living.pop(member).cancel().next("done")

    def kill(self, member: str) -> None:
        call = self.living.pop(member)
        call.driver.kill()
        self._killed_at[call] = now()

    def history(self) -> list[Interval]:
        """Work that has not stopped has no end."""
        found = []
        for member, call in self._calls:
            seen, last = call.seen("granted", "stopped"), {"at": self._killed_at.get(call, inf)}
            for shard in range(SHARDS):
                events = [it for it in seen if it["shard"] == shard]
                for first, end in zip(events[::2], [*events[1::2], last], strict=False):
                    assert first["event"] == "granted", f"{member} works twice on shard {shard}"
                    found.append(
                        Interval(member, str(shard), first["at"], end["at"], first["token"])
                    )
        return found

    def owners(self) -> dict[int, Interval]:
        return {int(it.name): it for it in self.history() if it.end == inf}

    def await_owners(self) -> None:
        eventually("each shard has an owner", lambda: len(self.owners()) == SHARDS)

    def await_balance(self) -> dict[int, Interval]:
        """Waits until each worker has the shards that the members assign to it."""
        self._cluster.await_places(f"{NAME}/workers", len(self.living))
        shares = {member: self._share_of(member) for member in self.living}
        loads = [len(it) for it in shares.values()]
        assert (sum(loads), max(loads) - min(loads) <= 1) == (SHARDS, True), shares
        expected = {shard: member for member, shards in shares.items() for shard in shards}
        eventually(
            f"the shards are spread as {shares}",
            lambda: {shard: it.client for shard, it in self.owners().items()} == expected,
        )
        return self.owners()

    def _share_of(self, member: str) -> list[int]:
        name, id = (b64encode(it.encode()).decode() for it in (NAME, member))
        body = json.dumps({"group": {"name": name, "member": id, "shards": SHARDS}}).encode()
        url = f"{self._cluster.endpoints[0]}/holdfast.v1.Changes/Follow"
        request = Request(url, body, {"Content-Type": "application/json"})
        with urlopen(request, timeout=PATIENCE.get()) as stream:
            return list(json.loads(stream.readline())["result"]["group"].get("shards", []))
