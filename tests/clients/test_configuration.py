"""The recipes for configuration and discovery, with a duplicate, a killed worker and an outage."""

import re
import sys
import threading
from typing import Any

from cluster import DEFAULT_TIMEOUTS, Cluster
from drivers import GO_PROGRAMS, ROOT, RUST_PROGRAMS
from inbox import eventually
from test_keys import SecureMember
from test_manual import SOURCE, blocks
from test_publishing import pairs

# Like the examples in Go and Rust, it runs the recipe that its argument names.
PYTHON = """
import functools, sys, holdfast_client
hf, work = holdfast_client.connect(timeout=20), functools.partial(print, flush=True)
exec('''REACT''' if sys.argv[1] == "react" else '''DISCOVER''')
"""


def programs() -> list[list[Any]]:
    _, react, discover, *_ = blocks("python", ROOT / "docs/guide/configuration.md")
    python = PYTHON.replace("REACT", react).replace("DISCOVER", discover)
    return [[sys.executable, "-c", python], [GO_PROGRAMS / "view"], [RUST_PROGRAMS / "view"]]


class Worker:
    def __init__(self, cluster: Cluster, *command: Any, **variables: str) -> None:
        timeouts = DEFAULT_TIMEOUTS | {"ETCDCTL_COMMAND_TIMEOUT": "20s"}
        self.process = cluster.spawn(*command, **variables, **SOURCE, **timeouts)
        self.latest = ""
        reader = threading.Thread(target=self._read)
        reader.start()
        cluster.callback(reader.join)
        cluster.callback(self.process.kill)

    def _read(self) -> None:
        for line in self.process.stdout:
            self.latest = line
            print(f"{self.process.pid} printed {line}", end="")


def await_work(workers: list[Worker], pattern: str, times: int = 1) -> None:
    def has_printed(worker: Worker) -> bool:
        assert worker.process.poll() is None, worker.process
        return len(re.findall(pattern, worker.latest, re.I)) == times

    eventually(f"all have printed {pattern} {times} times", lambda: all(map(has_printed, workers)))


def test_the_recipes_end_with_the_state_of_the_cluster() -> None:
    with SecureMember("config/", "services/") as cluster:
        proxies, count = cluster.proxies(), len(programs())
        urls = ",".join(proxy.url for proxy in proxies)

        def start(recipe: str) -> list[Worker]:
            return [Worker(cluster, *it, recipe, ETCDCTL_ENDPOINTS=urls) for it in programs()]

        def leases() -> set[int]:
            return {pair["lease"] for pair in pairs(cluster, "services/").values()}

        cluster.etcdctl("put", "config/color", "blue")
        readers, instances = start("react"), start("discover")
        await_work(readers, "blue.*false")
        await_work(instances, ":8080", count)

        original = leases()
        duplicates = start("discover")
        await_work(duplicates, ":8080", count)
        taken = leases()
        assert not taken & original
        for duplicate in duplicates:
            duplicate.process.kill()
        eventually("the first instances are listed again", lambda: len(leases() - taken) == count)

        # One instance does not survive the outage.
        for proxy in proxies:
            proxy.cut()
        instances.pop().process.kill()
        cluster.etcdctl("put", "config/color", "green")
        await_work(readers, "blue.*true")
        cluster.await_places("services", 0)
        for proxy in proxies:
            proxy.heal()
        await_work(readers, "green.*false")
        cluster.await_places("services", count - 1)
        await_work(instances, ":8080", count - 1)
