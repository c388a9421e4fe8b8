"""With each guide's shutdown, a deployment repeats no job. Without a drain, it does.

The guide links to the program under its heading "Shut down". Each instance calls `once` for the ids
1, 2, 3 and so on. A row of `GUIDES` supplies the two placeholders of the program:

next_job()   returns the next of these ids
work(id)     prints "begun ID", sleeps for half a second, and prints "ended ID"; it flushes both
"""

import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import CLIENTS, ROOT, TARGET
from inbox import PATIENCE, eventually
from installations import JAVA_FLAGS
from test_manual import example, go_module
from test_node import NODE, TOOLS

INSTANCES = 3

Command = Sequence[str | Path]


@dataclass(frozen=True)
class Guide:
    # The program's path in docs/examples.
    path: str
    # Completes the program in a folder, and returns what starts it.
    build: Callable[[str, Path], Command]
    # The program's close, and one that stops all work at once.
    close: str
    abrupt_close: str
    exit_code: int = 0

    def code(self) -> str:
        return example(self.path)


THREADS_JOBS = """import itertools, time
ids = itertools.count(1)
def next_job():
    return str(next(ids))
def work(id):
    print("begun", id, flush=True)
    time.sleep(0.5)
    print("ended", id, flush=True)
"""
ASYNCIO_JOBS = """import asyncio, itertools
ids = itertools.count(1)
async def next_job():
    return str(next(ids))
async def work(id):
    print("begun", id, flush=True)
    await asyncio.sleep(0.5)
    print("ended", id, flush=True)
"""
GO_JOBS = """package main
import ("context"; "fmt"; "time")
var last int
func nextJob() string { last++; return fmt.Sprint(last) }
func work(_ context.Context, id string) error {
    fmt.Println("begun", id)
    time.Sleep(time.Second / 2)
    fmt.Println("ended", id)
    return nil
}
"""
JAVA_JOBS = """
class Jobs {
  static int last;
  static String nextJob() { return String.valueOf(++last); }
  static void work(String id) throws InterruptedException {
    System.out.println("begun " + id);
    Thread.sleep(500);
    System.out.println("ended " + id);
  }
}
"""
NODE_JOBS = """
let last = 0;
const nextJob = () => String(++last);
async function work(id) {
  console.log("begun", id);
  await new Promise((done) => setTimeout(done, 500));
  console.log("ended", id);
}
"""
# The JVM ends with 128 plus the number of SIGTERM.
JAVA_EXIT_CODE = 143


def python(jobs: str) -> Callable[[str, Path], Command]:
    def build(code: str, folder: Path) -> Command:
        (folder / "service.py").write_text(code)
        (folder / "jobs.py").write_text(jobs)
        path = f"PYTHONPATH={ROOT}/clients/python/src"
        return ["env", path, sys.executable, folder / "service.py"]

    return build


def go(code: str, folder: Path) -> Command:
    go_module(folder)
    (folder / "main.go").write_text(code)
    (folder / "jobs.go").write_text(GO_JOBS)
    subprocess.run(["go", "build", "-o", "service"], cwd=folder, check=True)
    return [folder / "service"]


def java(code: str, folder: Path) -> Command:
    (source := folder / "Service.java").write_text(code + JAVA_JOBS)
    path = ("--class-path", f"{TARGET}/clients/java/driver:{folder}")
    subprocess.run(["javac", *(f"-J{it}" for it in JAVA_FLAGS), *path, source], check=True)
    return ["java", *JAVA_FLAGS, *path, "Service"]


def node(code: str, folder: Path) -> Command:
    (folder / "node_modules").mkdir()
    (folder / "node_modules/holdfast-client").symlink_to(TOOLS / "package")
    (source := folder / "service.mjs").write_text(NODE_JOBS + code)
    return [NODE, source]


JAVA_ABRUPT_CLOSE = "() -> hf.closeAfter(java.time.Duration.ZERO)"
GUIDES = {
    "threads": Guide("python/shutdown.py", python(THREADS_JOBS), ".close()", ".close(drain=0)"),
    "asyncio": Guide(
        "python/shutdown_asyncio.py", python(ASYNCIO_JOBS), ".close()", ".close(drain=0)"
    ),
    "go": Guide("go/shutdown/main.go", go, ".Close()", ".CloseAfter(0)"),
    "java": Guide(
        "java/Service.java", java, "hf::close", JAVA_ABRUPT_CLOSE, exit_code=JAVA_EXIT_CODE
    ),
    "node": Guide("node/shutdown.mjs", node, ".close()", ".close({ drainMs: 0 })"),
}


class Instance:
    def __init__(self, cluster: Cluster, command: Command, log: Path) -> None:
        self._log = log
        log.touch()
        self.process = cluster.spawn("sh", "-c", 'exec "$@" > "$0"', log, *command)

    def jobs(self, event: str) -> list[str]:
        return re.findall(rf"^{event} (\d+)\n", self._log.read_text(), re.M)

    def is_working(self) -> bool:
        return len(self.jobs("begun")) > len(self.jobs("ended"))


def deploy(cluster: Cluster, folder: Path, guide: Guide, code: str) -> list[str]:
    """Replaces each instance in turn, and returns the ids of the jobs that have begun twice."""
    command, instances = guide.build(code, folder), []

    def begun() -> list[str]:
        return [job for it in instances for job in it.jobs("begun")]

    def start() -> None:
        instances.append(Instance(cluster, command, folder / f"{len(instances)}.log"))

    def await_new_job() -> None:
        earlier = set(begun())
        eventually("a new job begins", lambda: set(begun()) - earlier)

    for _ in range(INSTANCES):
        start()
    old, stopped_at_work = instances.copy(), 0
    while old:
        # An instance that has queued has also installed its handler.
        eventually("all queue", lambda: len(cluster.places("billing/invoices")) == INSTANCES)
        await_new_job()
        leaving = max(old, key=Instance.is_working)
        leaving.process.terminate()
        stopped_at_work += leaving.is_working()
        code_of_exit = leaving.process.wait(PATIENCE.get())
        # An abrupt close may make the program fail.
        assert code_of_exit == guide.exit_code or code != guide.code()
        old.remove(leaving)
        start()
    # An instance reaches a new id only when all earlier ones have succeeded.
    await_new_job()
    assert stopped_at_work, "no signal has met a running job"
    return [job for job, count in Counter(begun()).items() if count > 1]


@pytest.fixture(params=[it for it in CLIENTS if it in GUIDES])
def guide(request: pytest.FixtureRequest) -> Guide:
    return GUIDES[request.param]


def test_a_deployment_repeats_no_job(single: Cluster, tmp_path: Path, guide: Guide) -> None:
    assert not deploy(single, tmp_path, guide, guide.code())


def test_an_abrupt_close_repeats_jobs(single: Cluster, tmp_path: Path, guide: Guide) -> None:
    code = guide.code().replace(guide.close, guide.abrupt_close)
    assert code != guide.code()
    assert deploy(single, tmp_path, guide, code)
