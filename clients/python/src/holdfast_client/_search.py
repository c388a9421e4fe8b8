"""The search for a session's next stream. Attempts overlap, and the first that is ready wins."""

import random
from collections import Counter
from collections.abc import Callable
from math import inf

from ._lines import Line
from ._loop import Routine, Task
from ._machine import Machine
from ._needs import Need
from ._route import Route
from ._settings import Endpoint
from ._waiting import Changes

#: A further attempt waits while so many run. A holder behind a proxy has time for fewer.
_MOST_ATTEMPTS = 16
#: Once each endpoint has failed, the pause after a failure doubles between these.
_FIRST_PAUSE_SECONDS = 0.02
_LONGEST_PAUSE_SECONDS = 0.5


class Search:
    """`run` is the task of a line, and `late` reports one that has used up its head start."""

    def __init__(
        self,
        route: Route,
        machine: Machine,
        run: Callable[[Line], Routine[None]],
        late: Callable[[Line], None],
    ) -> None:
        self._route, self._loop, self._machine = route, route.loop, machine
        self._run, self._late = run, late
        self.need: Need | None = None
        self._task: Task[None] | None = None
        self._attempts: dict[Line, Task[None]] = {}
        self._misses = 0
        self._missed = Changes()
        #: The index of the endpoint that has the next turn.
        self._turn = 0
        self._random = random.Random()

    def steer(self, present: Endpoint) -> None:
        """Starts or ends the search, as the machine needs."""
        need = self._machine.need()
        if need is not self.need and {need, self.need} != {Need.ATTACH, Need.REPLACE}:
            self.end()
            self._task = Task(self._loop, self._search(present)) if need else None
        self.need = need

    def end(self) -> None:
        for task in filter(None, (self._task, *self._attempts.values())):
            task.cancel()
        self.need, self._task, self._attempts, self._misses = None, None, {}, 0

    def take(self, line: Line) -> Task[None]:
        """Ends all other attempts, and returns the task of this one."""
        task = self._attempts.pop(line)
        self.end()
        self.turn_to(line.endpoint, 1)
        return task

    def miss(self, line: Line) -> bool:
        """Notes the failure of a line. Returns whether it was an attempt of this search."""
        if self._attempts.pop(line, None) is None:
            return False
        self._misses += 1
        self._missed.notify()
        return True

    def turn_to(self, endpoint: Endpoint, beyond: int = 0) -> None:
        # The application may have replaced the list.
        if endpoint in (endpoints := self._route.endpoints()):
            self._turn = endpoints.index(endpoint) + beyond

    async def _search(self, present: Endpoint) -> None:
        if self.need in (Need.MOVE, Need.REPLACE):
            # An earlier search that found nothing may have left the turn with this member.
            self.turn_to(present, 1)
        while need := self.need:
            addresses = self._route.count_addresses()
            if need is Need.MOVE and self._misses + len(self._attempts) >= addresses - 1:
                return
            endpoint = present if need is Need.LOGIN else self._next_endpoint()
            line = Line(endpoint, need, self._machine.is_patient())
            self._attempts[line] = Task(self._loop, self._run(line))
            head_start = self._machine.head_start(len(self._attempts), addresses)
            if need is Need.LOGIN or len(self._attempts) >= _MOST_ATTEMPTS:
                head_start = inf
            if await self._await_miss(head_start):
                await self._loop.sleep(self._pause())
            else:
                self._late(line)

    async def _await_miss(self, seconds: float) -> bool:
        before = self._misses
        return await self._loop.until(self._missed, lambda: self._misses > before, seconds)

    def _next_endpoint(self) -> Endpoint:
        """Returns the next in turn among those with the fewest running attempts."""
        endpoints = self._route.endpoints()
        busy = Counter(line.endpoint for line in self._attempts)
        turns = ((self._turn + step) % len(endpoints) for step in range(len(endpoints)))
        chosen = min(turns, key=lambda turn: busy[endpoints[turn]])
        self._turn = chosen + 1
        return endpoints[chosen]

    def _pause(self) -> float:
        settings = self._route.settings
        if (beyond := self._misses - len(settings.endpoints)) < 0:
            return 0
        pause = _FIRST_PAUSE_SECONDS * (1 << min(beyond, 10))
        return min(pause, _LONGEST_PAUSE_SECONDS, settings.ttl / 10) * self._random.uniform(0.5, 1)
