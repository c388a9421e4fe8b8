"""The works of Holdfast's library with threads."""

import holdfast_client

from loop import KEY, OWN, Steps, blocks, config, fresh, name, with_threads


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


with holdfast_client.connect() as client:
    with_threads(Works(client))
