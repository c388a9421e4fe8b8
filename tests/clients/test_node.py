"""The tarball of clients/node in a project outside the checkout, and what is particular to Node.

`.ci/node load` tries the ways to load it.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import CLIENTS, ROOT, TARGET, Call, Driver, lock
from inbox import PATIENCE, eventually, now
from services import REAL_LOGIN, stop_worker_and_standby
from test_manual import blocks, example, run

TOOLS = TARGET / "clients/node"
GUIDE = ROOT / "docs/guide/node.md"
NODE = str(TOOLS / "conda/bin/node")
# tsc does not start without the second.
VARIABLES = {"PATH": f"{TOOLS}/conda/bin:{os.environ['PATH']}", "CONDA_PREFIX": f"{TOOLS}/conda"}
# Seconds.
TTL = 8
SUSPENDED = 100_000

pytestmark = [
    pytest.mark.xdist_group("node"),
    pytest.mark.skipif("node" not in CLIENTS, reason="node is not chosen"),
]

# What the guide's service leaves to its reader. Its listeners follow those of the service.
JOBS = """
function nextJob() { return String(process.env.JOB); }
async function work(_id: string, signal: AbortSignal) {
  const stopping = new Promise((done) => process.once("SIGTERM", done).once("SIGINT", done));
  console.log("working");
  await stopping;
  signal.throwIfAborted();
}
"""
# A question to the name server then lasts longer than the test waits.
SILENT_NAMES = """
ip link set lo up
printf 'nameserver 127.0.0.1\nsearch test\noptions timeout:30 attempts:5\n' > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
exec timeout --signal KILL "$1" "$2" silent_names.mjs "$3"
"""


def tool(folder: Path, *command: str | Path) -> str:
    return subprocess.check_output(command, cwd=folder, env=os.environ | VARIABLES, text=True)


def install(folder: Path, source: Path, *, by_git: bool = False) -> None:
    """Runs a line of the guide in a new project."""
    (folder / "package.json").write_text('{"type": "module", "private": true}')
    (lines,) = blocks("sh", GUIDE)
    (line,) = (it for it in lines.splitlines() if it and ("git+" in it) == by_git)
    tool(folder, "sh", "-c", f"{line.replace('/path/to', str(source))} --offline --no-audit")
    assert [it.name for it in folder.glob("node_modules/[!.]*")] == ["holdfast-client"]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    packed = tmp_path_factory.mktemp("packed") / "missing"
    folder = tmp_path_factory.mktemp("project")
    subprocess.run([ROOT / ".ci/node", "pack", packed], check=True)
    install(folder, packed)
    for name in ("traps.mjs", "silent_names.mjs"):
        shutil.copy(Path(__file__).with_name("callers") / name, folder)
    return folder


@pytest.mark.manual
def test_the_guide_runs_as_printed(single: Cluster, project: Path) -> None:
    """All examples are also checked against the package's types."""
    start = 'import { connect } from "holdfast-client";\nawait using hf = await connect();\n'
    examples = blocks("js", GUIDE, ROOT / "clients/node/README.md") + blocks("ts", GUIDE)
    examples += [example("node/export.test.mjs"), example("node/shutdown.mjs")]
    files = [project / f"example-{number}.ts" for number in range(len(examples))]
    for file, code in zip(files, examples, strict=True):
        whole = code if code.startswith(("import", "//")) else f"{start}{{\n{code}}}\n"
        file.write_text(whole + JOBS if "nextJob" in code else whole)
    options = ["--strict", "--target", "es2022", "--module", "nodenext", "--skipLibCheck"]
    # Most examples are JavaScript, where a caught error has no type.
    options += ["--useUnknownInCatchVariables", "false"]
    types = ["--lib", "es2022,esnext.disposable", "--typeRoots", f"{TOOLS}/node_modules/@types"]
    (whole_service := project / "service.ts").write_text(example("node/service.mjs"))
    tool(project, "tsc", *options, *types, "--types", "node", whole_service, *files)
    programs = [file.with_suffix(".js") for file in files]
    (service,) = (it for it in programs if "nextJob" in it.read_text())
    (test,) = (it for it in programs if "node:test" in it.read_text())
    assert "pass 1" in run(single, project, NODE, test, **REAL_LOGIN)
    output = "".join(run(single, project, NODE, it) for it in programs if it not in (service, test))
    assert "exporting\n" in output
    for line in ("in attempt 1", "billed here", "color is green true", "in slot 0", "token"):
        assert line in output
    stored = single.etcdctl("get", "--prefix", "--keys-only", "").split()
    assert [key.rstrip("0123456789-") for key in stored] == [
        "billing/nightly.once/",
        "config/color",
        "paid/",
    ]
    stop_worker_and_standby(single, NODE, service)


