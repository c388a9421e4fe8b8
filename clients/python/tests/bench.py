"""The state machine and its search, in virtual time."""

from typing import Any, TypeVar, Unpack

from holdfast_client import _errors as errors
from holdfast_client import _machine as m
from holdfast_client import _messages as pb
from holdfast_client import _steps as steps
from holdfast_client._requests import Phase
from holdfast_client._search import Attempt, Search
from holdfast_client._settings import Endpoint, Options, resolve

A = TypeVar("A")
WANT = pb.Want(b"a", 1, 1)


class Bench:
    """By default the TTL is 12 s and the grace 2 s, so a renewal lets holds last for 9.4 s.

    Each letter of `hosts` is an address of the endpoint with that name.
    """

    def __init__(self, hosts: str = "ab", chance: float = 0, **options: Unpack[Options]) -> None:
        defaults: Options = {"ttl": 12, "grace": 2}
        settings = resolve(list(dict.fromkeys(hosts)), defaults | options, {})
        addresses = {endpoint: hosts.count(endpoint.host) for endpoint in settings.endpoints}
        self.search = Search(lambda: addresses, lambda: chance, self._is_away, self._has_stalled)
        self.stalled = ""
        self.preferred: str | None = None
        self.machine = m.Machine(settings, "me", self.search)
        self.now, self.granted_ttl = 100.0, settings.ttl
        #: Whether attempts connect at once.
        self.connects = True
        #: The actions of the latest step, and all attempts that have sent their Open or Attach.
        self.actions: list[steps.Action] = []
        self.begun: list[Attempt] = []

    def _is_away(self) -> bool:
        assert self.machine.stream
        return self.preferred not in (None, self.machine.stream.endpoint.host)

    def _has_stalled(self, endpoint: Endpoint) -> bool:
        return endpoint.host in self.stalled

    def step(self, event: steps.Event = None, after: float = 0) -> None:
        self.now += after
        self.actions = self.machine.step(self.now, event)
        for dial in self.did(steps.Dial) if self.connects else ():
            self.actions += self.machine.step(self.now, steps.Found(dial.attempt))
        self.begun += (begin.attempt for begin in self.did(steps.Begin))
        assert self.machine.deadline() > self.now or self.machine.phase is Phase.FINISHED

    def until(self, kind: type) -> float:
        """Returns the time that passes until the machine does this, which it may just have done."""
        began = self.now
        while not self.did(kind):
            assert self.now < began + 1000, f"no {kind}"
            assert self.machine.phase is not Phase.FINISHED, f"it has finished without {kind}"
            self.step(after=self.machine.deadline() - self.now + 1e-9)
        return round(self.now - began, 3)

    def receive(self, message: pb.Response, after: float = 0, on: Attempt | None = None) -> None:
        self.step(steps.Received(on or self.machine.stream or self.begun[-1], message), after)

    def fail(self, error: errors.HoldfastError | None = None, on: Attempt | None = None) -> None:
        """By default it fails the latest attempt, or else the stream."""
        latest = self.search.attempts[-1] if self.search.attempts else self.begun[-1]
        self.step(steps.Failed(on or latest, error or errors.Unavailable("down")))

    def attached(self, after: float = 0, on: Attempt | None = None) -> None:
        self.receive(pb.Attached(7, 1, self.granted_ttl), after, on)

    def enter(self, answer: pb.Response) -> "Bench":
        self.step(steps.Acquire(1, (WANT,)))
        self.attached()
        self.receive(answer)
        assert self.did(steps.Notify)
        return self

    def hold(self) -> "Bench":
        return self.enter(pb.Granted(1, 50))

    def wait(self) -> "Bench":
        return self.enter(pb.Queued(1, 50))

    def did(self, kind: type[A]) -> list[A]:
        return [action for action in self.actions if isinstance(action, kind)]

    def sent(self) -> list[pb.Request]:
        return [send.message for send in self.did(steps.Send)]

    def outcomes(self) -> dict[int, Any]:
        return {it.handle: getattr(it.error, "cause", it.error) for it in self.did(steps.Resolve)}
