"""Ordinary programs increment counters under locks, while one member after another fails.

The programs in counters/ have default settings, and no retry. Each takes turns between a counter of
its own and one that all share. No call may fail, each increment must happen exactly once, and no
call may wait for more than 3 s, or 1 s if its member was killed.

Exit codes: 0 passed, 1 a wrong count or an error, 3 a fault had no effect, 4 only a wait was long.
"""

import argparse
import itertools
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cluster import DEFAULT_TIMEOUTS, MEMBERS
from drivers import CLIENTS, COMMANDS, PROGRAM, ROOT, RUST_PROGRAMS, TARGET, environment
from inbox import PATIENCE, eventually
from increments import Fault, Increment, late, miscounts, waits
from nemesis import KINDS, Nemesis, NoEffectError
from partitions import Members, has_socket

SOURCES = Path(__file__).parent / "counters"
SHARED = "shared"
# Seconds between two increments of a program.
PAUSE = 0.02
# The deadlines are judged if other programs have left so many cores.
LEAST_FREE_CORES = 1.5
PASSED, VIOLATED, INVALID, LATE = 0, 1, 3, 4
GO_MODULE = f"""module counter
go 1.24
require holdfast.invalid/holdfast v0.0.0
replace holdfast.invalid/holdfast => {ROOT}/clients/go
"""


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def build(kind: str, folder: Path) -> Sequence[str | Path]:
    """Returns what runs the program, from the libraries that `.ci/clients build` has built."""
    match kind:
        case "rust":
            return [RUST_PROGRAMS / "counter"]
        case "threads" | "asyncio":
            script = SOURCES / ("counter.py" if kind == "threads" else "counter_asyncio.py")
            return ["env", f"PYTHONPATH={ROOT}/clients/python/src", sys.executable, script]
        case "go":
            (folder / "go.mod").write_text(GO_MODULE)
            source = shutil.copy(SOURCES / "counter.go", folder)
            subprocess.run(["go", "build", "-o", "counter", source], cwd=folder, check=True)
            return [folder / "counter"]
        case "java":
            flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
            path = ["--class-path", f"{TARGET}/clients/java/driver:{folder}"]
            javac = ["javac", *(f"-J{it}" for it in flags), "-Xlint:all", "-Werror", *path]
            subprocess.run([*javac, "-d", folder, SOURCES / "Counter.java"], check=True)
            return ["java", *flags, *path, "Counter"]
        case "node":
            (folder / "node_modules").mkdir()
            (folder / "node_modules/holdfast-client").symlink_to(TARGET / "clients/node/package")
            script = shutil.copy(SOURCES / "counter.mjs", folder)
            return [TARGET / "clients/node/conda/bin/node", script]
        case _:
            (folder / "holdfast").symlink_to(Path(PROGRAM).resolve())
            return ["env", f"PATH={folder}:{os.environ['PATH']}", "sh", SOURCES / "counter.sh"]


class Program:
    """One process, and the thread that gives it its work."""

    def __init__(
        self, kind: str, command: Sequence[str | Path], members: Members, log: Path
    ) -> None:
        self.kind, self.increments, self._log = kind, list[Increment](), log
        # The counter of the increment that is under way.
        self.pending: str | None = None
        self._stop = threading.Event()
        variables = DEFAULT_TIMEOUTS | {"ETCDCTL_ENDPOINTS": ",".join(members.addresses)}
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                command,
                env={name: value for name, value in environment(variables).items() if value},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        members.callback(self.process.kill)
        self._thread = threading.Thread(target=self._feed, daemon=True)
        self._thread.start()

    def _feed(self) -> None:
        assert self.process.stdin and self.process.stdout
        with suppress(BrokenPipeError), self.process.stdin as names:
            for name in itertools.cycle([SHARED, self.kind]):
                if self._stop.wait(PAUSE):
                    return
                self.pending = name
                print(name, file=names, flush=True)
                if not (report := self.process.stdout.readline()):
                    return
                self.increments.append(Increment(self.kind, name, *map(int, report.split())))
                self.pending = None

    def has_passed(self, moment: int) -> bool:
        """Whether it has begun and finished an increment since then, or has failed."""
        is_working = any(it.asked > moment for it in self.increments[-1:])
        return is_working or self.process.poll() is not None

    def stop(self) -> None:
        self._stop.set()

    def failure(self) -> str | None:
        self._thread.join(PATIENCE.get())
        try:
            code = self.process.wait(PATIENCE.get())
        except subprocess.TimeoutExpired:
            return f"{self.kind} hangs"
        if code or self.pending:
            return f"{self.kind} has ended with {code}: {self._log.read_text()[-600:]}"
        return None


def connected_to(address: str, programs: Sequence[Program]) -> set[str]:
    port = f":{int(address.rpartition(':')[2]):04X}"
    tables = (Path(f"/proc/net/{it}").read_text().splitlines() for it in ("tcp", "tcp6"))
    rows = [line.split() for table in tables for line in table]
    inodes = [row[9] for row in rows if row[2].endswith(port) and row[3] == "01"]
    return {it.kind for it in programs if any(has_socket(it.process.pid, n) for n in inodes)}


