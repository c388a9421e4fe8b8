"""The callers of the workload `company` of tests/faults, whose `company/mod.rs` describes it.

workload.py describes the arguments. The variable LOGINS has `USER:PASSWORD` for each team. Each
line of the input is an order, which is answered with one line once it is carried out:

    ready            waits until each machine holds its own lock
    shutdown NAME    shuts down all machines of the team, while one works under that lock
    kill NAME        kills the machine that works under that lock
    pause NAME       pauses it for longer than its TTL

A machine that has ended is replaced by a new one.
"""

import itertools
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from cluster import DEFAULT_TIMEOUTS
from inbox import eventually, now, patience
from machines import WAIT, Call, Command, Library, Machine, Request
from workload import (
    CLIENTS,
    access,
    choices,
    endpoints,
    finish,
    like_users,
    repeat,
    report,
    span,
    stop,
)

KINDS = [*CLIENTS, "command"]
LOGINS = {login.split(":")[0]: login for login in access.pop("LOGINS").split(",")}

# Seconds. All callers of a job compute the same id in each period.
PERIOD = 4
JOB_SECONDS = (0.5, 2.0)
# The kinds take turns to call first. Or else a slow kind would never work.
STANDBY_DELAY = (0.4, 0.9)
TERM_SECONDS = (1.0, 4.0)
LEDGER_SECONDS = (0.1, 0.4)
LEDGER_PAUSE = (1.0, 4.0)
# The TTL is 30 s.
PAUSE_SECONDS = 35
# How long an order waits for the right moment. A fault may prevent it.
AIM_SECONDS = 10
# After the end of the input, a waiter can still have a dead caller of `--once` before it.
DRAIN_SECONDS = 120
SHUTDOWN_SECONDS = 120
# How much later than the holder each other machine of a team is shut down.
SHUTDOWN_SKEW = (0.0, 0.7)
RESTART_PAUSE = 1
# All runtimes start at once, before the first fault.
START_SECONDS = 180

FAILING_SHARE = 0.15
# For one id in so many, all work fails.
HOPELESS_EVERY = 17

started_at = now()


class Post:
    """The place of one kind of machine in a team, with a supervisor that restarts it."""

    def __init__(self, team: str, kind: str) -> None:
        self.team, self.kind = team, kind
        self.own_lock = f"{team}/own-{kind}"
        self.machine: Machine | None = None
        self._numbers = itertools.count(1)
        self._period = 0

    def run_one_machine(self) -> None:
        if not (machine := self._connect()):
            return
        self.machine = machine
        duties = [self._keep_own_lock, self._lead, self._update_ledger, self._run_job]
        with ThreadPoolExecutor(len(duties)) as pool:
            running = [pool.submit(self._repeat, duty, machine) for duty in duties]
            while wait(running, timeout=1).not_done:
                if stop.is_set() and wait(running, timeout=DRAIN_SECONDS).not_done:
                    # The rules find the calls that have hung until now.
                    kill(machine)
        self.machine = None
        machine.exit()
        for duty in running:
            duty.result()
        stop.wait(RESTART_PAUSE)

    def _connect(self) -> Machine | None:
        """Starts machines until one has reached the cluster, and reports the retries as a wait."""
        order = choices.sample(endpoints, len(endpoints))
        variables = access | DEFAULT_TIMEOUTS
        variables |= {"ETCDCTL_ENDPOINTS": ",".join(order), "ETCDCTL_USER": LOGINS[self.team]}
        label = like_users(f"{self.team}/{self.kind}-{next(self._numbers)}")
        if self.kind == "command":
            return Command(label, variables)
        waiting = None
        while not (machine := Library(label, self.kind, variables)).connect():
            # Not from the first attempt, most of which is the start of a process.
            waiting = waiting or Call(Request("acquire", f"{self.team}/connection", 0))
            machine.send_signal(signal.SIGKILL)
            if stop.wait(RESTART_PAUSE):
                break
        if waiting:
            machine.report(waiting, {"at": now()})
        return None if machine.is_ending.is_set() else machine

    def _repeat(self, duty: Callable[[Machine], str | None], machine: Machine) -> None:
        while not stop.is_set() and not machine.is_ending.is_set():
            if duty(machine):
                machine.is_ending.wait(RESTART_PAUSE)

    def _keep_own_lock(self, machine: Machine) -> str | None:
        return machine.perform(Request("acquire", self.own_lock, WAIT))

    def _lead(self, machine: Machine) -> str | None:
        seconds = choices.uniform(*TERM_SECONDS)
        return machine.perform(Request("lead", f"{self.team}/leader", seconds))

    def _update_ledger(self, machine: Machine) -> str | None:
        machine.is_ending.wait(choices.uniform(*LEDGER_PAUSE))
        seconds = choices.uniform(*LEDGER_SECONDS)
        return machine.perform(Request("acquire", f"{self.team}/ledger", seconds))

    def _run_job(self, machine: Machine) -> None:
        period = self._period
        is_first = KINDS[(period + len(self.team)) % len(KINDS)] == self.kind
        delay = 0 if is_first else choices.uniform(*STANDBY_DELAY)
        machine.is_ending.wait(started_at + period * PERIOD + delay - now())
        fails = period % HOPELESS_EVERY == 1 or choices.random() < FAILING_SHARE
        seconds = choices.uniform(*JOB_SECONDS)
        id = like_users(str(period))
        error = machine.perform(Request("once", f"{self.team}/job", seconds, id, fails))
        # The next machine makes up for a call that its predecessor's end has interrupted.
        if not (error and machine.is_ending.is_set()):
            self._period = 1 + int((now() - started_at) / PERIOD)


