"""The failures of one member. Each lasts until the programs have got past it, and is proved."""

import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cluster import MEMBERS
from drivers import PROGRAM, environment
from inbox import eventually
from partitions import Members

KINDS = ("kill", "freeze", "freezes", "cut", "replace")
FREEZES = 3
# Seconds. The member serves for so long between two freezes, which may win clients back.
THAW = 0.3


class NoEffectError(Exception):
    """A fault has not happened as it should."""


def prove(is_so: object, what: str) -> None:
    if not is_so:
        raise NoEffectError(f"it is not so that {what}")


class Nemesis:
    """`outlast` returns when each program has finished work that it has begun during the fault."""

    def __init__(self, members: Members, outlast: Callable[[], None]) -> None:
        self._members, self._outlast = members, outlast

    def inject(self, kind: str, member: int) -> None:
        faults = (self._kill, self._freeze, self._freeze_repeatedly, self._cut_off, self._replace)
        dict(zip(KINDS, faults, strict=True))[kind](member)

    def _kill(self, member: int) -> None:
        self._stay_without(member)
        self._members.start(member)

    def _stay_without(self, member: int) -> None:
        prove(self._members.kill(member) == -signal.SIGKILL, "the member has died by the signal")
        self._outlast()

    def _freeze(self, member: int) -> None:
        process = self._members.processes[member]
        process.send_signal(signal.SIGSTOP)
        self._outlast()
        state = Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2][0]
        process.send_signal(signal.SIGCONT)
        prove(state == "T", "the member has stayed frozen")

    def _freeze_repeatedly(self, member: int) -> None:
        for _ in range(FREEZES):
            self._freeze(member)
            time.sleep(THAW)

    def _cut_off(self, member: int) -> None:
        """From its peers. Its clients still reach it."""
        self._members.cut_off(member)
        self._outlast()
        theirs, its = (self._status(it) for it in ((member + 1) % MEMBERS, member))
        self._members.heal(member)
        prove(int(its["raftIndex"]) < int(theirs["raftIndex"]), "the member has fallen behind")

    def _replace(self, member: int) -> None:
        former = self._status(member)["header"]["member_id"]
        self._stay_without(member)
        self._administer(member, "member", "replace", f"m{member}")
        self._members.start(member, "--initial-cluster-state=existing")
        self._administer(member, "status", "--wait=1m")
        prove(self._status(member)["header"]["member_id"] != former, "the member has a new id")

    def _administer(self, absent: int, *arguments: str) -> None:
        others = [it for number, it in enumerate(self._members.addresses) if number != absent]
        variables = environment({"ETCDCTL_ENDPOINTS": ",".join(others)})
        ended = subprocess.run([PROGRAM, *arguments], env=variables, capture_output=True, text=True)
        prove(ended.returncode == 0, f"{arguments} has succeeded: {ended.stdout}{ended.stderr}")

    def _status(self, member: int) -> Any:
        answers = []

        def answers_now() -> Any:
            answers.append(self._members.post(member, "/v3/maintenance/status", {}))
            return answers[-1]

        eventually(f"member {member} reports its status", answers_now)
        return answers[-1]
