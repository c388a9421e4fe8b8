"""The thread that runs the state machine, and what it shares with the application.

    application --post()--> inbox --> engine thread --> Machine --> Pending.changes --> application
                              ^                           |
                              +---- a thread per call <---+

The application only puts into a `SimpleQueue` and reads attributes. It holds no lock that the
engine needs, so it can be interrupted anywhere, and can call in from a signal handler. All calls
use the connection of the session, so they move when its Pings find a member dead or cut off.
"""

import copy
import itertools
import logging
import os
import random
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue

from . import _clock
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from ._errors import HoldfastError
from ._settings import Settings
from ._transport import Call, Link, Login

#: Further fenced calls wait for their turn.
_MOST_CALLS = 32
#: Timers stand still while the machine is suspended, so the engine reads the clock this often.
_LONGEST_SLEEP_SECONDS = 0.25
_FIRST_RETRY_SECONDS = 0.02
_LONGEST_RETRY_SECONDS = 1.0

log = logging.getLogger("holdfast_client")
log.addHandler(logging.NullHandler())
_handles = itertools.count(1)

#: The running engines. A forked child keeps its parent's here, because destroying their gRPC
#: objects could write to the parent's connections.
engines: set["Engine"] = set()


class Changes:
    """Wakes waiters. A listener runs on any thread, and must not block."""

    def __init__(self) -> None:
        self.listeners: set[Callable[[], object]] = set()

    def notify(self) -> None:
        for listener in self.listeners.copy():
            listener()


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


class Job(Pending):
    """Calls outside the Session stream. They run while a session is attached."""

    #: Whether a call with an unknown outcome may be repeated.
    is_repeatable = True
    #: Whether it follows a stream, which does not count against `_MOST_CALLS`.
    is_endless = False
    #: The pause before the last attempt, and why that failed.
    pause = 0.0
    trouble = ""

    def run(self, call: Call, lease: int) -> None:
        """Makes one attempt. Returning means success."""


