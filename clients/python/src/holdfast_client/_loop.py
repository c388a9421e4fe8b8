"""The event loop of each of the engine's threads: coroutines, timers and sockets.

Each system call gives up the GIL, and getting it back can take as long as the application's next
call into C. So a renewal must need very few of them, and time without the GIL must not count as a
member's silence. asyncio's loop offers neither, and would use what gevent has patched.
"""

import select
import socket
import time
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Generic, TypeVar, cast

from ._waiting import Changes, native, start_native_thread

T = TypeVar("T")
Routine = Coroutine[Any, Any, T]

#: A longer step means that this thread was kept from running.
_LONGEST_STEP_SECONDS = 0.05
#: This part of such time does not count for time limits. The rest does, so that they still end.
_EXCUSED = 0.75

#: Passes a callback to another thread, at the cost of a system call.
Courier = Callable[[Callable[[], object]], object]

#: Its attribute `loop` is the loop that this thread runs.
_thread = native("_thread", "_local")()


def running() -> "Loop | None":
    """Returns the loop of the calling thread. The application's threads have none."""
    return getattr(_thread, "loop", None)


class Task(Generic[T]):
    """A running coroutine. `ended` is notified when it has returned or failed."""

    _value: T

    def __init__(self, loop: "Loop", routine: Routine[T]) -> None:
        self._loop, self._routine = loop, routine
        self._error: Exception | None = None
        self.ended = Changes()
        loop.tasks[self] = inf
        self.wake()

    def is_done(self) -> bool:
        return self not in self._loop.tasks

    def has_failed(self) -> bool:
        return self._error is not None

    def result(self) -> T:
        if self._error:
            raise self._error.with_traceback(None)
        return self._value

    def wake(self) -> None:
        """Any thread may call this."""
        if running() is self._loop:
            self._loop.ready[self] = None
        else:
            self._loop.post(self.wake)

    def cancel(self) -> None:
        """Ends the coroutine where it waits. Its `finally` blocks run, and must not wait."""
        if self._loop.tasks.pop(self, None) is not None and self._loop.current is not self:
            self._routine.close()

    def discard(self, dispose: Callable[[T], object]) -> None:
        """Cancels it, or disposes of the result that it has already."""
        self.cancel()
        if hasattr(self, "_value"):
            dispose(self._value)

    def step(self) -> None:
        try:
            due = self._routine.send(None)
        except StopIteration as stop:
            self._value = stop.value
        except Exception as error:
            self._error = error
        else:
            if self.is_done():
                self._routine.close()
            else:
                self._loop.tasks[self] = due
            return
        self._loop.tasks.pop(self, None)
        self.ended.notify()