def test_npm_installs_the_tag(single: Cluster, tmp_path: Path) -> None:
    repository, folder = tmp_path / "holdfast", tmp_path / "application"
    tool(tmp_path, "git", "init", "--quiet", repository)
    for name, value in (("name", "test"), ("email", "test@example.invalid")):
        tool(repository, "git", "config", f"user.{name}", value)
    tool(repository, "git", "commit", "--quiet", "--allow-empty", "--message=the sources")
    subprocess.run([ROOT / ".ci/node", "tag", repository], check=True)
    assert tool(repository, "git", "status", "--porcelain") == ""
    folder.mkdir()
    install(folder, tmp_path, by_git=True)
    shutil.rmtree(repository)
    (code,) = blocks("js", ROOT / "clients/node/README.md")
    (folder / "main.js").write_text(code)
    assert "paying with token" in run(single, folder, NODE, "main.js")
    assert (
        tool(folder, NODE, "--print", 'typeof require("holdfast-client").connect') == "function\n"
    )


@pytest.mark.manual
def test_the_service_shares_its_group_with_python_through_kills(
    cluster: Cluster, project: Path
) -> None:
    (program := project / "whole-service.mjs").write_text(example("node/service.mjs"))
    python = cluster.connect("threads")

    def await_color(color: str, shards: int) -> None:
        python.run("put", key="config/color", value=color)
        eventually(
            f"{shards} shards and the leader use {color}",
            lambda: (
                list(python.run("list", key="colors/")["values"].values()).count(color) == shards
                and python.run("get", key="schedule")["value"] == color
            ),
        )

    first = cluster.spawn(NODE, program)
    await_color("red", 4)
    rival = python.start("shards", name="consumers", member="python", count=4)
    for _ in range(2):
        rival.granted()
    cluster.do("kill", member=cluster.leader())
    await_color("green", 2)
    second = cluster.spawn(NODE, program)
    cluster.await_places("consumers/workers", 3)
    first.kill()
    await_color("blue", 2)
    second.terminate()
    assert second.wait(PATIENCE.get()) == 0
    assert not cluster.places("scheduler")


@pytest.mark.parametrize("host", ["member.test", "member"])
def test_a_silent_name_server_delays_no_exit_and_prevents_no_lookup(
    single: Cluster, project: Path, host: str
) -> None:
    isolated = ("unshare", "--map-root-user", "--net", "--mount", "--pid", "--fork")
    command = ("sh", "-ec", SILENT_NAMES, "-", str(PATIENCE.get()), NODE, host)
    assert run(single, project, *isolated, *command) == "closed\n"


def test_the_clock_counts_suspension(project: Path) -> None:
    clock = project / "node_modules/holdfast-client/dist/src/clock.js"
    code = f'import("{clock}").then((it) => console.log(it.systemClock.now()))'
    suspended = ["unshare", "--map-root-user", "--time", f"--boottime={SUSPENDED}", "--fork"]
    before = now()
    assert float(tool(project, *suspended, NODE, "-e", code)) / 1000 > before + SUSPENDED - 1


