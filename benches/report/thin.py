"""What holds cost the members if their clients renew them over HTTP, instead of in sessions."""

import json
import signal
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from statistics import median

import secure
from costs import thread_nanos
from members import PATIENCE_SECONDS, Cluster, Result, result_of
from million import holding
from paired import head, row, with_range
from rates import Setup

CLIENTS = 3
# The limit of one renewal.
MAX_HANDLES = 256


class Client:
    """A thin client with one connection, which sends its password with each request."""

    def __init__(self, cluster: Cluster, member: int) -> None:
        address = cluster.state["endpoints"][member].removeprefix("https://")
        self.connection = HTTPSConnection(address, timeout=PATIENCE_SECONDS, context=cluster.trust)
        login = b64encode(f"{cluster.state['user']}:{cluster.state['password']}".encode()).decode()
        self.headers = {"Content-Type": "application/json", "Authorization": f"Basic {login}"}

    def close(self) -> None:
        self.connection.close()

    def post(self, verb: str, **body: object) -> Result:
        self.connection.request("POST", f"/v1/locks/{verb}", json.dumps(body), self.headers)
        response = self.connection.getresponse()
        answer = dict(json.load(response))
        if response.status != 200:
            raise RuntimeError(f"{verb} has failed: {answer}")
        return answer

    def renew(self, handles: list[str]) -> None:
        for first in range(0, len(handles), MAX_HANDLES):
            for hold in self.post("renew", handles=handles[first : first + MAX_HANDLES])["holds"]:
                if "error" in hold:
                    raise RuntimeError(f"a hold was not renewed: {hold}")


@contextmanager
def holding_over_http(cluster: Cluster, count: int, ttl_seconds: int) -> Iterator[None]:
    """Each client has its own member, and renews after a third of the TTL."""
    stop, held = threading.Event(), [threading.Event() for _ in range(CLIENTS)]

    def work(number: int) -> None:
        names = [f"{secure.PREFIX}held/{lock:07}" for lock in range(number, count, CLIENTS)]
        handles: list[str] = []
        # Independent clients do not renew at the same moment, which would save commits.
        due = time.monotonic() + ttl_seconds / 3 * number / CLIENTS
        try:
            with closing(Client(cluster, number)) as client:
                while not stop.wait(0 if names else due - time.monotonic()):
                    if time.monotonic() >= due:
                        due += ttl_seconds / 3
                        client.renew(handles)
                    if names:
                        grant = client.post("acquire", name=names.pop(), ttl_seconds=ttl_seconds)
                        handles.append(grant["handle"])
                    if not names:
                        held[number].set()
                client.renew(handles)
        finally:
            held[number].set()

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(work, number) for number in range(CLIENTS)]
        try:
            for event in held:
                event.wait()
            yield
        finally:
            stop.set()
        for client in clients:
            client.result()


def holds(setup: Setup, count: int, ttl_seconds: int) -> Iterator[str]:
    """Two secure clusters run side by side. A round lasts one TTL, so it has whole periods."""
    with (
        secure.started(setup.holdfast, setup) as of_sessions,
        secure.started(setup.holdfast, setup) as of_http,
        holding(of_sessions, CLIENTS, count, ttl_seconds) as (generator, _),
        holding_over_http(of_http, count, ttl_seconds),
    ):
        # The members first write out what taking the locks has changed.
        time.sleep(ttl_seconds)
        rounds = []
        for _round in range(setup.rounds):
            before = {it: thread_nanos(it) for it in (of_sessions, of_http)}
            time.sleep(ttl_seconds)
            nanos = [(thread_nanos(it) - start).total() for it, start in before.items()]
            rounds.append([it / ttl_seconds / 1e6 for it in nanos])
        generator.send_signal(signal.SIGINT)
        result_of(generator)
    title = f"{count:,} holds of {CLIENTS} clients, TTL {ttl_seconds} s"
    yield head(title, "CPU of all members, ms a second", "against sessions")
    yield row("in sessions", f"{median(it[0] for it in rounds):.1f}", "")
    ratios = with_range([over_http / in_sessions for in_sessions, over_http in rounds])
    yield row("over HTTP", f"{median(it[1] for it in rounds):.1f}", ratios)
