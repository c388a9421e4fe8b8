"""The Python library in the real frameworks, and with the oldest dependencies that it allows."""

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.error import HTTPError

import pytest

from cluster import Cluster, await_listener, free_port, urlopen
from drivers import ROOT, TARGET
from inbox import PATIENCE, eventually
from test_manual import blocks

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


def start_uwsgi(cluster: Cluster, folder: Path, at_import: str, *flags: str) -> int:
    """Starts Debian's uWSGI, and returns its port. The file `log` has its output."""
    if not shutil.which("uwsgi_python3"):
        pytest.skip("needs uWSGI")
    app = """
    def application(_, respond):
        body = b"%d" % count()
        respond("200 OK", [("Content-Length", str(len(body)))])
        return [body]
    """
    (folder / "app.py").write_text(COUNT + at_import + textwrap.dedent(app))
    port, path = free_port(), f"{SOURCE}:{sysconfig.get_path('purelib')}"
    server = ["uwsgi_python3", "--master", "--processes=2", "--need-app", f"--logto={folder}/log"]
    server += [f"--http-socket=127.0.0.1:{port}", f"--wsgi-file={folder}/app.py", *flags]
    (folder / "log").touch()
    # Python looks for its own files beside the first `python3` on the path.
    cluster.spawn(*server, PYTHONPATH=path, PATH="/usr/bin:/bin")
    return port


@pytest.mark.parametrize("is_lazy", [False, True])
def test_uwsgi_forks_no_thread_of_the_client(
    single: Cluster, tmp_path: Path, is_lazy: bool
) -> None:
    at_import = """
import os, uwsgi
assert uwsgi.worker_id() or len(os.listdir("/proc/self/task")) == 1, "a worker could hang"
"""
    port = start_uwsgi(single, tmp_path, at_import, "--enable-threads", *["--lazy-apps"] * is_lazy)
    assert answers(port) == list(range(40))
    single.await_places("counter", 0)


@pytest.mark.parametrize(
    ("flags", "at_import", "cure"),
    [([], "", "--enable-threads"), (["--enable-threads"], "count()", "--lazy-apps")],
)
def test_uwsgi_is_refused_with_the_cure(
    single: Cluster, tmp_path: Path, flags: list[str], at_import: str, cure: str
) -> None:
    start_uwsgi(single, tmp_path, at_import, *flags)
    log, ending = tmp_path / "log", r"Unsupported: .*\n|WSGI app 0"
    eventually("the import has ended", lambda: re.search(ending, log.read_text()))
    if not flags and "threads support enabled" in log.read_text():
        pytest.skip("from 2.0.27 on, uWSGI always runs threads")
    assert cure in re.findall(ending, log.read_text())[0]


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


def test_the_log_of_a_service_shows_both_sides_of_a_deadlock(
    single: Cluster, tmp_path: Path
) -> None:
    app = f"""
    import asyncio, logging, threading, fastapi, holdfast_client.aio
    logging.basicConfig(filename="{tmp_path}/log")
    app, both = fastapi.FastAPI(), threading.Barrier(2)
    hf, tasks = holdfast_client.connect(ttl=60), holdfast_client.aio.Client(ttl=60)
    @app.get("/pay")
    def pay():
        with hf.lock("account/1"):
            both.wait()
            with hf.lock("account/2"):
                pass
    @app.get("/refund")
    async def refund():
        async with tasks.lock("account/2"):
            await asyncio.to_thread(both.wait)
            async with tasks.lock("account/1"):
                pass
    """
    port, log = free_port(), tmp_path / "log"
    start(single, tmp_path, app, command=f"-m uvicorn --port {port} app:app")
    await_listener(port)
    for handler in ("pay", "refund"):
        caller = single.enter_context(closing(HTTPConnection("127.0.0.1", port)))
        caller.request("GET", f"/{handler}")
    eventually("both have logged", lambda: log.read_text().count("still waiting") == 2)
    print(log.read_text())
    line = r"for '(.*?)' after 30 s; .* is held by .*; this caller holds '(.*?)'; it waits in (\w+)"
    assert sorted(re.findall(line, log.read_text())) == [
        ("account/1", "account/2", "refund"),
        ("account/2", "account/1", "pay"),
    ]


@pytest.mark.parametrize("is_inside_a_transaction", [False, True])
def test_the_guides_view_for_django_commits_under_its_lock(
    single: Cluster, tmp_path: Path, is_inside_a_transaction: bool
) -> None:
    (view,) = [it for it in blocks("python", ROOT / "docs/guide/python.md") if "django" in it]
    if is_inside_a_transaction:
        view = view.replace("@transaction.non_atomic_requests\n", "")
    project = f"""
    import django.conf, django.core.wsgi, django.urls, holdfast_client
    from django.db import connection, models
    database = dict(ENGINE="django.db.backends.sqlite3", NAME="{tmp_path}/db", ATOMIC_REQUESTS=True)
    django.conf.settings.configure(
        DATABASES=dict(default=database), ROOT_URLCONF="app", ALLOWED_HOSTS=["*"], SECRET_KEY="-"
    )
    app, hf = django.core.wsgi.get_wsgi_application(), holdfast_client.Client(ttl=60, timeout=60)
    class Account(models.Model):
        balance = models.IntegerField()
        class Meta:
            app_label = "bank"
    with connection.schema_editor() as schema:
        schema.create_model(Account)
    Account.objects.create(pk=1, balance=400)
    connection.close()
    """
    routes = 'urlpatterns = [django.urls.path("<int:number>", withdraw)]'
    port = free_port()
    command = f"-m gunicorn --preload -w 2 --threads 4 -b 127.0.0.1:{port} app:app"
    start(single, tmp_path, project, view, routes, command=command)
    await_listener(port)

    def withdraw(_: int) -> int:
        with urlopen(f"http://127.0.0.1:{port}/1", timeout=PATIENCE.get()) as answer:
            return int(json.load(answer)["balance"])

    if is_inside_a_transaction:
        with pytest.raises(HTTPError, match="500"):
            withdraw(0)
        return
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(withdraw, range(40))) == list(range(0, 400, 10))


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
