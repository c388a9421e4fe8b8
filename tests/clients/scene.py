"""One client before the scripted server.

The TTL is so long that only `jump` ends a hold, however slow the machine is. Without a jump, a
client pings after 15 s, and an answer is late after 10 s.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from drivers import COMMANDS, HTTP_CLIENTS, Call, Driver, Want, lock
from inbox import PATIENCE, Inbox, eventually, now, patience
from scripted import ENDPOINTS, MARKER, NO_LEADER, Server, Status, Stream

TTL = 600
GRACE = 30
UNTIL = TTL * 0.95
# Jumps after which a Ping is long due, and after which any answer is late.
PING_DUE = TTL / 3
SILENCE = 61
# A stream that breaks at a lower age continues the search that has found it, with its pauses.
STABLE = 1.1
# A client notices a jump within a second. The rest allows for a busy machine.
NOTICE = 8
PASSWORD = "secret:pass word"
# Seconds after which a client with a deliberate defect has failed to act.
DEFECT_PATIENCE = 3


class BrokenRuleError(AssertionError):
    """A client has broken one of the seven rules."""


class Scene:
    driver: Driver
    # The latest stream.
    stream: Stream

    def __init__(self, client: str, defect: str = "", endpoints: int = ENDPOINTS) -> None:
        self.client = client
        self.defect = defect
        self.server = Server(endpoints, speaks_json=client in HTTP_CLIENTS)
        # Further variables for the client.
        self.variables: dict[str, str] = {}
        # The beginning of a command that runs it.
        self.prefix: list[str] = []
        # The time and the length of each jump.
        self._jumps: list[tuple[float, float]] = []
        self._sockets = ExitStack()

    def __enter__(self) -> "Scene":
        return self

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "driver"):
            self.driver.kill()
        self.server.stop()
        self._sockets.close()
        assert not self.server.violations

    def launch(self, *, login: bool = False) -> None:
        variables = {"ETCDCTL_ENDPOINTS": ",".join(self.server.endpoints)}
        if login:
            variables["ETCDCTL_USER"] = f"app:{PASSWORD}"
        if self.defect:
            variables["HOLDFAST_CLIENT_DEFECT"] = self.defect
        command = self.prefix + COMMANDS[self.client]
        self.driver = Driver(self.client, variables | self.variables, command)

    def connect(self, *, login: bool = False, **options: object) -> None:
        """Starts the client and opens its session. None leaves an option to the client."""
        self.launch(login=login)
        fields = {"ttl": TTL, "grace": GRACE, "owner": "tester", **options}
        self.driver.run("connect", **{name: it for name, it in fields.items() if it is not None})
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
            self.driver.acquire(lock(MARKER), wait=0).fails("busy")

    def jump(self, seconds: float) -> None:
        self._jumps.append((now(), seconds))
        self.driver.run("jump", seconds=seconds)

    def age(self, at: float | None = None) -> float:
        """The time since the first message of the stream, on the client's clock."""
        jumped = sum(seconds for began, seconds in self._jumps if began > self.stream.at)
        return (at or now()) - self.stream.at + jumped

    def jump_to(self, age: float) -> None:
        self.jump(max(age - self.age(), 0))

    def ping(self, after: float = PING_DUE) -> Any:
        """Moves the clock to the next Ping, and returns it."""
        earlier = set(self.stream.renewed)
        self.jump(after)
        while (ping := self.stream.expect("ping")).id in earlier:
            pass
        return ping

    def await_lateness(self) -> None:
        """The latest jump must have made an answer late. Real time alone would take longer."""
        with patience(NOTICE):
            eventually("the answer is late", lambda: not self.driver.result("status"))

    def approaches(self) -> Inbox[int]:
        """The endpoints that a session has asked to accept it, before it leaves its stream."""
        return self.server.probes if self.client in HTTP_CLIENTS else self.server.session_calls

    def strand(self) -> None:
        """Lets all further attempts fail to connect, so that a late stream stays."""
        closed = self._sockets.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        self.driver.run("set_endpoints", value=f"http://127.0.0.1:{closed.getsockname()[1]}")

    def enter(self, *wants: Want, **options: Any) -> tuple[Call, Any]:
        """A call, and its Enter, which is not answered."""
        return self.driver.acquire(*wants, **options), self.stream.expect("enter")

    def wait(self, name: str, token: int, **options: Any) -> tuple[Call, Any]:
        call, enter = self.enter(lock(name), **options)
        self.stream.queue(enter, token)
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
        if self.stream.is_attached:
            self.jump(STABLE)
        self.stream.end(status)
        return self.accept("attach")
