"""The two threads that serve one client, and what they share with the application.

    application --post()-------> the session's thread: Session, Route --+--> Pending.changes
                --post_call()--> the thread of the calls: Jobs, Keys  --+

The session's thread renews and reports losses. It never waits for the other, which encodes,
transfers and decodes all whose size the application chooses.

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
from math import inf
from typing import Any, Generic, TypeVar

from . import _clock, _hosts
from . import _errors as errors
from . import _messages as pb
from . import _steps as steps
from ._calls import Calls
from ._checks import Checks
from ._errors import HoldfastError
from ._events import Events
from ._hook import Hook
from ._keys import Keys
from ._login import Login
from ._loop import Loop, Routine, Task
from ._passwords import Passwords
from ._requests import Phase
from ._route import Route
from ._session import Session
from ._settings import Settings
from ._waiting import Changes, native, start_native_thread

T = TypeVar("T")

#: Further calls wait for their turn.
_MOST_CALLS = 32
_SWEEP_SECONDS = 1.0
#: How often a drain checks whether its time is over, or the last work has returned.
_DRAIN_CHECK_SECONDS = 0.05
#: How long a close waits for the end of the writer's lease, which is enough to pass a stall.
_REVOKE_SECONDS = 2.0
#: Timers stand still while the machine is suspended, so the session's thread wakes this often.
_SESSION_SLEEP_SECONDS = 0.25
#: The other wakes rarely, because it then competes with a renewal for the GIL.
_CALLS_SLEEP_SECONDS = 10.0

_handles = itertools.count(1)

#: The running engines of this process.
engines: set["Engine"] = set()


class Pending:
    """Something that the application has asked of the engine."""

    #: Whether it is a request of `once`, for whose work even a plain close waits.
    is_once = False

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

    def notice(self, message: pb.News) -> None:
        """Receives the news about a request for a lock."""

    def sweep(self) -> None:
        """Called regularly, to clean up what an interrupted thread has left."""

    def meet_close(self) -> None:
        """Ends a request or a hold unless it may continue during a drain."""

    def meet_stop(self) -> None:
        """Called when the drain is over, before the remaining work is told to stop."""

    def is_running_job(self) -> bool:
        """Whether a drain waits for this."""
        return False

    def take_given_up(self) -> list[pb.LostHold]:
        """Returns the names of a hold that this client has ended by its own clock, once."""
        return []


class _LossReceipt(Pending):
    """Reports a hold that was given up, when its places have left."""

    def __init__(self, engine: "Engine", holds: list[pb.LostHold]) -> None:
        super().__init__(engine)
        self._holds = holds

    def resolve(self, error: HoldfastError | None) -> None:
        self.engine.pending.pop(self.handle, None)
        if error is None:
            self.engine.session.losses.add(self._holds)


class Job(Pending, Generic[T]):
    """A coroutine that the engine runs until it ends or is withdrawn."""

    result: T
    #: Whether it follows a stream, which does not count against `_MOST_CALLS`.
    is_endless = False
    #: Whether such a job continues while a closing client waits for its holds.
    outlasts_close = False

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
        _hosts.refuse_unfit()
        self.settings = settings
        self.pid = os.getpid()
        #: A close first drains, then has `stopped` all work, and at last has `finished`.
        self.is_closing = False
        self.stopped, self.finished = Pending(self), Pending(self)
        #: Whether a close has raised that its lease stays, which later ones do not repeat.
        self.has_close_failed = False
        self.pending: dict[int, Pending] = {}
        self.events, self.loop = Events(), Loop()
        route = Route(self.loop, settings, self.events, self._give_up)
        self.calls = Calls(route, Loop(), Login(settings, self.ttl), Checks(route, self.ttl))
        self.session = Session(self.calls, self.events, self._report)
        self.keys = Keys(self.calls, self.session, self.events)
        self.hook = None if settings.on_lock is None else Hook(settings.on_lock, self.events)
        self._running = native("_thread", "allocate_lock")()
        #: Whether the session's thread, or that of the calls, has ended. The other then ends too.
        self._is_ending = False
        #: With the time at which each has waited too long.
        self._waiting_jobs: OrderedDict[Job[Any], float] = OrderedDict()
        self._tasks: dict[Pending, Task[None]] = {}
        self._counted: set[Pending] = set()

    # For any thread.

    def ttl(self) -> int:
        """Returns the TTL that the cluster has granted last, or else the one to ask for."""
        return self.session.machine.ttl

    def grace(self) -> float:
        return self.settings.grace_for(self.ttl())

    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child, where the engine does not run."""
        return self.pid != os.getpid()

    def submit(self, pending: Pending, event: steps.Event) -> None:
        """Applies `event`, and reports to `pending` until `withdraw`."""
        if self.is_inherited():
            pending.resolve(errors.Closed("this call belongs to the parent process"))
            return
        self.pending[pending.handle] = pending
        if self._is_ending:
            pending.resolve(errors.Closed("the client is closed"))
            return
        if isinstance(pending, Job):
            self.post_call(partial(self._begin_job, pending))
        else:
            self.post(partial(self._begin, pending, event))
        self.start()

    def start(self) -> None:
        if not self._running.locked() and (refusal := _hosts.refusal_of_threads()):
            self._fail_all(refusal)
            return
        self.events.start()
        if not self._running.locked():
            try:
                start_native_thread(self._run)
            except RuntimeError as error:
                self._fail_all(errors.Unavailable(f"the client cannot start: {error}"))

    def withdraw(self, pending: Pending) -> None:
        """Gives up a request, a job or a receipt."""
        if not isinstance(pending, Job):
            self.post(partial(self._withdraw, pending))
        elif pending.is_done and not pending.is_endless:
            # Its task has ended, so the thread of the calls need not wake again.
            self.pending.pop(pending.handle, None)
        else:
            self.post_call(partial(self._withdraw_job, pending))
        if self._is_ending:
            self.pending.pop(pending.handle, None)

    def reconfigure(self, settings: Settings) -> None:
        """Takes effect at once, so that the next request has the settings on either thread."""
        self.settings = self.calls.route.settings = settings
        if (login := self.calls.login).user != settings.user:
            self.calls.login = Login(settings, self.ttl)
        elif not login.passwords.are_from(settings):
            login.passwords = Passwords(settings)
        self.post(partial(self.session.step, steps.Reconfigure(settings)))

    def drain(self, seconds: float, *, only_once: bool) -> None:
        """Ends all but the running jobs, and shuts down after those or after `seconds`.

        With `only_once`, the other jobs last only as long as those of `once`.
        """
        self.is_closing, deadline = True, _clock.now() + seconds
        is_running = self._running.locked() and not self.stopped.is_done
        if seconds and is_running and (not only_once or self._has_running_job(only_once)):
            self.post(lambda: Task(self.loop, self._drain(deadline, only_once)))
        else:
            self.shut_down()

    def shut_down(self) -> None:
        """Tells all work to stop, and begins to close. `finished` is resolved at the end."""
        self.is_closing = True
        for pending in self.pending.copy().values():
            pending.meet_stop()
        self.stopped.resolve(None)
        self.post(partial(self.session.step, steps.Shutdown()))
        self.post_call(self._end_streams)
        if self._running.acquire(blocking=False):
            self._finish()

    def post(self, task: Callable[[], object]) -> None:
        """Runs `task` on the session's thread."""
        if not self.is_inherited() and not self._is_ending:
            self.loop.post(task)

    def post_call(self, task: Callable[[], object]) -> None:
        """Runs `task` on the thread of the calls."""
        if not self.is_inherited() and not self._is_ending:
            self.calls.loop.post(task)

    def close_sockets(self) -> None:
        """Only for an engine whose threads do not run."""
        self.loop.close_sockets()
        self.calls.loop.close_sockets()

    def _fail_all(self, error: HoldfastError) -> None:
        for pending in self.pending.copy().values():
            pending.resolve(error)

    # For the session's thread.

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):
            return
        try:
            self.loop.open()
            self.calls.loop.open()
            engines.add(self)
            start_native_thread(self._run_calls)
        except (OSError, RuntimeError) as error:
            engines.discard(self)
            self.close_sockets()
            self._running.release()
            self._fail_all(errors.Unavailable(f"the client cannot start: {error}"))
            return
        try:
            self.loop.enter()
            Task(self.loop, self._sweep())
            Task(self.loop, self.session.follow_password_file())
            Task(self.loop, self.calls.route.follow_name())
            self._serve()
        finally:
            try:
                self.loop.close()
            finally:
                self._is_ending = True
                self.calls.loop.post(lambda: None)

    def _serve(self) -> None:
        """Returns when the client is closed, and has ended its session and its writer's lease."""
        session, revoking = self.session, None
        while session.machine.phase is not Phase.FINISHED and not self._is_ending:
            left = session.machine.deadline() - _clock.now()
            self.loop.turn(min(left, _SESSION_SLEEP_SECONDS))
            session.step(None)
            if not revoking and session.machine.is_ending() and self.keys.writer.lease:
                revoking = Task(self.loop, self._revoke_writer())
        session.losses.finish()
        while revoking and not revoking.is_done() and not self._is_ending:
            self.loop.turn(_SESSION_SLEEP_SECONDS)

    async def _revoke_writer(self) -> None:
        revocation = self.loop.delegate(self.calls.loop, self.keys.writer.close)
        await self.loop.within(_REVOKE_SECONDS, revocation, errors.Silent())

    async def _sweep(self) -> None:
        while True:
            await self.loop.sleep(_SWEEP_SECONDS)
            for pending in self.pending.copy().values():
                pending.sweep()

    async def _drain(self, deadline: float, only_once: bool) -> None:
        for pending in self.pending.copy().values():
            pending.meet_close()
        while _clock.now() < deadline and self._has_running_job(only_once):
            await self.loop.sleep(_DRAIN_CHECK_SECONDS)
        self.shut_down()

    def _has_running_job(self, only_once: bool) -> bool:
        jobs = (pending for pending in self.pending.copy().values() if pending.is_running_job())
        return any(job.is_once or not only_once for job in jobs)

    def _give_up(self) -> None:
        self.session.step(steps.Replaced())
        generation = self.calls.route.generation
        self.post_call(partial(setattr, self.calls.links, "generation", generation))

    def _report(self, action: steps.Notify | steps.Resolve | steps.Evicted) -> None:
        if pending := self.pending.get(action.handle):
            if isinstance(action, steps.Notify):
                pending.notice(action.message)
            elif isinstance(action, steps.Evicted):
                self.post(partial(self._report_loss, pending))
            else:
                pending.resolve(action.error)

    def _begin(self, pending: Pending, event: steps.Event) -> None:
        if self.is_closing:
            pending.meet_close()
        if not pending.error:
            self.session.step(event)

    def _withdraw(self, pending: Pending) -> None:
        self.pending.pop(pending.handle, None)
        self.session.step(steps.Release(pending.handle))
        self._report_loss(pending)

    def _report_loss(self, pending: Pending) -> None:
        if holds := pending.take_given_up():
            receipt = _LossReceipt(self, holds)
            self.pending[receipt.handle] = receipt
            self.session.step(steps.Receipt(pending.handle, receipt.handle))

    # For the thread of the calls.

    def _run_calls(self) -> None:
        loop = self.calls.loop
        try:
            loop.enter()
            while not self._is_ending:
                self._start_jobs()
                due = next(iter(self._waiting_jobs.values()), inf)
                loop.turn(min(due - loop.time(), _CALLS_SLEEP_SECONDS))
        finally:
            self._finish()

    def _finish(self) -> None:
        self._is_ending = True
        for job in [job for job, task in self._tasks.items() if self.keys.writer.is_in_doubt(task)]:
            job.resolve(errors.OutcomeUnknown("the write may or may not apply: the client closed"))
        self._fail_all(errors.Closed("the client is closed"))
        self.calls.loop.close()
        self.events.close()
        self.stopped.resolve(None)
        self.finished.resolve(None)
        engines.discard(self)

    def _end_streams(self) -> None:
        self.keys.publisher.stop()
        # Other calls continue, so that work can save its state before it returns.
        for job in self._tasks.keys() - self._counted:
            if isinstance(job, Job) and job.outlasts_close:
                continue
            job.resolve(errors.Closed("the client is closed"))

    def _begin_job(self, job: Job[Any]) -> None:
        if job.error:
            return
        if job.is_endless:
            self._tasks[job] = Task(self.calls.loop, self._perform(job))
        else:
            self._waiting_jobs[job] = self.calls.loop.time() + self.settings.timeout
            self._start_jobs()

    def _withdraw_job(self, job: Job[Any]) -> None:
        self.pending.pop(job.handle, None)
        self._waiting_jobs.pop(job, None)
        self._counted.discard(job)
        if task := self._tasks.pop(job, None):
            task.cancel()

    def _start_jobs(self) -> None:
        while self._waiting_jobs:
            job, due = next(iter(self._waiting_jobs.items()))
            if self.calls.loop.time() >= due:
                job.resolve(errors.Unavailable("earlier calls of this client have no response yet"))
            elif len(self._counted) < _MOST_CALLS:
                self._counted.add(job)
                self._tasks[job] = Task(self.calls.loop, self._perform(job))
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
        engines.pop().close_sockets()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