class Loop:
    def __init__(self) -> None:
        #: Each task, with the time at which it wakes by itself.
        self.tasks: dict[Task[Any], float] = {}
        self.ready: dict[Task[Any], None] = {}
        self.current: Task[Any] | None = None
        #: The open sockets, with what to do when one is ready. Those in `writing` want to write.
        self.sockets: dict[socket.socket, Callable[[], object]] = {}
        self.writing: set[socket.socket] = set()
        #: What to do before the next sleep, so that messages share a write.
        self.flushes: dict[Callable[[], object], None] = {}
        #: The seconds that `time` has left out so far.
        self.excused = 0.0
        self._batches: dict[Courier, list[Callable[[], object]]] = {}
        self._inbox: deque[Callable[[], object]] = deque()
        self._waker: socket.socket | None = None
        self._is_asleep = False
        self._expected_by = inf

    def open(self) -> None:
        """Prepares the first `turn`, or raises `OSError`."""
        self._poll = native("select", "poll") if hasattr(select, "poll") else None
        plain = native("socket", "socket")
        self._waker, woken = (plain(fileno=end.detach()) for end in socket.socketpair())
        self._waker.setblocking(False)
        self.sockets[woken] = lambda: woken.recv(4096)

    def enter(self) -> None:
        """Makes the calling thread the one that runs this loop."""
        _thread.loop = self

    def close(self) -> None:
        """Ends all tasks and connections."""
        for task in list(self.tasks):
            task.cancel()
        self.close_sockets()
        if running() is self:
            _thread.loop = None
        self._send_batches()

    def close_sockets(self) -> None:
        """Sends nothing, so a forked child can close its copies of its parent's."""
        for one in filter(None, (*self.sockets, self._waker)):
            one.close()
        self.sockets.clear()

    def post(self, call: Callable[[], object]) -> None:
        """Runs `call` in the loop. Any thread or signal handler may use this, and nothing else."""
        self._inbox.append(call)
        if self._is_asleep and self._waker:
            self._is_asleep = False
            try:
                self._waker.send(b"\0")
            except OSError as error:
                # The loop has ended. An error without a number comes from a signal handler.
                if error.errno is None:
                    raise

    def batch(self, courier: Courier, callback: Callable[[], object]) -> None:
        """Passes `callback` on before the next sleep, together with all others for `courier`."""
        self._batches.setdefault(courier, []).append(callback)

    def _send_batches(self) -> None:
        while self._batches:
            courier, callbacks = self._batches.popitem()
            # An asyncio loop that is closed has no task left to wake.
            with suppress(RuntimeError):
                courier(partial(_call_all, callbacks))

    def time(self) -> float:
        now = time.monotonic()
        self.excused += _EXCUSED * max(now - self._expected_by, 0)
        self._expected_by = now + _LONGEST_STEP_SECONDS
        return now - self.excused

    def turn(self, timeout: float) -> None:
        """Writes, sleeps for at most `timeout` seconds, and handles what has happened."""
        # A late write reads its answer too, and the next renewal must not age during the sleep.
        for _ in range(2):
            for flush in list(self.flushes):
                # A task may have moved its connection to another loop meanwhile.
                if flush not in self.flushes:
                    continue
                del self.flushes[flush]
                flush()
                if self._run_tasks():
                    timeout = 0
        self._send_batches()
        due = min(self.tasks.values(), default=inf)
        timeout = max(min(timeout, due - self.time()), 0)
        self._is_asleep = True
        if self._inbox or self.ready or self.flushes:
            timeout, self._is_asleep = 0, False
        self._expected_by += timeout
        ready = self._select(timeout)
        self._is_asleep = False
        # The waker is the oldest socket, and the least urgent.
        for one in reversed(ready):
            if handle := self.sockets.get(one):
                handle()
                self._run_tasks()
        for _ in range(len(self._inbox)):
            self._inbox.popleft()()
        if due <= (now := self.time()):
            self.ready.update((task, None) for task, at in self.tasks.items() if at <= now)
        self._run_tasks()

    def _select(self, timeout: float) -> list[socket.socket]:
        if self._poll is None:
            lists = native("select", "select")(self.sockets, self.writing, self.writing, timeout)
            return [one for one in self.sockets if any(one in some for some in lists)]
        poll = self._poll()
        for one in self.sockets:
            poll.register(one, select.POLLIN | (select.POLLOUT if one in self.writing else 0))
        ready = dict(poll.poll(timeout * 1000))
        return [one for one in self.sockets if one.fileno() in ready]

    def _run_tasks(self) -> bool:
        ready, self.ready = self.ready, {}
        for self.current in ready:
            if not self.current.is_done():
                self.current.step()
        self.current = None
        return bool(ready)

    @types.coroutine
    def until(
        self, changes: Changes, is_ready: Callable[[], object], timeout: float = inf
    ) -> Generator[float, None, bool]:
        """Returns whether `is_ready()` became true in time."""
        assert self.current
        wake, due = self.current.wake, self.time() + timeout
        changes.listeners.add(wake)
        try:
            while not is_ready():
                if self.time() >= due:
                    return False
                yield due
            return True
        finally:
            changes.listeners.discard(wake)

    async def sleep(self, seconds: float) -> None:
        await self.until(Changes(), bool, seconds)

    @types.coroutine
    def within(
        self, seconds: float, routine: Routine[T], late: Exception
    ) -> Generator[float, None, T]:
        """Returns the result of `routine`, or cancels it after `seconds` and raises `late`."""
        due = self.time() + seconds
        try:
            # The routine runs first, because a response that has arrived counts even if it is late.
            while True:
                wakes_at = routine.send(None)
                if self.time() >= due:
                    raise late
                yield min(wakes_at, due)
        except StopIteration as stop:
            return cast(T, stop.value)
        finally:
            routine.close()

    async def delegate(self, other: "Loop", run: Callable[[], Routine[T]]) -> T:
        """Runs a coroutine in the `other` loop. It cannot be cancelled, so it needs a time limit.

        The result arrives after all that the other loop has posted to this one before.
        """
        ended: list[Task[T]] = []
        changes = Changes()

        def receive(task: Task[T]) -> None:
            ended.append(task)
            changes.notify()

        def start() -> None:
            task = Task(other, run())
            task.ended.listeners.add(partial(self.post, partial(receive, task)))

        other.post(start)
        await self.until(changes, ended.__len__)
        return ended[0].result()

    async def elsewhere(self, blocking: Callable[[], T]) -> T:
        """Runs `blocking` on a thread of its own. It may raise `OSError`, and so does this."""
        outcome: list[T | OSError] = []
        ended = Changes()

        def run() -> None:
            try:
                outcome.append(blocking())
            except OSError as error:
                outcome.append(error)
            except Exception as error:
                outcome.append(OSError(str(error)))
            self.post(ended.notify)

        with suppress(RuntimeError):
            start_native_thread(run)
            await self.until(ended, outcome.__len__)
        result = outcome[0] if outcome else OSError("cannot start a thread")
        if isinstance(result, OSError):
            raise result
        return result


def _call_all(callbacks: list[Callable[[], object]]) -> None:
    for callback in callbacks:
        callback()