def strike(members: Members, programs: list[Program], options: argparse.Namespace) -> list[Fault]:
    def outlast() -> None:
        moment = now_ms()
        eventually("all programs go on", lambda: all(it.has_passed(moment) for it in programs))

    nemesis, choices, faults = Nemesis(members, outlast), random.Random(options.seed), list[Fault]()
    # Each kind strikes a leader and a follower before any repeats.
    plan = list(itertools.product(options.kinds, (True, False)))
    rounds = (choices.sample(plan, len(plan)) for _ in itertools.count())
    outlast()
    for kind, is_at_leader in itertools.islice(
        itertools.chain.from_iterable(rounds), options.faults
    ):
        member = (members.leader() + (0 if is_at_leader else choices.choice([1, 2]))) % MEMBERS
        struck = connected_to(members.addresses[member], programs)
        time.sleep(choices.uniform(0, 0.1))
        began = now_ms()
        nemesis.inject(kind, member)
        members.await_all()
        outlast()
        faults.append(Fault(kind, is_at_leader, began, now_ms(), struck))
        role, seconds = "leader" if is_at_leader else "follower", (now_ms() - began) / 1000
        print(f"fault {len(faults)}: {kind} at the {role} m{member}, {seconds:.1f} s", flush=True)
        if any(it.process.poll() is not None for it in programs):
            break
    return faults


def stored(members: Members, name: str) -> tuple[int, int]:
    key = b64encode(f"{name}.count".encode()).decode()
    (pair,) = members.post(0, "/v3/kv/range", {"key": key})["kvs"]
    return int(b64decode(pair["value"])), int(pair["version"])


def foreign_cpu_seconds() -> float:
    """Of all processes but this one and its children that have ended."""
    ticks = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    own = (resource.getrusage(it) for it in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    busy = (sum(ticks) - ticks[3] - ticks[4]) / os.sysconf("SC_CLK_TCK")
    return busy - sum(it.ru_utime + it.ru_stime for it in own)


def print_waits(programs: Sequence[Program], faults: Sequence[Fault]) -> None:
    all_waits = list(waits(it for program in programs for it in program.increments))
    longest = [{it.kind: 0 for it in programs} for _ in faults]
    for wait in (it for it in all_waits if it.ms > 20):
        for row, fault in zip(longest, faults, strict=True):
            if fault.overlaps(wait):
                row[wait.program] = max(row[wait.program], wait.ms)

    def line(title: str, cells: Sequence[object]) -> None:
        print(f"{title:<26}", *(f"{it:>8}" for it in cells))

    line("longest wait in ms", [it.kind for it in programs])
    for kind, is_at_leader in sorted({(it.kind, it.is_at_leader) for it in faults}):
        chosen = [(it.kind, it.is_at_leader) == (kind, is_at_leader) for it in faults]
        rows = list(itertools.compress(longest, chosen))
        title = f"{len(rows)} {kind}, {'leader' if is_at_leader else 'follower'}"
        line(title, [max(row[it.kind] for row in rows) for it in programs])
    line("increments", [len(it.increments) for it in programs])
    line("faults while connected", [sum(it.kind in f.struck for f in faults) for it in programs])


def run(folder: Path, options: argparse.Namespace) -> int:
    commands = {kind: build(kind, folder) for kind in options.programs}
    began, cpu_before = time.monotonic(), foreign_cpu_seconds()
    with (folder / "members.log").open("w") as log, Members(folder, log) as members:
        for member in range(MEMBERS):
            members.start(member)
        members.await_all()
        programs: list[Program] = []
        try:
            for kind, command in commands.items():
                # Together, the runtimes would starve each other at their start.
                programs.append(Program(kind, command, members, folder / f"{kind}.log"))
                eventually(f"{kind} starts", lambda: programs[-1].has_passed(0))
            faults = strike(members, programs, options)
        except AssertionError as standstill:
            print(f"the run ends early, {standstill}")
            return VIOLATED
        for program in programs:
            program.stop()
        errors = [failure for it in programs if (failure := it.failure())]
        done = [it for program in programs for it in program.increments]
        counters = {name: stored(members, name) for name in {it.name for it in done}}
    foreign_cores = (foreign_cpu_seconds() - cpu_before) / (time.monotonic() - began)
    is_busy = (os.cpu_count() or 1) - foreign_cores < LEAST_FREE_CORES

    wrong = list(miscounts(done, counters, [it.pending for it in programs if it.pending]))
    long = list(late(waits(done), faults))
    print_waits(programs, faults)
    for rule, breaches in (("exactly once", wrong), ("no error", errors), ("waits", long)):
        print(f"{rule}: {f'{len(breaches)} violations' if breaches else 'holds'}")
        print("".join(f"  {it}\n" for it in breaches[:20]), end="")
    print(f"other programs have used {foreign_cores:.1f} cores")
    if not wrong and options.excuse_busy_machine and is_busy and (errors or long):
        print("left out: the timeouts and waits of the counters, because the machine was busy")
        return PASSED
    if wrong or errors:
        return VIOLATED
    if faults and not any(it.struck for it in faults):
        raise NoEffectError("no fault has struck a program")
    return LATE if long else PASSED


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--faults", type=int, default=10, help="10 has each kind at each role")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="of faults")
    parser.add_argument(
        "--programs", nargs="+", choices=[*COMMANDS, "command"], default=[*CLIENTS, "command"]
    )
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    parser.add_argument(
        "--excuse-busy-machine", action="store_true", help="on a busy one, judge only the counts"
    )
    options = parser.parse_args()
    # Ends the members too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="counters-"))
    print(f"seed {options.seed}; the logs are in {folder}, which stays unless all is well")
    try:
        code = run(folder, options)
    except NoEffectError as error:
        print(f"invalid: {error}")
        return INVALID
    if code == PASSED:
        shutil.rmtree(folder)
    return code


if __name__ == "__main__":
    sys.exit(main())
