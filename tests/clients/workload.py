"""What the workloads of tests/faults share: `SCRIPT ENDPOINTS NOTES SEED VARIABLE=VALUE...`.

The variables give clients their authority and login. A script prints one line when its clients have
started. At the end of its input, it prints lines of the record in JSON, with times by the monotonic
clock. It also writes the start and the end of each work to NOTES, as `NAME=TOKEN MICROSECONDS`.
"""

import json
import random
import ssl
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha512
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener
from uuid import NAMESPACE_URL, uuid5

import drivers
from drivers import Call, Driver, Event, lock
from inbox import now

WORK_SECONDS = 0.05
# On a slow machine, the clients work on for at most so long. The runner waits for 90 s.
LONGEST_EXTRA_SECONDS = 45

endpoints = sys.argv[1].split(",")
choices = random.Random(sys.argv[3])
access = dict(argument.split("=", 1) for argument in sys.argv[4:])
stop = threading.Event()
# The kind of client, the lock, its token, and the start and the end of the work.
works: list[tuple[str, str, int, float, float]] = []
# The holder, the start and the end of a long hold, and the report of its loss.
tenures: list[tuple[str, float, float, str | None]] = []

_lines: list[str] = []
_suspended_seconds = now() - time.monotonic()
_reports = sys.stdout
# What the drivers print belongs in the log.
sys.stdout = sys.stderr


def _has_channels(endpoint: str) -> bool:
    """Only a member of 0.9.0 answers 404."""
    tls = ssl.create_default_context(cafile=access.get("ETCDCTL_CACERT"))
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=tls))
    json_type = {"Content-Type": "application/json"}
    try:
        opener.open(Request(f"{endpoint}/holdfast.v1.Channels/Send", b"{}", json_type)).close()
    except HTTPError as refusal:
        return refusal.code != HTTPStatus.NOT_FOUND
    return True


# Shards, Java and Node need members of 0.10.0.
ARE_MEMBERS_NEW = all(map(_has_channels, endpoints))
CLIENTS = [it for it in drivers.CLIENTS if ARE_MEMBERS_NEW or it not in drivers.HTTP_CLIENTS]


def like_users(word: str) -> str:
    """The word with an ending as users' names have it, of a length that the word decides."""
    id = uuid5(NAMESPACE_URL, word)
    endings = [id.hex[:8], str(id), f"prod.eu-west-1.{id}", sha512(id.bytes).hexdigest()]
    return f"{word}-{endings[id.int % len(endings)]}"


def note(call: Call, name: str) -> None:
    """Records the works of a call that has ended. `{}` in the name stands for the shard."""
    started: dict[int | None, Event] = {}
    for event in call.seen("granted", "stopped"):
        shard = event.get("shard")
        if event["event"] == "granted":
            assert shard not in started, "two works in one process"
            started[shard] = event
        else:
            first = started.pop(shard)
            client = call.driver.client
            works.append((client, name.format(shard), first["token"], first["at"], event["at"]))


def work_under(driver: Driver, name: str, wait: float) -> None:
    """Does one short work under a lock, if that is granted in time."""
    call = driver.acquire(lock(name), wait=wait)
    event = call.next("granted", "done")
    assert event.get("error") not in ("denied", "unauthenticated", "invalid"), event
    if event["event"] == "granted":
        time.sleep(WORK_SECONDS)
        call.release().next("done")
        note(call, name)


def run(tasks: Sequence[Callable[[], None]], kinds: int, names: int) -> None:
    """Repeats each task until the input ends. So many kinds of clients and locks must have work."""

    def work_until_all_have_worked() -> None:
        deadline = now() + LONGEST_EXTRA_SECONDS
        while now() < deadline and (
            len({it[0] for it in works}) < kinds or len({it[1] for it in works}) < names
        ):
            time.sleep(WORK_SECONDS)

    repeat(tasks, work_until_all_have_worked)
    by_kind = Counter(work[0] for work in works)
    print(by_kind)
    assert len(by_kind) == kinds, "a kind of client has had no work"
    assert len({work[1] for work in works}) == names, "a name has had no work"
    assert len({work[1:3] for work in works}) == len(works), "a token was granted twice"
    for holder, began, ended, loss in tenures:
        report("tenure", {"holder": holder, "loss": loss, **span(began, ended)})
    finish()


def repeat(
    tasks: Sequence[Callable[[], None]],
    before_stop: Callable[[], object] = bool,
    obey: Callable[[str], str] = str,
) -> None:
    """Repeats each task until the input has ended and `before_stop` has returned.

    `obey` answers each line of the input.
    """
    with ThreadPoolExecutor(len(tasks)) as pool:
        ended = pool.map(_repeat, tasks)
        print("started", file=_reports, flush=True)
        try:
            for order in sys.stdin:
                print(obey(order), file=_reports, flush=True)
            before_stop()
        finally:
            stop.set()
        list(ended)


def _repeat(task: Callable[[], None]) -> None:
    while not stop.is_set():
        task()


def span(began: float, ended: float) -> dict[str, object]:
    """Two times of `now` as fields of a report."""

    def duration(at: float) -> dict[str, int]:
        seconds, micros = divmod(_micros(at), 1_000_000)
        return {"secs": seconds, "nanos": 1000 * micros}

    return {"began": duration(began), "ended": duration(ended)}


def report(kind: str, fields: dict[str, object]) -> None:
    _lines.append(json.dumps({kind: fields}) + "\n")


def finish() -> None:
    """Writes the notes and the reports."""
    notes = (f"{name}={token} {_micros(at)}\n" for _, name, token, *times in works for at in times)
    Path(sys.argv[2]).write_text("".join(notes))
    _reports.writelines(_lines)
    _reports.flush()


def _micros(at: float) -> int:
    return round((at - _suspended_seconds) * 1e6)
