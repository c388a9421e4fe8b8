"""One client before the scripted server.

The TTL is so long that only `jump` moves a deadline, however slow the machine is.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from drivers import Call, Driver, Want, lock
from inbox import PATIENCE, patience
from scripted import NO_LEADER, PROBE, Server, Status, Stream

TTL = 600
GRACE = 30
UNTIL = TTL * 0.95
PING_DUE = TTL / 3 + 1
SILENCE = TTL / 6 + 1
PASSWORD = "secret:pass word"
# Seconds after which a client with a deliberate defect has failed to act.
DEFECT_PATIENCE = 3


class BrokenRuleError(AssertionError):
    """A client has broken one of the seven rules."""


class Scene:
    driver: Driver
    # The latest stream.
    stream: Stream

    def __init__(self, client: str, defect: str = "") -> None:
        self.client = client
        self.defect = defect
        self.server = Server()
        # Further variables for the client.
        self.variables: dict[str, str] = {}

    def __enter__(self) -> "Scene":
        return self

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "driver"):
            self.driver.kill()
        self.server.stop()
        assert not self.server.violations

    def launch(self, *, login: bool = False) -> None:
        variables = {"ETCDCTL_ENDPOINTS": ",".join(self.server.endpoints)}
        if login:
            variables["ETCDCTL_USER"] = f"app:{PASSWORD}"
        if self.defect:
            variables["HOLDFAST_CLIENT_DEFECT"] = self.defect
        self.driver = Driver(self.client, variables | self.variables)

    def connect(self, *, login: bool = False, **options: float) -> None:
        """Starts the client and opens its session."""
        self.launch(login=login)
        self.driver.run("connect", **{"ttl": TTL, "grace": GRACE, "owner": "tester", **options})
        self.settle()
        self.stream = self.server.accept("open")

    @contextmanager
    def rule(self, number: int) -> Iterator[None]:
        """Marks the checks that a rule's deliberate defect must fail."""
        try:
            with patience(DEFECT_PATIENCE if self.defect else PATIENCE.get()):
                yield
        except AssertionError as error:
            raise BrokenRuleError(f"rule {number}: {error}") from error

    def settle(self) -> None:
        """Returns when each side has read what the other has sent, and what that caused."""
        for _ in range(2):
            self.driver.acquire(lock(PROBE), wait=0).fails("busy")

    def jump(self, seconds: float) -> None:
        self.driver.run("jump", seconds=seconds)

    def ping(self) -> Any:
        """Moves the clock to the next Ping, and returns it."""
        self.jump(PING_DUE)
        return self.stream.expect("ping")

    def enter(self, *wants: Want, **options: Any) -> tuple[Call, Any]:
        """A call, and its Enter, which is not answered."""
        return self.driver.acquire(*wants, **options), self.stream.expect("enter")

    def wait(self, name: str, token: int, **options: Any) -> tuple[Call, Any]:
        call, enter = self.enter(lock(name), **options)
        self.stream.send("queued", id=enter.id, token=token)
        self.settle()
        return call, enter

    def hold(self, name: str, token: int, **options: Any) -> tuple[Call, Any]:
        call, enter = self.enter(lock(name), **options)
        self.stream.grant(enter, token)
        assert call.granted()["token"] == token
        return call, enter

    def accept(self, kind: str) -> Stream:
        self.stream = self.server.accept(kind)
        return self.stream

    def interrupt(self, status: Status = NO_LEADER) -> Stream:
        """Ends the stream, and returns the next one, whose Attach is not answered."""
        self.stream.end(status)
        return self.accept("attach")
