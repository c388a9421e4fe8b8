"""The thread that serves one client, and what it shares with the application.

    application --post()--> engine thread: Session, Calls --> Pending.changes --> application

The application only appends to a queue and reads attributes. It holds no lock that the engine
needs, so it can be interrupted anywhere, and can call in from a signal handler. The engine never
runs code of the application, not even a log handler.
"""

import copy
import itertools
import os
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

from . import _clock
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._keys import Keys
from ._login import Login
from ._loop import Loop, Routine, Task
from ._route import Route
from ._session import Session
from ._settings import Settings
from ._waiting import Changes, native, refuse_eventlet, start_native_thread

T = TypeVar("T")

#: Further calls wait for their turn.
_MOST_CALLS = 32
_SWEEP_SECONDS = 1.0

_handles = itertools.count(1)

#: The running engines of this process.
engines: set["Engine"] = set()


class Pending:
    """Something that the application has asked of the engine."""

    def __init__(self, engine: "Engine", changes: Changes | None = None) -> None:
        self.engine = engine
        self.handle = next(_handles)
        self.changes = changes or Changes()
        self.is_done = False
        self.error: HoldfastError | None = None

    def is_settled(self) -> bool:
        return self.is_done or self.error is not None

    def resolve(self, error: HoldfastError | None) -> None:
        """Records success or an error. The first error stays."""
        if error is None:
            self.is_done = True
        elif self.error is None:
            self.error = error
        self.changes.notify()

    def raise_error(self) -> None:
        if self.error is not None:
            # Each caller gets its own traceback.
            raise copy.copy(self.error)

    def notice(self, message: pb.Queued | pb.Granted | pb.Asked) -> None:
        """Receives the news about a request for a lock."""

    def sweep(self) -> None:
        """Called regularly, to clean up what an interrupted thread has left."""


class Job(Pending, Generic[T]):
    """A coroutine that the engine runs until it ends or is withdrawn."""

    result: T
    #: Whether it follows a stream, which does not count against `_MOST_CALLS`.
    is_endless = False

    def __init__(
        self, engine: "Engine", run: Callable[[], Routine[T]], changes: Changes | None = None
    ) -> None:
        super().__init__(engine, changes)
        self.run = run

    def start(self) -> None:
        self.engine.submit(self, None)