class Traps:
    """Starts the programs of callers/traps.mjs."""

    def __init__(self, cluster: Cluster, project: Path, folder: Path) -> None:
        self._cluster = cluster
        self._program = str(project / "traps.mjs")
        self._files = {"FINISH": str(folder / "finish"), "PIPE": str(folder / "pipe")}
        os.mkfifo(self._files["PIPE"])
        self.rival = cluster.connect("threads")

    def start(self, mode: str, ttl: int = TTL, **variables: str) -> Call:
        variables = self._cluster.variables | self._files | {"TTL": str(ttl)} | variables
        driver = Driver("node", variables, [NODE, self._program, mode])
        self._cluster.callback(driver.kill)
        return Call(driver, "work")

    def hold(self, mode: str, ttl: int = TTL, **variables: str) -> Call:
        call = self.start(mode, ttl, **variables)
        call.granted()
        return call

    def finish(self) -> None:
        Path(self._files["FINISH"]).touch()


@pytest.fixture
def traps(single: Cluster, project: Path, tmp_path: Path) -> Traps:
    return Traps(single, project, tmp_path)


@pytest.mark.parametrize("mode", ["rows", "pool", "hook"])
def test_a_blocked_loop_or_a_full_pool_costs_no_lock(
    single: Cluster, traps: Traps, mode: str
) -> None:
    (proxy,) = single.proxies()
    held = traps.hold(mode, ETCDCTL_ENDPOINTS=f"localhost:{proxy.port}")
    # New connections then need the address of a name.
    proxy.lead_to(single.endpoints[0])
    traps.rival.acquire(lock(mode), wait=2 * TTL).fails("busy")
    traps.finish()
    held.succeeds()
    traps.rival.hold(lock(mode), wait=0)


def test_a_blocked_loop_sees_its_loss(single: Cluster, traps: Traps) -> None:
    held = traps.hold("rows")
    single.etcdctl("del", "--prefix", "rows/")
    assert "taken away" in held.fails("lost")["message"]


def test_failed_renewals_end_the_work_and_not_the_process(single: Cluster, traps: Traps) -> None:
    held = traps.hold("rows")
    single.do("kill", member=0)
    assert "no renewal" in held.fails("lost")["message"]
    assert held.driver.process.wait(PATIENCE.get()) == 0


def test_the_watchdog_frees_the_lock_of_a_loop_that_is_blocked_for_ever(traps: Traps) -> None:
    held = traps.hold("stuck")
    assert traps.rival.hold(lock("stuck")).token > held.token
    assert held.driver.process.poll() is None


def test_a_leader_loop_outlasts_a_term_that_is_lost_before_it_begins(
    single: Cluster, traps: Traps
) -> None:
    leader = traps.start("candidate")
    single.await_places("candidate", 1)
    single.etcdctl("del", "--prefix", "candidate/")
    time.sleep(1)  # Nothing announces that the worker has received the loss.
    traps.finish()
    leader.granted()
    leader.succeeds()


def test_a_dead_worker_loses_all_holds_at_once(traps: Traps) -> None:
    assert "worker has ended" in traps.hold("orphan", ttl=600).fails("lost")["message"]


def test_an_idle_client_lets_the_process_exit(single: Cluster, traps: Traps) -> None:
    held = traps.hold("idle", ttl=600)
    held.succeeds()
    assert (held.driver.process.wait(PATIENCE.get()), single.places("idle")) == (0, [])


def test_the_text_of_an_object_is_no_name_and_no_id(single: Cluster) -> None:
    driver = single.connect("node")
    for call in (
        driver.acquire(lock("invoice/[object Object]")),
        driver.start("once", name="invoices", run="[object Promise]"),
    ):
        assert "field of the object" in call.fails("invalid")["message"]


def test_the_text_of_a_missing_value_is_no_part_of_a_name_or_id(single: Cluster) -> None:
    driver = single.connect("node")
    for text in ("undefined", "invoice/undefined", "a:NaN:b", "Invalid Date"):
        for call in (driver.acquire(lock(text)), driver.start("once", name="invoices", run=text)):
            assert "in place of a value" in call.fails("invalid")["message"]
    for text in ("undefined-behaviour", "fix/x is undefined", "tenant/null", "NaNoWriMo"):
        job = driver.start("once", name=text, run=text)
        job.granted()
        job.release().succeeds()
