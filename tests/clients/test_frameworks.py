"""The Python library in the real frameworks, and with the oldest dependencies that it allows."""

import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import Cluster, await_listener, free_port, urlopen
from drivers import ROOT, TARGET
from inbox import PATIENCE, eventually

SOURCE = ROOT / "clients/python/src"
COUNT = """
import time, holdfast_client
hf = holdfast_client.connect(ttl=60, timeout=60)

@hf.locked("counter")
def count():
    number = int(hf.current().get("count") or 0)
    time.sleep(0.01)
    hf.current().put("count", str(number + 1))
    return number
"""


@pytest.fixture
def secure() -> Iterator[Cluster]:
    with Cluster(members=1, tls=True) as cluster:
        yield cluster


def start(
    cluster: Cluster, folder: Path, *parts: str, command: str = "-m app", path: str = ""
) -> subprocess.Popen[str]:
    (folder / "app.py").write_text("\n".join(map(textwrap.dedent, parts)))
    return cluster.spawn(
        sys.executable,
        *command.split(),
        PYTHONPATH=f"{folder}:{SOURCE}:{path or folder}",
        HOME=str(folder),
    )


def answers(port: int) -> list[int]:
    def get(_: int) -> int:
        with urlopen(f"http://127.0.0.1:{port}", timeout=PATIENCE.get()) as answer:
            return int(answer.read())

    await_listener(port)
    with ThreadPoolExecutor(8) as pool:
        return sorted(pool.map(get, range(40)))


@pytest.mark.parametrize("flags", ["--preload", "-k gevent", "-k gevent --preload"])
def test_gunicorn(secure: Cluster, tmp_path: Path, flags: str) -> None:
    app = """
    def app(_, respond):
        respond("200 OK", [])
        return [b"%d" % count()]
    """
    port = free_port()
    start(
        secure,
        tmp_path,
        COUNT,
        app,
        command=f"-m gunicorn -w 2 -b 127.0.0.1:{port} {flags} app:app",
    )
    assert answers(port) == list(range(40))


def test_fastapi_keeps_a_permit_for_each_request(single: Cluster, tmp_path: Path) -> None:
    app = """
    from fastapi import Depends, FastAPI
    app, permits = FastAPI(), hf.semaphore("permits", 3)
    def permit():
        with permits as held:
            yield held
    @app.get("/")
    def serve(held=Depends(permit)):
        number = count()
        held.check()
        return number
    """
    port = free_port()
    start(single, tmp_path, COUNT, app, command=f"-m uvicorn --no-access-log --port {port} app:app")
    assert answers(port) == list(range(40))
    single.await_places("permits", 0)


def test_celery_prefork_with_a_time_limit(single: Cluster, tmp_path: Path) -> None:
    (queue := tmp_path / "queue").mkdir()
    app = f"""
    import celery
    app = celery.Celery(broker="filesystem://")
    app.conf.broker_transport_options = dict(
        data_folder_in="{queue}", data_folder_out="{queue}", control_folder="{tmp_path}"
    )
    @app.task(soft_time_limit=1)
    def hang():
        with hf.lock("counter"):
            time.sleep(600)
    counting = app.task(count)
    for task in [hang, *[counting] * 6]:
        task.delay()
    """
    start(
        single,
        tmp_path,
        COUNT,
        app,
        command="-m celery -q -A app worker -c 2 --max-tasks-per-child 2",
    )
    eventually(
        "all tasks have run", lambda: single.etcdctl("get", "count").split() == ["count", "6"]
    )
    single.await_places("counter", 0)


@pytest.mark.parametrize("patch", ["", "import gevent.monkey; gevent.monkey.patch_all()"])
@pytest.mark.alone
def test_calls_that_keep_the_gil_for_a_tenth_of_the_ttl(
    secure: Cluster, tmp_path: Path, patch: str
) -> None:
    app = """
    import ctypes, time, holdfast_client
    with holdfast_client.connect(ttl=10, timeout=60).lock("a") as held:
        # The calls begin at the worst moment, just before a renewal.
        time.sleep(2.4)
        for _ in range(15):
            ctypes.PyDLL(None).sleep(1)
            held.check()
    """
    assert start(secure, tmp_path, patch, app).wait() == 0


def test_forks_with_the_oldest_dependencies(secure: Cluster, tmp_path: Path) -> None:
    oldest = TARGET / "clients/venv/oldest"
    least = re.search(r'"h2>=([\d.]+)', (SOURCE.parent / "pyproject.toml").read_text())[1]
    app = f"""
    import asyncio, h2, multiprocessing, subprocess, sys
    assert h2.__version__ == "{least}.0" and "grpc" not in sys.modules
    async def take():
        async with holdfast_client.aio.Client(ttl=600).lock("child"):
            count()
    with hf.lock("parent") as held:
        for _ in range(20):
            subprocess.run("true", preexec_fn=int, check=True)
            child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(take()))
            child.start()
            held.put("large", bytes(200_000))
            child.join(60)
            assert child.exitcode == 0
    assert count() == 20
    """
    assert start(secure, tmp_path, COUNT, app, path=oldest).wait() == 0
