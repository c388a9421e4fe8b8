"""The works of with_threads.py with the package etcd3."""

from typing import Any

import etcd3

from loop import KEY, OWN, Steps, address, blocks, config, fresh, name, with_threads


class Works:
    def __init__(self) -> None:
        self.etcd = etcd3.client(*address(), grpc_options=[("grpc.max_receive_message_length", -1)])

    def write(self, lock: Any, key: str, value: bytes) -> None:
        do = self.etcd.transactions
        is_held, _ = self.etcd.transaction(
            [do.value(lock.key) == lock.uuid], [do.put(key, value)], []
        )
        assert is_held

    def lock(self, names: int) -> Steps:
        return blocks(lambda caller: self.etcd.lock(name(caller, names)))

    def once(self, names: int) -> Steps:
        def step(caller: int) -> None:
            key = f"{name(caller, names)}.once/{fresh()}"
            self.etcd.get(key)
            with self.etcd.lock(name(caller, names)) as lock:
                self.etcd.get(key)
                self.write(lock, key, b"x" * 100)
                self.write(lock, key, b"x" * 130)

        return lambda caller: lambda: step(caller)

    def fenced(self, size: int) -> Steps:
        lock, value = self.etcd.lock(f"{OWN}fence", ttl=900), b"x" * size
        lock.acquire()
        return lambda _: lambda: self.write(lock, KEY, value)

    def put(self, size: int) -> Steps:
        value = b"x" * size
        return lambda _: lambda: self.etcd.put(KEY, value)

    def get(self, size: int) -> Steps:
        self.put(size)(0)()
        return lambda _: lambda: self.etcd.get(KEY)

    def view_load(self, keys: int) -> Steps:
        def step() -> None:
            pairs = self.etcd.get_prefix_response(config(keys)).kvs
            assert len({it.key.decode(): it.value for it in pairs}) >= keys

        return lambda _: step

    def view_change(self, keys: int) -> Steps:
        events, _ = self.etcd.watch_prefix(config(keys))
        return lambda _: lambda: (self.etcd.put(f"{config(keys)}changing", fresh()), next(events))


with_threads(Works())