class Engine:
    """The session and the calls of one client in one process."""

    def __init__(self, settings: Settings) -> None:
        refuse_eventlet()
        self.settings = settings
        self.pid = os.getpid()
        self.finished = Pending(self)
        self.pending: dict[int, Pending] = {}
        self.events, self.loop = Events(), Loop()
        self.calls = Calls(Route(self.loop, settings, self.events, self._is_bound))
        self.session = Session(self.calls, self.events, self._report)
        self.keys = Keys(self.calls, self.session, self.events)
        self._running = native("_thread", "allocate_lock")()
        #: With the time at which each has waited too long.
        self._waiting_jobs: OrderedDict[Job[Any], float] = OrderedDict()
        self._tasks: dict[Pending, Task[None]] = {}
        self._counted: set[Pending] = set()

    # For any thread.

    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child, where the engine does not run."""
        return self.pid != os.getpid()

    def submit(self, pending: Pending, event: machine.Event) -> None:
        """Applies `event`, and reports to `pending` until `withdraw`."""
        if self.is_inherited():
            pending.resolve(errors.Closed("this call belongs to the parent process"))
            return
        self.pending[pending.handle] = pending
        if self.finished.is_done:
            pending.resolve(errors.Closed("the client is closed"))
            return
        self.post(partial(self._begin, pending, event))
        self.start()

    def start(self) -> None:
        self.events.start()
        if not self._running.locked():
            try:
                start_native_thread(self._run)
            except RuntimeError as error:
                self._fail_all(errors.Unavailable(f"the client cannot start: {error}"))

    def withdraw(self, pending: Pending) -> None:
        """Gives up a request, a job or a receipt."""
        self.post(partial(self._withdraw, pending))
        if self.finished.is_done:
            self.pending.pop(pending.handle, None)

    def reconfigure(self, settings: Settings) -> None:
        self.settings = settings
        self.post(partial(self._reconfigure, settings))

    def shut_down(self) -> None:
        """Begins to close. `finished` is resolved at the end."""
        self.post(self._shut_down)
        if self._running.acquire(blocking=False):
            self._finish()

    def post(self, task: Callable[[], object]) -> None:
        """Runs `task` on the engine's thread."""
        if not self.is_inherited() and not self.finished.is_done:
            self.loop.post(task)

    # For the engine's thread.

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):
            return
        try:
            self.loop.open()
        except OSError as error:
            self._running.release()
            self._fail_all(errors.Unavailable(f"the client cannot start: {error}"))
            return
        engines.add(self)
        try:
            Task(self.loop, self._sweep())
            while self.session.machine.phase is not machine.Phase.FINISHED:
                left = self.session.machine.deadline() - _clock.now()
                self.loop.turn(left)
                self.session.step(None)
                self._start_jobs()
        finally:
            self._finish()

    def _finish(self) -> None:
        self.finished.is_done = True
        for job in [job for job, task in self._tasks.items() if task in self.calls.writers]:
            job.resolve(errors.OutcomeUnknown("the write may or may not apply: the client closed"))
        self._fail_all(errors.Closed("the client is closed"))
        for task in list(self.loop.tasks):
            task.cancel()
        self.loop.close_sockets()
        self.events.close()
        self.finished.resolve(None)
        engines.discard(self)

    def _fail_all(self, error: HoldfastError) -> None:
        for pending in self.pending.copy().values():
            pending.resolve(error)

    async def _sweep(self) -> None:
        while True:
            await self.loop.sleep(_SWEEP_SECONDS)
            for pending in self.pending.copy().values():
                pending.sweep()

    def _is_bound(self) -> bool:
        """Whether holds or an attached session keep the client from following a new cluster."""
        state = self.session.machine
        return state.has_holds() or state.phase is machine.Phase.ATTACHED

    def _report(self, action: machine.Notify | machine.Resolve) -> None:
        if pending := self.pending.get(action.handle):
            if isinstance(action, machine.Notify):
                pending.notice(action.message)
            else:
                pending.resolve(action.error)

    def _reconfigure(self, settings: Settings) -> None:
        self.calls.route.settings = settings
        if self.calls.login.user == settings.user:
            self.calls.login.password = settings.password
        else:
            self.calls.login = Login(settings.user, settings.password)
        self.session.step(machine.Reconfigure(settings))

    def _shut_down(self) -> None:
        # Other calls continue, so that work can save its state before it returns.
        for job in self._tasks.keys() - self._counted:
            job.resolve(errors.Closed("the client is closed"))
        self.session.step(machine.Shutdown())

    def _begin(self, pending: Pending, event: machine.Event) -> None:
        if pending.error:
            return
        if not isinstance(pending, Job):
            self.session.step(event)
        elif pending.is_endless:
            self._tasks[pending] = Task(self.loop, self._perform(pending))
        else:
            self._waiting_jobs[pending] = self.loop.time() + self.settings.timeout

    def _withdraw(self, pending: Pending) -> None:
        self.pending.pop(pending.handle, None)
        if not isinstance(pending, Job):
            self.session.step(machine.Release(pending.handle))
            return
        self._waiting_jobs.pop(pending, None)
        self._counted.discard(pending)
        if task := self._tasks.pop(pending, None):
            task.cancel()

    def _start_jobs(self) -> None:
        while self._waiting_jobs:
            job, due = next(iter(self._waiting_jobs.items()))
            if self.loop.time() >= due:
                job.resolve(errors.Unavailable("earlier calls of this client are not answered"))
            elif len(self._counted) < _MOST_CALLS:
                self._counted.add(job)
                self._tasks[job] = Task(self.loop, self._perform(job))
            else:
                return
            del self._waiting_jobs[job]

    async def _perform(self, job: Job[T]) -> None:
        try:
            job.result = await job.run()
            job.resolve(None)
        except HoldfastError as error:
            job.resolve(error.with_traceback(None))
        except Exception as error:
            job.resolve(HoldfastError(f"the call has failed: {error!r}"))
        self._counted.discard(job)
        self._tasks.pop(job, None)


def _after_fork() -> None:
    # Otherwise the cluster would not notice the end of the parent while the child lives.
    while engines:
        engines.pop().loop.close_sockets()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
