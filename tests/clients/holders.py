"""The workload `holders` of tests/faults. workload.py describes its arguments and reports.

At each member, each library and `holdfast lock` keeps a lock for the whole run, with its default
settings. The libraries also take further locks, as busy programs do. A holder that loses its lock
reports that, and takes it again.
"""

import subprocess
from collections.abc import Callable
from functools import partial

from cluster import DEFAULT_TIMEOUTS
from drivers import LISTED_ORDER, PROGRAM, Driver, environment, lock
from inbox import now
from workload import CLIENTS, access, choices, endpoints, like_users, run, stop, tenures, work_under

# Seconds.
POLL_INTERVAL = 0.25
LONGEST_PAUSE = 0.6
WAIT = 10


class LibraryHolder:
    def __init__(self, driver: Driver, name: str) -> None:
        self._driver = driver
        self._name = name
        self._call = driver.hold(lock(name))

    def keep(self) -> None:
        """Holds until the run ends, or until the lock is lost and granted again."""
        call = self._call
        while not call.seen("stopped") and not stop.wait(POLL_INTERVAL):
            pass
        refusal = None
        if not call.seen("stopped"):
            # The cluster must agree that the lock has lasted.
            refusal = call.guard("put", key="app/data", value="v").next("done").get("message")
            call.release()
        loss = call.next("done").get("message") or refusal or None
        tenures.append((self._name, call.grant["at"], call.seen("stopped")[0]["at"], loss))
        if not stop.is_set():
            self._call = self._driver.hold(lock(self._name))


class CommandHolder:
    def __init__(self, variables: dict[str, str], name: str) -> None:
        self._variables = {key: value for key, value in environment(variables).items() if value}
        self._name = name
        self._start()
        assert self._granted_at, "the command has ended without the lock"

    def _start(self) -> None:
        # The job ends with its input, and so also with this script.
        command = [PROGRAM, "lock", self._name, "--", "sh", "-c", "echo; exec cat"]
        self._process = subprocess.Popen(
            command, env=self._variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._process.stdout
        self._granted_at = now() if self._process.stdout.readline() else None

    def keep(self) -> None:
        """As above. A command that starts during an outage may end without the lock."""
        while not stop.wait(POLL_INTERVAL) and self._process.poll() is None:
            pass
        ended_at = now()
        self._process.communicate()
        code = self._process.returncode
        if self._granted_at:
            loss = f"exit code {code}" if code or not stop.is_set() else None
            tenures.append((self._name, self._granted_at, ended_at, loss))
        if not stop.is_set():
            self._start()


def take_further_lock(driver: Driver) -> None:
    work_under(driver, like_users(f"app/further/{choices.randrange(len(endpoints))}"), WAIT)
    stop.wait(choices.uniform(0, LONGEST_PAUSE))


def hold_through(routes: list[str]) -> None:
    """Runs a holder of each kind with each of these lists of endpoints."""
    tasks: list[Callable[[], None]] = []
    for number, route in enumerate(routes):
        # Each member must have holders of each kind.
        variables = access | DEFAULT_TIMEOUTS | LISTED_ORDER | {"ETCDCTL_ENDPOINTS": route}
        drivers = [Driver(client, variables) for client in CLIENTS]
        tasks.append(CommandHolder(variables, like_users(f"app/kept/command-{number}")).keep)
        for driver in drivers:
            driver.run("connect", owner=like_users(driver.client))
            tasks.append(
                LibraryHolder(driver, like_users(f"app/kept/{driver.client}-{number}")).keep
            )
            tasks.append(partial(take_further_lock, driver))
    run(tasks, kinds=len(CLIENTS), names=len(endpoints))


if __name__ == "__main__":
    orders = [",".join(endpoints[it:] + endpoints[:it]) for it in range(len(endpoints))]
    hold_through(orders)
