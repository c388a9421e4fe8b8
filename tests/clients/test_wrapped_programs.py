"""While the lock is safe, real programs do under `holdfast lock` what they do without it.

Each case is a line that a user types into bash, and what the user does next. The line runs twice:
its `run` is once nothing, and once `holdfast lock`. Both times it must have the case's exit code,
and leave the case's words in the file `notes`. Work waits for the file `go`, so no speed matters.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

from cluster import Cluster, await_listener, free_port
from drivers import PROGRAM
from inbox import PATIENCE, eventually
from postgres import postgres, query
from servers import private_folder
from terminal import Terminal, terminal

CTRL_C = "\x03"

FILES = {
    "run": '#!/bin/sh\necho $$ > pid\nexec $WRAPPER "$@"\n',
    # Unlike a shell, Python dies of Ctrl-C at every moment.
    "work": """#!/usr/bin/env python3
import signal, sys, work
signal.signal(signal.SIGINT, signal.SIG_DFL)
work.work(*sys.argv[1:])
""",
    "work.py": """
import pathlib, time
def work(name="work"):
    pathlib.Path(f"{name}.begun").touch()
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
    with open("notes", "a") as notes:
        print(name, file=notes)
def wsgi(request, respond):
    work()
    respond("200 OK", [])
    return [b"answered\\n"]
""",
    "ask": '#!/bin/sh\necho "Who is there?"\nread -r name\necho "$name" >> notes\n',
    "site.yml": """
- hosts: localhost
  gather_facts: false
  tasks:
    - pause: {prompt: "Drop the old tables?"}
      register: question
    - raw: echo answer={{ question.user_input }} >> notes
""",
    "tasks.py": """
import celery, work
folders = dict.fromkeys(["data_folder_in", "data_folder_out"], "queue")
app = celery.Celery(broker="filesystem://", broker_transport_options=folders)
bill = app.task(name="bill")(work.work)
""",
    "nginx.conf": """
daemon off; pid nginx.pid; error_log stderr notice; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:PORT; return 200 "answered\\n"; }
}
""",
    # make exits with 2 if a recipe dies of Ctrl-C before make has handled it.
    "Makefile": """
all: left right
left right:
\t@trap 'while [ -e $@ ]; do sleep 0.05; done; exit 1' INT; touch $@; ./work $@
""",
    "rollback.sh": """
trap 'echo rolling back; ./work rollback; exit 3' INT
./work
""",
    "steps.sh": """
