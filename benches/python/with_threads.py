"""The works of Holdfast's library with threads."""

import threading
import time

import holdfast_client

from loop import (
    HOOK,
    KEY,
    OWN,
    POLL_SECONDS,
    SHARDS,
    Steps,
    blocks,
    config,
    fresh,
    name,
    with_threads,
)


class Works:
    def __init__(self, hf: holdfast_client.Client) -> None:
        self.hf = hf

    def lock(self, names: int) -> Steps:
        return blocks(lambda caller: self.hf.lock(name(caller, names)))

    def lock_beside(self, held: int) -> Steps:
        self.kept = [self.hf.lock(f"{OWN}held{number}").acquire() for number in range(held)]
        return self.lock(1)

    def semaphore(self, limit: int) -> Steps:
        return blocks(lambda _: self.hf.semaphore(f"{OWN}permits", limit))

    def read_write(self, write_every: int) -> Steps:
        return blocks(lambda caller: (self.hf.read if caller % write_every else self.hf.lock)(KEY))

    def elect(self, names: int) -> Steps:
        def step(caller: int) -> None:
            for term in self.hf.lead(name(caller, names), value="address"):
                with term:
                    return

        return lambda caller: lambda: step(caller)

    def once(self, names: int) -> Steps:
        return lambda caller: lambda: self.hf.once(name(caller, names), fresh(), lambda _: None)

    def fenced(self, size: int) -> Steps:
        held, value = self.hf.lock(f"{OWN}fence").acquire(), b"x" * size
        return lambda _: lambda: held.put(KEY, value)

    def put(self, size: int) -> Steps:
        value = b"x" * size
        return lambda _: lambda: self.hf.put(KEY, value)

    def get(self, size: int) -> Steps:
        self.put(size)(0)()
        return lambda _: lambda: self.hf.get(KEY)

    def view_load(self, keys: int) -> Steps:
        def step() -> None:
            with self.hf.view(config(keys)) as view:
                assert len(view.snapshot().values) >= keys

        return lambda _: step

    def view_change(self, keys: int) -> Steps:
        view = self.hf.view(config(keys))

        def step() -> None:
            before = view.snapshot()
            self.hf.put(f"{config(keys)}changing", fresh())
            view.next(before)

        return lambda _: step

    def shards(self, members: int) -> Steps:
        """A guest joins until it has half of its share, and leaves until the others have all."""
        hosts, guest = set[object](), set[object]()

        def share(member: str, owned: set[object]) -> holdfast_client.Shards:
            def work(shard: holdfast_client.Shard) -> None:
                owned.add(shard)
                try:
                    shard.sleep(3600)
                finally:
                    owned.remove(shard)

            shards = self.hf.shards(f"{OWN}shards", count=SHARDS, member=member)
            threading.Thread(target=shards.run, args=[work]).start()
            return shards

        def reach(owned: set[object], count: int) -> None:
            while len(owned) < count:
                time.sleep(POLL_SECONDS)

        def step() -> None:
            visit = share(f"guest-{fresh()}", guest)
            reach(guest, SHARDS // (members + 1) // 2)
            visit.cancel()
            reach(hosts, SHARDS)

        for number in range(members):
            share(f"host-{number}", hosts)
        return lambda _: step


with holdfast_client.connect(on_lock=HOOK) as client:
    with_threads(Works(client))