class Engine:
    """The session of one client in one process."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.pid = os.getpid()
        self.usable_until = -inf
        #: Why no session is attached, or None.
        self.trouble: str | None = f"{settings.endpoints[0].address}: no answer yet"
        self.finished = Pending(self)
        self.pending: dict[int, Pending] = {}
        owner = settings.owner or f"{socket.gethostname()}:{self.pid}"
        self._machine = machine.Machine(settings, owner, random.SystemRandom().random())
        self._login = Login(settings)
        self._inbox: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._running = threading.Lock()
        self._session: Call | None = None
        self._requests: SimpleQueue[pb.Request | None] = SimpleQueue()
        self._lease = 0
        self._waiting_jobs: OrderedDict[Job, None] = OrderedDict()
        self._calls: dict[Job, Call] = {}
        self._counted_calls = 0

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
        if not self._running.locked():
            _spawn(self._run)

    def withdraw(self, pending: Pending) -> None:
        """Gives up a request, a job or a receipt."""
        self.post(partial(self._withdraw, pending))
        if self.finished.is_done:
            self.pending.pop(pending.handle, None)

    def shut_down(self) -> None:
        """Begins to close. `finished` is resolved at the end."""
        self.post(partial(self.step, machine.Shutdown()))
        if self._running.acquire(blocking=False):
            self._finish()

    def post(self, task: Callable[[], object]) -> None:
        """Runs `task` on the engine's thread."""
        if not self.is_inherited() and not self.finished.is_done:
            self._inbox.put(task)

    # For the engine's thread.

    def step(self, event: machine.Event) -> None:
        for action in self._machine.step(_clock.now(), event):
            self._perform(action)

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):
            return
        engines.add(self)
        try:
            while self._machine.phase is not machine.Phase.FINISHED:
                self._next_task()()
                self._start_jobs()
        finally:
            self._finish()

    def _next_task(self) -> Callable[[], object]:
        left = self._machine.deadline() - _clock.now()
        with suppress(Empty):
            timeout = None if left == inf else min(max(left, 0), _LONGEST_SLEEP_SECONDS)
            return self._inbox.get(timeout=timeout)
        return partial(self.step, None)

    def _finish(self) -> None:
        self.finished.is_done = True
        for pending in self.pending.copy().values():
            pending.resolve(errors.Closed("the client is closed"))
        for call in self._calls.values():
            call.cancel()
        self._disconnect()
        self.finished.resolve(None)
        engines.discard(self)

    def _begin(self, pending: Pending, event: machine.Event) -> None:
        if isinstance(pending, Job):
            self._queue_job(pending)
        self.step(event)

    def _withdraw(self, pending: Pending) -> None:
        self.pending.pop(pending.handle, None)
        if isinstance(pending, Job):
            self._waiting_jobs.pop(pending, None)
            if call := self._calls.get(pending):
                call.cancel()
        self.step(machine.Release(pending.handle))

    def _perform(self, action: machine.Action) -> None:
        match action:
            case machine.Send(message):
                self._requests.put(message)
            case machine.Confirm(usable_until):
                self.usable_until = usable_until
            case machine.Notify(handle, notice):
                if pending := self.pending.get(handle):
                    pending.notice(notice)
            case machine.Resolve(handle, error):
                if pending := self.pending.get(handle):
                    pending.resolve(error)
            case machine.Connect(stream, endpoint, first):
                link = Link(self.settings, self.settings.endpoints[endpoint], self._login)
                self._session, self._requests = Call(link), SimpleQueue()
                self._requests.put(first)
                _spawn(partial(self._read, stream, self._session, self._requests))
            case machine.Ready(lease):
                log.info("session %x is attached", lease)
                self._lease, self.trouble = lease, None
            case machine.Disconnect(error):
                self._report(error)
                if isinstance(error, errors.TokenRefused):
                    self._login.forget()
                self._disconnect()

    def _report(self, error: HoldfastError) -> None:
        assert self._session is not None
        is_news = self.trouble is None or not self._lease
        self.trouble = f"{self._session.link.endpoint.address}: {error}"
        is_trouble = is_news and self._machine.phase is not machine.Phase.FINISHED
        log.log(logging.WARNING if is_trouble else logging.DEBUG, "no session: %s", self.trouble)

    def _disconnect(self) -> None:
        self._requests.put(None)
        if self._session is not None:
            self._session.cancel()
        for job, call in self._calls.items():
            if job.is_repeatable:
                call.cancel()

    def _queue_job(self, job: Job) -> None:
        self._waiting_jobs[job] = None
        self._waiting_jobs.move_to_end(job, last=not job.is_endless)

    def _start_jobs(self) -> None:
        while self._waiting_jobs and self.trouble is None and self._session is not None:
            job = next(iter(self._waiting_jobs))
            if not job.is_endless and self._counted_calls >= _MOST_CALLS:
                return
            del self._waiting_jobs[job]
            if job.error is None:
                self._calls[job] = Call(self._session.link)
                self._counted_calls += not job.is_endless
                _spawn(partial(self._attempt, job, self._calls[job], self._lease))

    def _end_attempt(self, job: Job) -> None:
        del self._calls[job]
        self._counted_calls -= not job.is_endless
        if job.handle in self.pending and not job.is_settled():
            self._queue_job(job)

    # For the threads of calls.

    def _read(self, stream: int, call: Call, requests: SimpleQueue[pb.Request | None]) -> None:
        try:
            for message in call.session(iter(requests.get, None)):
                self.post(partial(self.step, machine.Received(stream, message)))
        except HoldfastError as error:
            self.post(partial(self.step, machine.Failed(stream, error.with_traceback(None))))

    def _attempt(self, job: Job, call: Call, lease: int) -> None:
        try:
            job.run(call, lease)
            job.resolve(None)
        except errors.Unavailable as error:
            job.trouble = f"{call.link.endpoint.address}: {error}"
            if isinstance(error, errors.TokenRefused):
                self._login.forget()
            if job.is_repeatable or isinstance(error, errors.NotApplied):
                job.pause = min(2 * job.pause or _FIRST_RETRY_SECONDS, _LONGEST_RETRY_SECONDS)
                time.sleep(job.pause)
            else:
                job.resolve(errors.Unavailable(f"the write may or may not apply: {job.trouble}"))
        except HoldfastError as error:
            job.resolve(error.with_traceback(None))
        except Exception as error:
            job.resolve(HoldfastError(f"the call failed: {error!r}"))
            raise
        finally:
            self.post(partial(self._end_attempt, job))


def _spawn(task: Callable[[], object]) -> None:
    threading.Thread(target=task, name="holdfast-client", daemon=True).start()