trap 'echo trapped >> notes; exit 4' TERM HUP
./work step
./work next
""",
    "hosts.sh": 'for host in a b; do run ./work "$host"; done; echo continued >> notes\n',
}


@dataclass
class Scene:
    terminal: Terminal
    folder: Path
    port: int
    variables: dict[str, str]
    stack: ExitStack


Step = Callable[[Scene], object]


def shows(pattern: str) -> Step:
    return lambda scene: scene.terminal.shows(pattern)


def types(keys: str) -> Step:
    return lambda scene: scene.terminal.type(keys)


def insists(keys: str, pattern: str) -> Step:
    """For a program that discards what is typed just after its prompt."""

    def is_answered(scene: Scene) -> object:
        scene.terminal.type(keys)
        return scene.terminal.find(pattern, 2)

    return lambda scene: eventually(pattern, lambda: is_answered(scene))


def sends(number: signal.Signals) -> Step:
    return lambda scene: os.kill(int((scene.folder / "pid").read_text()), number)


def begins(name: str = "work") -> Step:
    return lambda scene: eventually(f"{name} begins", (scene.folder / f"{name}.begun").exists)


def go(scene: Scene) -> None:
    # This is the time in which a wrong signal does its harm.
    time.sleep(1)
    (scene.folder / "go").touch()


def requests(scene: Scene) -> None:
    await_listener(scene.port)
    curl = f"curl --silent --noproxy '*' --max-time {PATIENCE.get()} 127.0.0.1:{scene.port}"
    scene.stack.enter_context(subprocess.Popen(f"{curl} >> notes", shell=True, cwd=scene.folder))


def is_answered(scene: Scene) -> None:
    scene.stack.close()


def sleeps_in_postgres(scene: Scene) -> None:
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    eventually("the query runs", lambda: query(scene.variables, sleeping))


@dataclass(frozen=True)
class Case:
    line: str
    steps: list[Step]
    code: int = 0
    # In the order of the alphabet.
    notes: str = ""
    grace: str = "10m"


TERM, HUP, QUIT = sends(signal.SIGTERM), sends(signal.SIGHUP), sends(signal.SIGQUIT)
ANSWER = [shows("Who is there"), types("alice\n")]
ANSIBLE = "run ansible-playbook --inventory localhost, --connection local site.yml"
CONFIRM = [shows("Drop the old tables"), insists("sure\r", r"TASK \[raw")]
CELERY = "mkdir queue; python3 -c 'import tasks; tasks.bill.delay()'; "
CELERY += "run celery --app tasks worker --concurrency 1 --without-mingle --without-gossip"
GUNICORN = "run gunicorn --bind 127.0.0.1:$PORT --timeout 600 --graceful-timeout 600 work:wsgi"
NGINX = "run nginx -p . -e stderr -c nginx.conf"
SERVES = [shows("start worker process "), requests, is_answered]
PSQL = "psql --no-psqlrc --no-align --tuples-only --output notes"
SELECT = [shows("postgres=#"), types("SELECT 'selected';\n"), shows("postgres=#"), types("\\q\n")]
SU = "run su nobody --shell /bin/sh -- ./ask"
MAKE, BOTH = "run make --jobs 2", [begins("left"), begins("right")]
PAGE = [shows(r"\b23\r\n"), types(" "), shows(r"\b46\r\n"), types("q")]

CASES = {
    "ansible-prompt": Case(ANSIBLE, CONFIRM, notes="answer=sure"),
    "ansible-prompt-in-a-pipe": Case(f"{ANSIBLE} | tee log", CONFIRM, notes="answer=sure"),
    "ansible-ctrl-c": Case(
        ANSIBLE,
        [shows("Drop the old tables"), go, types(CTRL_C), shows("to abort"), insists("a", "abort")],
        code=2,
    ),
    "celery-term": Case(CELERY, [begins(), TERM, shows("Warm shutdown"), go], notes="work"),
    "celery-ctrl-c": Case(
        CELERY, [begins(), types(CTRL_C), shows("Warm shutdown"), go], code=1, notes="work"
    ),
    "gunicorn-term": Case(
        GUNICORN, [requests, begins(), TERM, shows("signal: term"), go], notes="answered work"
    ),
    "gunicorn-hup": Case(
        GUNICORN,
        [requests, begins(), HUP, shows("Hang up"), go, is_answered, TERM],
        notes="answered work",
    ),
    "nginx-term": Case(NGINX, [*SERVES, TERM], notes="answered"),
    "nginx-hup-and-quit": Case(NGINX, [*SERVES, HUP, *SERVES, QUIT], notes="answered answered"),
    "nginx-ctrl-c": Case(NGINX, [*SERVES, types(CTRL_C)], notes="answered"),
    "psql-prompt": Case(f"run {PSQL}", SELECT, notes="selected"),
    "psql-ctrl-c": Case(
        f"run {PSQL}",
        [
            *(shows("postgres=#"), types("SELECT pg_sleep(600);\n"), sleeps_in_postgres),
            *(types(CTRL_C), shows("canceling statement"), go, *SELECT),
        ],
        notes="selected",
        grace="100ms",
    ),
    "runuser-prompt": Case(f"run runuser --user nobody -- {PSQL}", SELECT, notes="selected"),
    "su-prompt": Case(SU, ANSWER, notes="alice"),
    "su-prompt-in-a-pipe": Case(f"sh -c '{SU} | cat'", ANSWER, notes="alice"),
    "timeout-prompt": Case("run timeout 10m ./ask", ANSWER, notes="alice"),
    "timeout-term": Case("run timeout 10m ./work", [begins(), TERM], code=143),
    "timeout-ctrl-c": Case("run timeout 10m ./work", [begins(), types(CTRL_C)], code=130),
    "make-ctrl-c": Case(MAKE, [*BOTH, types(CTRL_C), shows("Deleting file")], code=130),
    "make-term": Case(MAKE, [*BOTH, TERM, shows("Deleting file")], code=143),
    "make-hup": Case(MAKE, [*BOTH, HUP, go], code=129, notes="left right"),
    "xargs-ctrl-c": Case(
        "echo left right | run xargs -n 1 -P 2 ./work", [*BOTH, types(CTRL_C)], code=130
    ),
    "sh-prompt-in-a-substitution": Case("x=$(run sh -c './ask >&2')", ANSWER, notes="alice"),
    "flock-prompt": Case("run flock file ./ask", ANSWER, notes="alice"),
    "less-prompt": Case("seq 1000 > text; run less text", PAGE),
    "less-after-a-pipe": Case(
        "run sh -c 'seq 1000; ./work' | less", [begins(), *PAGE[:-1], go, PAGE[-1]], notes="work"
    ),
    "less-after-a-pipe-in-a-script": Case("sh -c 'run seq 1000 | less'", PAGE),
    "python-ctrl-c": Case(
        "run python3 -q",
        [shows(">>>"), insists(CTRL_C, "KeyboardInterrupt"), go, types("exit(5)\n")],
        code=5,
        grace="100ms",
    ),
    "bash-prompt": Case(
        "run bash --norc", [shows("ended"), types("./ask; exit\n"), *ANSWER], notes="alice"
    ),
    "bash-trap-ctrl-c": Case(
        "run bash rollback.sh",
        [begins(), types(CTRL_C), begins("rollback"), go],
        code=3,
        notes="rollback",
        grace="100ms",
    ),
    "bash-trap-ctrl-c-in-a-pipe": Case(
        "true | run bash rollback.sh",
        [begins(), types(CTRL_C), begins("rollback"), go],
        code=3,
        notes="rollback",
        grace="100ms",
    ),
    "bash-trap-term": Case("run bash steps.sh", [begins("step"), TERM, go], 4, "step trapped"),
    "bash-trap-hup": Case("run bash steps.sh", [begins("step"), HUP, go], 4, "step trapped"),
    "bash-calls-it-ctrl-c": Case("bash hosts.sh", [begins("a"), types(CTRL_C)], code=130),
    "dash-calls-it-ctrl-c": Case("dash hosts.sh", [begins("a"), types(CTRL_C)], code=130),
}


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with Cluster(members=1) as cluster:
        yield cluster


def observe(case: Case, variables: dict[str, str]) -> tuple[int, str]:
    """Returns the exit code and the notes."""
    with private_folder() as folder, ExitStack() as stack:
        port = free_port()
        for name, text in (FILES | {"notes": ""}).items():
            (folder / name).write_text(text.replace("PORT", str(port)))
            (folder / name).chmod(0o777)
        own = {"PATH": f"{folder}:{os.environ['PATH']}:/usr/sbin", "PORT": str(port)}
        with terminal(folder, variables | own | {"LC_ALL": "C.UTF-8"}) as opened:
            opened.type(f"{case.line}\n")
            scene = Scene(opened, folder, port, variables, stack)
            for step in case.steps:
                step(scene)
            code = opened.exit_code()
            stack.close()
            return code, " ".join(sorted((folder / "notes").read_text().split()))


@pytest.mark.parametrize("name", CASES)
def test_the_wrapper_is_invisible(shared: Cluster, name: str) -> None:
    case = CASES[name]
    if name.startswith(("su-", "runuser-")) and os.geteuid() != 0:
        pytest.skip("only root changes the user without a password")
    with ExitStack() as stack:
        variables = shared.variables | (
            stack.enter_context(postgres()) if PSQL in case.line else {}
        )
        for wrapper in ("", f"{PROGRAM} lock {uuid4().hex} --ttl=1h --grace={case.grace} --"):
            seen = observe(case, variables | {"WRAPPER": wrapper})
            assert seen == (case.code, case.notes), wrapper or "without the wrapper"
