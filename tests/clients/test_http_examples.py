"""The examples in clients/http are safe to copy.

The programs in callers/ take URLS NAME TTL WAIT LOGIN, and print events as a driver does. Their
work returns at `release` and fails at `cancel`. Until then it continues, even after `cancelled`.
"""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster import Cluster, Proxy
from drivers import ROOT, Call, Driver
from inbox import PATIENCE, eventually

EXAMPLES = ROOT / "clients/http"
CALLERS = Path(__file__).with_name("callers")
# These flags make a short run cheaper.
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
TTL = 12
POLL_SECONDS = 10

# One worker runs all these tests, so Java is compiled only once.
pytestmark = pytest.mark.xdist_group("http-examples")


@dataclass
class Callers:
    commands: dict[str, list[str]]

    def start(
        self,
        cluster: Cluster,
        urls: Sequence[str] = (),
        *,
        prefix: str = "",
        ttl: int = 600,
        wait: int = 0,
        login: str = "",
        **variables: str,
    ) -> list[Call]:
        """Starts one in each language, whose name is that of its lock."""
        calls = []
        for language, command in self.commands.items():
            members = ",".join(urls or cluster.endpoints)
            words = [*command, members, prefix + language, str(ttl), str(wait), login]
            driver = Driver(language, {"LC_ALL": "C.UTF-8", **variables}, words)
            cluster.callback(driver.kill)
            calls.append(Call(driver, "work"))
        return calls


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the classes of Java."""
    folder = tmp_path_factory.mktemp("built")
    sources = [EXAMPLES / "HoldfastLock.java", CALLERS / "Caller.java"]
    subprocess.run(["javac", "-d", folder, *sources], check=True)
    return folder


@pytest.fixture
def callers(built: Path) -> Callers:
    node = ["node", str(CALLERS / "caller.mjs")]
    return Callers({"node": node, "java": [*JAVA, "-cp", str(built), "Caller"]})


def granted(calls: list[Call]) -> list[Call]:
    for call in calls:
        call.granted()
    return calls


class AnswerDropper(Proxy):
    """Passes a request on, and closes the connection in place of its answer."""

    def __init__(self, target: str) -> None:
        self.dropped: list[bytes] = []
        super().__init__(target)

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        if source in self.accepted:
            super()._copy(source, sink)
            return
        with suppress(OSError):
            self.dropped.append(source.recv(1 << 16))
            sink.shutdown(socket.SHUT_RDWR)


def test_holders_and_waiters_outlast_a_killed_and_a_silent_member(
    cluster: Cluster, callers: Callers
) -> None:
    leader = cluster.leader()
    victim = (leader + 1) % len(cluster.endpoints)
    silent = cluster.proxy(cluster.endpoints[leader])
    silent.cut()
    first, last = cluster.endpoints[victim], cluster.endpoints[leader]
    holders = granted(callers.start(cluster, [first, silent.url, last], ttl=TTL))
    waiters = callers.start(cluster, [first, last], wait=600)
    for language in callers.commands:
        cluster.await_places(language, 2)
    newest = int(cluster.post("/v3/kv/put", {"key": "eA=="})["header"]["revision"])
    cluster.do("kill", member=victim)
    # Without renewals the holds would end meanwhile, and each waiter must poll again.
    time.sleep(max(TTL, POLL_SECONDS) + 1)
    assert len(silent.accepted) > len(holders + waiters), "it was only asked for its cluster"
    for held, waiter in zip(holders, waiters, strict=True):
        assert not held.seen("cancelled") + waiter.seen("granted")
        assert held.release().succeeds()["result"] == held.token
        assert held.token < waiter.granted()["token"] < newest, "it has lost its place"


def test_a_grant_whose_answer_is_lost_is_found_again(single: Cluster, callers: Callers) -> None:
    dropper = single.enter_context(closing(AnswerDropper(single.endpoints[0])))
    holders = granted(callers.start(single, [dropper.url, *single.endpoints]))
    assert sum(it.startswith(b"HTTP/1.1 200") for it in dropper.dropped) == len(holders)
    for rival in callers.start(single):
        rival.fails("busy")
    for held in holders:
        held.cancel().fails("work")
        assert (held.driver.process.wait(), single.places(held.driver.client)) == (0, [])


def test_a_lasting_refusal_is_not_repeated(single: Cluster, callers: Callers) -> None:
    single.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"})
    for refused in callers.start(single, wait=600):
        refused.fails("no_space")


def test_a_stray_member_is_passed_and_a_replaced_cluster_is_given_up(
    single: Cluster, callers: Callers
) -> None:
    with Cluster(members=1) as other:
        (home,), (foreign,) = single.endpoints, other.endpoints
        first, stray, last = (single.proxy(target) for target in (home, foreign, home))
        urls = [first.url, stray.url, last.url]
        holders = granted(callers.start(single, urls, ttl=TTL))
        for rival in callers.start(single, [foreign, home, home]):
            rival.fails("busy")
        first.lead_to(foreign)
        stray.lead_to(home)
        # The holds would end meanwhile, unless their renewals pass the stray member.
        time.sleep(TTL)
        for held in holders:
            assert not held.seen("cancelled")
        stray.lead_to(foreign)
        last.lead_to(foreign)
        for held in holders:
            held.next("cancelled")
            assert "replaced" in held.release().fails("lost")["message"]
        assert int(other.post("/v3/kv/range", {"key": "AA=="})["header"]["revision"]) == 1


def test_a_lock_that_is_taken_away_is_reported(single: Cluster, callers: Callers) -> None:
    renewing = granted(callers.start(single, ttl=TTL))
    ending = granted(callers.start(single, prefix="long-"))
    single.etcdctl("del", "--prefix", "")
    for held in renewing:
        held.next("cancelled")
    for held in renewing + ending:
        held.release().fails("lost")


def test_work_is_cancelled_before_its_lock_can_expire(single: Cluster, callers: Callers) -> None:
    (proxy,) = single.proxies()
    holders = granted(callers.start(single, [proxy.url], ttl=TTL))
    proxy.cut()
    latecomers = callers.start(single, [proxy.url])

    def have_all_expired() -> bool:
        pairs = single.post("/v3/kv/range", {"key": "AA==", "range_end": "AA=="}).get("kvs", [])
        tokens = {int(pair["create_revision"]) for pair in pairs}
        expired = [held for held in holders if held.token not in tokens]
        assert all(held.seen("cancelled") for held in expired)
        return expired == holders

    eventually("the locks have expired", have_all_expired)
    for call in latecomers:
        call.fails("unavailable")
    proxy.heal()
    for held in holders:
        held.release().fails("lost")


# It awaits each row, but the event loop never turns.
ROWS = """
import { withLock } from "./lock.mjs";
const save = async () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
await withLock({ urls: [process.env.URL], name: "rows", ttl: 6 }, async ({ signal }) => {
  console.log("begins");
  try {
    while (CHECK) await save();
  } finally {
    console.log(Number(process.hrtime.bigint()) / 1e9);
  }
}).catch((error) => console.log(error.code));
"""


@pytest.mark.parametrize("check", ["!signal.aborted", "!signal.throwIfAborted()"])
def test_a_loop_that_starves_the_renewals_stops_before_its_successor_starts(
    single: Cluster, tmp_path: Path, check: str
) -> None:
    shutil.copy(EXAMPLES / "lock.mjs", tmp_path)
    (tmp_path / "rows.mjs").write_text(ROWS.replace("CHECK", check))
    program = single.spawn("node", tmp_path / "rows.mjs", URL=single.endpoints[0])
    assert program.stdout.readline() == "begins\n"
    single.await_places("rows", 0)
    free_at = time.monotonic()
    stopped_at, code = program.communicate(timeout=PATIENCE.get())[0].split()
    assert (float(stopped_at) < free_at, code) == (True, "lost")


def test_a_cancelled_java_task_keeps_its_lock_until_its_work_ends(
    single: Cluster, callers: Callers
) -> None:
    java = Callers({"java": callers.commands["java"]})
    (held,) = granted(java.start(single, ttl=TTL, INTERRUPT_CALLER="yes"))
    held.next("cancelled")
    # Without renewals the lock would be free before this wait is over.
    (rival,) = java.start(single, wait=TTL + 3)
    rival.fails("busy")
    held.release().fails("cancelled")
    assert single.places("java") == []


def test_a_function_logs_in_over_tls(callers: Callers, tmp_path: Path) -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True, tls=True) as cluster:
        password, authority, store = 'a "sé:cret\\', cluster.state["ca"], tmp_path / "trust.p12"
        login, prefix = f"app:{password}", 'app/"é\\'
        cluster.add_user("app", password, "app/")
        keytool = ["keytool", "-importcert", "-noprompt", "-storepass", "changeit"]
        subprocess.run([*keytool, "-file", authority, "-keystore", store], check=True)
        options = f"-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStorePassword=changeit"
        trust = {"NODE_EXTRA_CA_CERTS": authority, "JDK_JAVA_OPTIONS": options}
        for held in granted(callers.start(cluster, prefix=prefix, login=login, **trust)):
            assert cluster.places(prefix + held.driver.client)
            held.release().succeeds()
        for call in callers.start(cluster, prefix=prefix, login="app:wrong", **trust):
            call.fails("unauthenticated")
        for call in callers.start(cluster, prefix=prefix, login=login):
            call.fails("unavailable")


def test_all_examples_follow_a_password_file(callers: Callers, tmp_path: Path) -> None:
    file, end = tmp_path / "password", tmp_path / "end"
    file.write_text('o "l\\d\r\n', encoding="utf-8-sig")
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", 'o "l\\d', "app/")
        variables = {
            "HOLDFAST_URL": cluster.endpoints[0],
            "HOLDFAST_LOGIN": "app",
            "HOLDFAST_PASSWORD_FILE": str(file),
            "TTL": str(TTL),
        }
        holders = granted(callers.start(cluster, prefix="app/", ttl=TTL, login="app", **variables))
        job = ["sh", "-c", f"echo; until [ -e {end} ]; do sleep 0.2; done"]
        wrappers = [
            cluster.spawn(runner, EXAMPLES / script, f"app/{script}", *job, **variables)
            for runner, script in (("bash", "with-lock.sh"), ("node", "with-lock.mjs"))
        ]
        assert all(wrapper.stdout.readline() for wrapper in wrappers)
        # Each renews within a third of the TTL. Nothing announces that.
        for content in ("", "new"):
            file.write_text(content)
            time.sleep(TTL / 3)
        cluster.holdfast("user", "passwd", "app:new", "--keep-old=2s").check_returncode()
        time.sleep(2 + TTL / 3)
        end.touch()
        for held in holders:
            held.release().succeeds()
        assert [wrapper.wait() for wrapper in wrappers] == [0, 0]
        assert cluster.places("app") == []


def is_running(pid: int) -> bool:
    return Path(f"/proc/{pid}/exe").exists()


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
@pytest.mark.parametrize(("runner", "file"), [("bash", "with-lock.sh"), ("node", "with-lock.mjs")])
def test_no_job_runs_without_the_lock_when_its_wrapper_is_gone(
    single: Cluster, runner: str, file: str, fault: signal.Signals
) -> None:
    # Errors go to a pipe without a reader, as after the end of a CI runner.
    shell = ["bash", "-c", 'exec "$@" 2> >(true)', "bash"]
    # The job reports after a pause, in which the wrapper completes its start.
    job = ["sh", "-c", "sleep 600 & sleep 1; echo $!; wait"]
    wrapper = single.spawn(
        *shell, runner, EXAMPLES / file, "a", *job, HOLDFAST_URL=single.endpoints[0], TTL=str(TTL)
    )
    child = int(wrapper.stdout.readline())
    try:
        assert is_running(child)
        os.killpg(wrapper.pid, fault)
        if fault == signal.SIGKILL:
            wrapper.wait()
        else:
            single.etcdctl("del", "--prefix", "a/")
        eventually("the job has ended", lambda: not is_running(child))
        assert fault == signal.SIGSTOP or single.places("a"), "the lock has expired first"
    finally:
        if is_running(child):
            os.kill(child, signal.SIGKILL)
