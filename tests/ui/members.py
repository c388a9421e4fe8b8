"""Real members, started by the harness program, and calls to them in JSON."""

import base64
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_SECONDS = 60
LONG_TTL_SECONDS = 3600

Json = dict[str, Any]
Name = str | bytes


def b64(name: Name) -> str:
    return base64.b64encode(name.encode() if isinstance(name, str) else name).decode()


def eventually(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.05)


class Cluster:
    """Three members. Calls go to the member with the number `via`, as root if there are users."""

    def __init__(self, harness: subprocess.Popen[str], auth: bool, flags: Sequence[str]) -> None:
        self._harness = harness
        self._waiting: list[HTTPConnection] = []
        self._headers = {"Content-Type": "application/json"}
        self.via = 0
        started = self.do("start", members=3, auth=auth, flags=flags)
        self.endpoints: list[str] = started["endpoints"]
        self.pids: list[int] = started["pids"]
        if auth:
            self.root_password: str = started["password"]
            login = self.call("v3/auth/authenticate", name="root", password=self.root_password)
            self._headers["Authorization"] = login["token"]
        eventually("the cluster version is 2", self._keeps_history)

    def _keeps_history(self) -> bool:
        return self.call("holdfast.v1.Upgrade/Support").get("cluster_version", 0) >= 2

    def do(self, action: str, **fields: object) -> Json:
        """One request to the harness; see tests/support/harness/README.md."""
        assert self._harness.stdin and self._harness.stdout
        print(json.dumps({"do": action, **fields}), file=self._harness.stdin, flush=True)
        reply: Json = json.loads(self._harness.stdout.readline())
        assert "error" not in reply, reply
        return reply

    def page(self, fragment: str = "") -> str:
        return f"{self.endpoints[self.via]}/ui/#/{fragment}"

    def connect(self) -> HTTPConnection:
        return HTTPConnection(urlsplit(self.endpoints[self.via]).netloc, timeout=PATIENCE_SECONDS)

    def send(self, connection: HTTPConnection, path: str, request: Json) -> None:
        connection.request("POST", f"/{path}", json.dumps(request), self._headers)

    def call(self, path: str, **request: object) -> Json:
        """Repeats the call while the cluster elects a leader."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            connection = self.connect()
            self.send(connection, path, request)
            response = connection.getresponse()
            status, body = response.status, response.read()
            connection.close()
            if status not in (503, 504) or time.monotonic() > deadline:
                assert status == 200, f"{path}: {status} {body[:500]!r}"
                answer: Json = json.loads(body)
                return answer
            time.sleep(0.05)

    def lease(self) -> int:
        return int(self.call("v3/lease/grant", TTL=LONG_TTL_SECONDS)["ID"])

    def put(self, key: Name, value: Name) -> None:
        self.call("v3/kv/put", key=b64(key), value=b64(value))

    def put_all(self, keys: list[str], value: str = "", lease: int = 0) -> None:
        """With a lease, keys of the form NAME/LEASE take locks, as etcd's recipes do."""
        puts = [
            {"request_put": {"key": b64(it), "value": b64(value), "lease": lease}} for it in keys
        ]
        for start in range(0, len(puts), 128):
            self.call("v3/kv/txn", success=puts[start : start + 128])

    def hold(self, name: Name, owner: str) -> Json:
        lease = self.lease()
        grant = self.call("holdfast.v1.Locks/Acquire", name=b64(name), owner=owner, lease=lease)
        assert grant["granted"]
        return grant

    def release(self, name: Name, place: Json) -> None:
        request = {"name": b64(name), "token": place["token"], "lease": place["lease"]}
        self.call("holdfast.v1.Locks/Release", **request)

    def wait(self, name: Name, owner: str) -> None:
        """Joins the queue with a call that stays open."""
        before = len(self.owners(name))
        connection = self.connect()
        self._waiting.append(connection)
        request = {"name": b64(name), "owner": owner, "lease": self.lease()}
        self.send(connection, "holdfast.v1.Locks/Acquire", request)
        eventually(f"{owner} waits", lambda: len(self.owners(name)) > before)

    def lock(self, name: Name) -> Json:
        lock: Json = self.call("holdfast.v1.Locks/Get", name=b64(name))["lock"]
        return lock

    def owners(self, name: Name) -> list[str]:
        """The first holder and the waiters."""
        lock = self.lock(name)
        places = [lock.get("holder"), *lock.get("waiters", [])]
        return [place.get("owner", "") for place in places if place]

    def add_user(self, name: str, password: str, prefixes: dict[str, str]) -> None:
        """`prefixes` end with a slash, and map to READ or READWRITE."""
        self.call("v3/auth/role/add", name=name)
        for prefix, right in prefixes.items():
            keys = {"key": b64(prefix), "range_end": b64(prefix[:-1] + "0")}
            self.call("v3/auth/role/grant", name=name, perm={"permType": right, **keys})
        self.call("v3/auth/user/add", name=name, password=password)
        self.call("v3/auth/user/grant", user=name, role=name)

    def close(self) -> None:
        for connection in self._waiting:
            connection.close()


@contextmanager
def running_cluster(auth: bool = False, flags: Sequence[str] = ()) -> Iterator[Cluster]:
    """Runs the program in HOLDFAST_BIN. The harness removes the members when its input ends."""
    built = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug"
    program = os.environ.get("HARNESS_BIN", built / "harness")
    environment = {"HOLDFAST_BIN": str(built / "holdfast"), **os.environ}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [program], stdin=pipe, stdout=pipe, text=True, env=environment
    ) as harness:
        cluster = Cluster(harness, auth, flags)
        try:
            yield cluster
        finally:
            cluster.close()
