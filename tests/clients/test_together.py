"""All languages on the same names, judged by the intervals of their work."""

import random
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from cluster import ETCDCTL, LONG_TTL, MEMBERS, Cluster
from drivers import CLIENTS, Driver, environment, lock, read, semaphore
from groups import Group
from inbox import PATIENCE, eventually, now
from judge import Interval, intervals, judge

NAMES = ("x", "y")
TASKS_PER_CLIENT = 2
WORK_SECONDS = 0.02


def work_once(driver: Driver, choices: random.Random) -> list[Interval]:
    wants = [
        choices.choice([lock(name), read(name), semaphore(name, 2), semaphore(name, 4, weight=2)])
        for name in choices.sample(NAMES, choices.choice([1, 1, 2]))
    ]
    call = driver.acquire(*wants, **choices.choice([{}, {}, {}, {"wait": 0}, {"wait": 0.05}]))
    if choices.random() < 0.1:
        call.cancel()
    event = call.next("granted", "done")
    if event["event"] == "done":
        # A short wait may run out while the cluster has no leader.
        assert event["error"] in ("busy", "cancelled", "unavailable"), event
        return []
    time.sleep(WORK_SECONDS)
    end = call.release().next("stopped")["at"]
    assert call.next("done").get("error") in (None, "cancelled")
    return intervals(driver.client, wants, event, end)


def etcdctl_once(cluster: Cluster, choices: random.Random) -> list[Interval]:
    name = choices.choice(NAMES)
    command = [ETCDCTL, "lock", f"--ttl={LONG_TTL}", name]
    variables = environment(cluster.variables)
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        limit = threading.Timer(PATIENCE.get(), process.kill)
        limit.start()
        try:
            assert process.stdout
            assert process.stdout.readline().startswith(f"{name}/")
            start = now()
            time.sleep(WORK_SECONDS)
            return [Interval("etcdctl", name, start, now())]
        finally:
            process.terminate()
            process.wait()
            limit.cancel()


Task = Callable[[random.Random], list[Interval]]


@contextmanager
def contention(tasks: dict[str, Task]) -> Iterator[Callable[[int], None]]:
    """Repeats the tasks, and judges them at the end. Yields a wait for more grants to each."""
    history: list[Interval] = []
    stop = threading.Event()

    def repeat(task: Task, seed: str) -> None:
        choices = random.Random(seed)
        while not stop.is_set():
            history.extend(task(choices))

    def await_grants(count: int) -> None:
        since = len(history)

        def enough(least: int) -> bool:
            grants = Counter(interval.client for interval in history[since:])
            return any(it.done() for it in running) or all(grants[it] >= least for it in tasks)

        # The limit of time is for each step, so that only a standstill fails.
        for least in range(1, count + 1):
            eventually(f"each client has {least} more grants", partial(enough, least))

    with ThreadPoolExecutor(len(tasks) * TASKS_PER_CLIENT) as pool:
        running = [
            pool.submit(repeat, task, f"{client}-{number}")
            for client, task in tasks.items()
            for number in range(TASKS_PER_CLIENT)
        ]
        try:
            yield await_grants
        finally:
            stop.set()
    for future in running:
        future.result()
    judge(history)


def test_all_languages_and_etcdctl_share_names(cluster: Cluster) -> None:
    tasks: dict[str, Task] = {it.client: partial(work_once, it) for it in cluster.connect_all()}
    with contention(tasks | {"etcdctl": partial(etcdctl_once, cluster)}) as await_grants:
        await_grants(20)
    for name in NAMES:
        cluster.await_places(name, 0)


def test_limits_hold_and_no_place_remains_while_leaders_fail(cluster: Cluster) -> None:
    tasks: dict[str, Task] = {it.client: partial(work_once, it) for it in cluster.connect_all()}
    with contention(tasks) as await_grants:
        for _ in range(MEMBERS):
            await_grants(5)
            leader = cluster.leader()
            cluster.do("kill", member=leader)
            await_grants(5)
            cluster.do("restart", member=leader)
    for name in NAMES:
        cluster.await_places(name, 0)


def test_a_group_has_the_same_members_in_all_languages(cluster: Cluster) -> None:
    joined = {
        f"{driver.client}-é": driver.start("group", name="g", member=f"{driver.client}-é")
        for driver in cluster.connect_all()
    }
    while joined:
        for call in joined.values():
            while call.next("members")["members"] != sorted(joined):
                pass
        joined.popitem()[1].cancel().next("done")
    cluster.await_places("g/members", 0)


def test_shards_are_even_have_one_owner_and_move_only_when_they_must(cluster: Cluster) -> None:
    group, owners = Group(cluster), {}

    def await_balance() -> None:
        before = owners.copy()
        owners.update(group.await_balance())
        moved = [(old, owners[shard]) for shard, old in before.items() if old != owners[shard]]
        assert all(old.client != new.client for old, new in moved), f"work was restarted: {moved}"

    for driver in cluster.connect_all():
        group.join(driver.client, driver)
        await_balance()
    cluster.do("restart", member=cluster.leader())
    group.join("victim", cluster.connect(CLIENTS[0], ttl=10))
    await_balance()
    group.kill("victim")
    await_balance()
    for member in CLIENTS[:-1]:
        group.leave(member)
        await_balance()
    judge(group.history())
