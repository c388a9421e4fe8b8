"""clients/http/with-lock.sh is safe to copy."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import ROOT
from inbox import eventually

WRAPPER = ("bash", ROOT / "clients/http/with-lock.sh")
TTL = 12


def test_it_logs_in_and_reports_only_a_busy_lock_as_busy() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True, tls=True) as cluster:
        password = 'a "sé:cret\\'
        cluster.add_user("app", password, "app/")
        settings = {
            "HOLDFAST_URL": cluster.endpoints[0],
            "HOLDFAST_LOGIN": f"app:{password}",
            "WAIT": "0",
            "CURL_CA_BUNDLE": cluster.state["ca"],
        }

        def code(*words: object, **changed: str) -> int:
            return cluster.spawn(*WRAPPER, *words, **settings | changed).wait()

        assert code("app/a", "true") == 0
        assert code("app/a", *WRAPPER, "app/a", "true") == 75
        assert code("foreign", "true") == code("app/a", "true", HOLDFAST_LOGIN="app:wrong") == 1


def test_it_stops_its_work_when_a_renewal_fails(single: Cluster) -> None:
    (proxy,) = single.proxies()

    def start(name: str, job: str) -> subprocess.Popen[str]:
        return single.spawn(*WRAPPER, name, "sh", "-c", job, HOLDFAST_URL=proxy.url, TTL=str(TTL))

    short = start("short", "echo $HOLDFAST_TOKEN; exit 3")
    assert (int(short.stdout.read()), short.wait(), single.places("short")) == (2, 3, [])
    for name, fault in (
        ("taken", lambda: single.etcdctl("del", "--prefix", "taken")),
        ("cut", proxy.cut),
    ):
        wrapper = start(name, "echo started; sleep 600; echo continued")
        assert wrapper.stdout.readline() == "started\n"
        fault()
        # The output ends only when all processes of the job have.
        assert (wrapper.stdout.read(), wrapper.wait()) == ("", 74)
    assert single.places("cut"), "the lock has expired before the work was stopped"


def test_it_follows_a_password_file(tmp_path: Path) -> None:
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
        job = ["sh", "-c", f"echo; until [ -e {end} ]; do sleep 0.2; done"]
        wrapper = cluster.spawn(*WRAPPER, "app/a", *job, **variables)
        assert wrapper.stdout.readline()
        # It renews within a third of the TTL. Nothing announces that.
        for content in ("", "new"):
            file.write_text(content)
            time.sleep(TTL / 3)
        cluster.holdfast("user", "passwd", "app:new", "--keep-old=2s").check_returncode()
        time.sleep(2 + TTL / 3)
        end.touch()
        assert (wrapper.wait(), cluster.places("app")) == (0, [])


def is_running(pid: int) -> bool:
    return Path(f"/proc/{pid}/exe").exists()


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_no_job_runs_without_the_lock_when_its_wrapper_is_gone(
    single: Cluster, fault: signal.Signals
) -> None:
    # Errors go to a pipe without a reader, as after the end of a CI runner.
    shell = ["bash", "-c", 'exec "$@" 2> >(true)', "bash"]
    # The job reports after a pause, in which the wrapper completes its start.
    job = ["sh", "-c", "sleep 600 & sleep 1; echo $!; wait"]
    variables = {"HOLDFAST_URL": single.endpoints[0], "TTL": str(TTL)}
    wrapper = single.spawn(*shell, *WRAPPER, "a", *job, **variables)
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