posts = [Post(team, kind) for team in LOGINS for kind in KINDS]


def report_hit(what: str, machine: Machine, began: float) -> None:
    fields = {"what": what, "caller": machine.label, "name": None}
    report("company", {"hit": fields | span(began, now())})


def aim(name: str) -> list[Machine]:
    """The machines of the lock's team, when one of them works under it and the others wait.

    That one is last.
    """
    deadline = now() + AIM_SECONDS
    while True:
        team = [post.machine for post in posts if post.team == name.split("/")[0]]
        machines = [it for it in team if it and not it.is_ending.is_set()]
        machines.sort(key=lambda it: it.works_on(name))
        is_aimed = all(it.calls(name) for it in machines) and any(
            it.works_on(name) for it in machines
        )
        if machines and (is_aimed or now() > deadline):
            return machines
        assert now() < deadline + SHUTDOWN_SECONDS, f"the team of {name} has no machine"
        time.sleep(0.05)


def await_readiness() -> str:
    def is_ready(post: Post) -> bool:
        return bool((machine := post.machine) and machine.works_on(post.own_lock))

    with patience(START_SECONDS):
        eventually("each machine holds its lock", lambda: all(map(is_ready, posts)))
    return f"{len(posts)} machines work"


def shut_down(name: str) -> str:
    """The holder stops first, so that its lock passes to waiters that are about to stop too."""
    *waiters, holder = aim(name)
    began, calls = now(), holder.shut_down()
    stopped_at = {holder: began}
    delays = sorted(choices.uniform(*SHUTDOWN_SKEW) for _ in waiters)
    for machine, delay in zip(choices.sample(waiters, len(waiters)), delays, strict=True):
        time.sleep(max(0, began + delay - now()))
        stopped_at[machine] = now()
        calls += machine.shut_down()
    for machine, at in stopped_at.items():
        if not machine.await_calls(began + SHUTDOWN_SECONDS - now()):
            report("failed", {"what": f"calls of {machine.label} have outlasted its shutdown"})
            kill(machine)
        report_hit("shutdown", machine, at)
    return f"{calls} calls of {len(stopped_at)} machines were stopped in {now() - began:.1f} s"


def kill(machine: Machine) -> str:
    began = now()
    pids = machine.send_signal(signal.SIGKILL)
    assert machine.await_calls(SHUTDOWN_SECONDS), f"{machine.label} has survived"
    report_hit("kill", machine, began)
    return f"{len(pids)} processes of {machine.label} have ended"


def pause(machine: Machine) -> str:
    began = now()
    pids = machine.send_signal(signal.SIGSTOP)
    time.sleep(PAUSE_SECONDS)
    # A wrapper may have been exiting.
    files = [file for pid in pids if (file := Path(f"/proc/{pid}/stat")).exists()]
    states = [file.read_text().rsplit(") ", 1)[1][0] for file in files]
    machine.send_signal(signal.SIGCONT)
    assert "T" in states, f"{machine.label} was not paused: {states}"
    report_hit("pause", machine, began)
    return f"{machine.label} had the process states {states}"


def obey(order: str) -> str:
    match order.split():
        case ["ready"]:
            return await_readiness()
        case ["shutdown", name]:
            return shut_down(name)
        case ["kill", name]:
            return kill(aim(name)[-1])
        case ["pause", name]:
            return pause(aim(name)[-1])
    raise ValueError(f"unknown order {order!r}")


repeat([post.run_one_machine for post in posts], obey=obey)
finish()
