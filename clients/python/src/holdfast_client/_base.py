"""What the clients of threads and of asyncio have in common: requests, fork, close and exit."""

import atexit
import inspect
import multiprocessing.util
import os
import string
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Generic, TypeVar, Unpack

from . import _clock, _jobs, _redirect
from ._calls import Fences
from ._engine import Engine, Job, engines
from ._errors import Closed, InvalidArgument, StillHeld, Unavailable
from ._events import FLUSH_SECONDS, log
from ._holds import SHARED, KeyJobs, Spec, Ticket, spec, want
from ._keys import Keys
from ._loop import Routine
from ._machine import CLOSE_SECONDS
from ._requests import describe
from ._settings import Options, resolve, seconds, to_bytes, to_label, to_name
from ._steps import Role
from ._waiting import Steps, Wait, block

T = TypeVar("T")

#: It leaves 3 of the 10 s of `docker stop` to stop the remaining work and to end the session.
_DEFAULT_DRAIN_SECONDS = 7


@dataclass(frozen=True)
class Status:
    """The state of a client's session.

    Attributes:
        connected: Whether a member has confirmed the session in time, so locks can be held.
        endpoint: The endpoint that is used or tried.
        cluster: The id and the incarnation of the client's cluster, once a member has responded.
        trouble: Why the client is not connected, or None.
    """

    connected: bool
    endpoint: str
    cluster: str | None
    trouble: str | None


class BaseLock:
    def __init__(self, client: "BaseClient[Any]", request: Spec) -> None:
        self._client = client
        self._spec = request


L = TypeVar("L", bound=BaseLock)


class BaseClient(KeyJobs, Generic[L]):
    _lock_type: type[L]
    _exemption: _redirect.Exemption | None = None

    def __init__(
        self, endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]
    ) -> None:
        self._engines: dict[_redirect.Scope, Engine] = {}
        self._settings = resolve(endpoints, options, os.environ)
        if endpoints is not None:
            self._exemption = _redirect.exempt(self._settings, self._scope().redirect)

    def __del__(self) -> None:
        # A hold whose guard was dropped lasts until the process ends.
        for engine in getattr(self, "_engines", {}).values():
            engine.post(partial(_close_if_unused, engine))

    def __repr__(self) -> str:
        addresses = ",".join(endpoint.address for endpoint in self._settings.endpoints)
        return f"<{type(self).__name__} {addresses}>"

    def __getstate__(self) -> dict[str, Any]:
        # A copy has the settings, and opens a session of its own.
        return self.__dict__ | {"_engines": {}}

    def status(self) -> Status:
        """Returns the state of the session at once, for a readiness probe.

        A client that has no session begins to open one.
        """
        engine = self._engine()
        session, trouble = engine.session, engine.session.trouble
        if engine.is_closing or engine.finished.is_done:
            trouble = "the client is closed"
        elif trouble:
            engine.post(session.keep)
            engine.start()
        elif _clock.now() >= session.usable_until:
            trouble = "no member has confirmed the session in time"
        return Status(not trouble, session.endpoint.address, engine.calls.route.home, trouble)

    def set_endpoints(self, endpoints: str | Sequence[str]) -> None:
        """Replaces the endpoints for all later connections. The session and its holds continue."""
        settings = self._settings.with_endpoints(endpoints)
        self._exemption = _redirect.exempt(settings, self._scope().redirect)
        self._settings = settings
        self._engine().reconfigure(self._scope().adapt(self._settings, self._exemption))

    def set_login(self, user: str, password: str) -> None:
        """Replaces the credentials. Call it before the old ones stop working.

        A session stays with the user who opened it, for as long as that user can authenticate.
        The password also replaces a password file.
        """
        to_name("user", user), to_name("password", password)
        self._settings = replace(self._settings, user=user, password=password, password_file=None)
        self._engine().reconfigure(self._scope().adapt(self._settings, self._exemption))

    def lock(
        self,
        name: str,
        *,
        wait: float | None = None,
        value: str | bytes = b"",
        label: str | None = None,
    ) -> L:
        """Returns the exclusive lock `name`, to be used in a `with` statement.

        Requests are granted in the order of their arrival. `wait` is the limit in seconds, after
        which acquiring raises `Busy`: 0 only tries, and None waits indefinitely, through any
        outage. `value` is what observers see. Locks are not reentrant: a wait without a limit for
        an enclosing block of the same thread or task raises `RuntimeError`.

        `label` names this request, such as by its trace id or its order, in at most 256 bytes. It
        appears in the errors of waiters, in logs, in the lock's history and in the web UI, so it
        must not be a secret. The option `on_lock` can supply all labels in one place.
        """
        return self._lock_type(self, spec(wait, label, want(name, value=value)))

    def read(self, name: str, *, wait: float | None = None, label: str | None = None) -> L:
        """Returns a read lock. Readers share it, and exclude `lock(name)`.

        A reader waits behind an earlier writer. So do not take it again while you hold it.
        """
        return self._lock_type(self, spec(wait, label, want(name, SHARED)))

    def semaphore(
        self,
        name: str,
        limit: int,
        *,
        weight: int = 1,
        wait: float | None = None,
        label: str | None = None,
    ) -> L:
        """Returns a claim to `weight` of the `limit` permits of the semaphore `name`.

        A semaphore is not created first. If clients pass different limits, each holder's applies.
        """
        return self._lock_type(self, spec(wait, label, want(name, limit, weight)))

    def all(self, *locks: str | L, wait: float | None = None, label: str | None = None) -> L:
        """Returns up to 16 locks as one, with one token. Such requests cannot deadlock each other.

        A request occupies its free names while it waits for the others. So it can deadlock with a
        caller that nests locks of the same names, even in sorted order.

        Each is the name of an exclusive lock, or the result of `lock`, `read` or `semaphore`,
        whose own `wait` and `label` are ignored: `hf.all("account/1", hf.read("rates"), wait=30)`.
        """
        wants = [lock._spec.wants if isinstance(lock, BaseLock) else [want(lock)] for lock in locks]
        return self._lock_type(self, spec(wait, label, *(one for some in wants for one in some)))

    def _scope(self) -> _redirect.Scope:
        return _redirect.Scope(os.getpid(), _redirect.find(self._settings, self._exemption))

    def _engine(self) -> Engine:
        """Returns the present engine. A forked child and a test with a member get a new one."""
        scope = self._scope()
        if (engine := self._engines.get(scope)) is None:
            settings = scope.adapt(self._settings, self._exemption)
            engine = self._engines.setdefault(scope, Engine(settings))
            _close_at_end_of_child(scope.pid)
            if scope.redirect:
                scope.redirect.engines.append(engine)
        return engine

    def _reopen(self) -> None:
        """Lets a client that has closed begin again, with a new session."""
        if self._engine().finished.is_done:
            self._engines.pop(self._scope(), None)

    def _job(self, call: Callable[[Keys, Fences], Routine[T]]) -> Job[T]:
        engine = self._engine()
        return Job(engine, partial(call, engine.keys, tuple))

    def _list(self, prefix: str | bytes) -> Job[tuple[int, dict[str, bytes]]]:
        start = to_bytes("prefix", prefix)
        return self._job(lambda keys, _: keys.list(start))

    def _delete_prefix(self, prefix: str | bytes, force: bool) -> Job[int]:
        start = to_name("prefix", prefix)
        return self._job(lambda keys, fences: keys.delete_prefix(start, force, fences))

    def _publish(self, key: str | bytes, value: str | bytes) -> Job[None]:
        name, data = to_name("key", key), to_bytes("value", value)
        return self._job(lambda keys, _: keys.publish(name, data))

    def _queue(self, name: str) -> Job[_jobs.Queue]:
        return Job(self._engine(), partial(_jobs.queue, self._engine(), to_name("name", name)))

    def _members(self, group: str) -> Job[tuple[str, ...]]:
        return Job(self._engine(), partial(_jobs.members, self._engine(), to_name("group", group)))

    def _connect(self) -> Job[int]:
        return Job(self._engine(), self._engine().session.attached)

    def _close(self, caller: object, drain: float | None) -> Steps:
        """Begins to close. The result yields what to wait for, and raises if locks remain."""
        engine = self._engine()
        limit = _DEFAULT_DRAIN_SECONDS if drain is None else seconds("drain", drain)
        kept = [ticket for ticket in _tickets(engine) if ticket.keeper is caller]
        for ticket in kept:
            ticket.is_keeper_closing = True
        had_holds = any(it.token and not it.has_left() for it in _tickets(engine))
        engine.drain(limit, only_once=drain is None)
        return _await_close(engine, limit, kept, had_holds)


def _await_close(engine: Engine, drain: float, kept: list[Ticket], had_holds: bool) -> Steps:
    yield Wait(engine.stopped.changes, engine.stopped.is_settled, drain)
    limit = engine.grace() + CLOSE_SECONDS
    yield Wait(engine.finished.changes, engine.finished.is_settled, limit)
    if not engine.finished.is_done:
        # The process may end before the recorders give these results up.
        for ticket in _tickets(engine):
            ticket.report_unrecorded("the close has waited in vain")
        yield Wait(engine.events.changes, engine.events.has_logged_all, FLUSH_SECONDS)
    for ticket in kept:
        if ticket.has_left():
            ticket.report_end()
    _check_closed(engine, had_holds)


def candidacy(name: str, value: str | bytes, label: str | None) -> Spec:
    return Spec((want(name, value=value),), role=Role.LEADER, label=to_label(label))


class _Names(string.Formatter):
    def convert_field(self, value: Any, conversion: str | None) -> Any:
        if isinstance(value, set | frozenset):
            raise InvalidArgument(
                "the name of a lock must not show a set, whose order differs between processes: "
                "pass a sorted list"
            )
        return super().convert_field(value, conversion)


def namer(template: str, function: Callable[..., object]) -> Callable[..., str]:
    """Returns what fills the name of a lock in with the arguments of a call of `function`."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a generator runs after its call has returned: use `with` inside it")
    signature = inspect.signature(function)

    def name(*args: object, **kwargs: object) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return _Names().vformat(template, (), bound.arguments)

    return name


def _check_closed(engine: Engine, had_holds: bool) -> None:
    held = [it for it in _tickets(engine) if it.token and it.has_work()]
    if held and not engine.finished.is_done:
        names = describe(held[0].spec.wants)
        raise StillHeld(f"the work under {names} has not returned, and keeps its lock until then")
    is_unrevoked = not engine.finished.is_done or engine.session.machine.has_left_its_lease()
    if is_unrevoked and not engine.has_close_failed:
        engine.has_close_failed = True
        why = engine.session.trouble or "no response in time"
        error = Unavailable(f"the session was not ended, so its locks stay until it expires: {why}")
        if had_holds:
            raise error
        report_unreleased(error)


def report_unreleased(error: Unavailable) -> None:
    """An outage must not fail a program that has finished, because it might then run again."""
    log.warning("%s", error, extra={"holdfast_event": "unreleased"})


def _tickets(engine: Engine) -> list[Ticket]:
    return [pending for pending in engine.pending.copy().values() if isinstance(pending, Ticket)]


def _close_if_unused(engine: Engine) -> None:
    if all(ticket.is_released for ticket in _tickets(engine)):
        engine.shut_down()


@cache
def _close_at_end_of_child(pid: int) -> None:
    """A forked child of `multiprocessing` runs no exit handlers."""

    def close() -> None:
        # Its finalizers can run before its other threads have ended.
        if all(it.daemon or it is threading.current_thread() for it in threading.enumerate()):
            _close_at_exit()

    if multiprocessing.parent_process():
        multiprocessing.util.Finalize(None, close, exitpriority=0)


def _report_unless_closed(
    report: Callable[[threading.ExceptHookArgs], object], failure: threading.ExceptHookArgs
) -> None:
    if not isinstance(failure.exc_value, Closed):
        report(failure)


@atexit.register
def _close_at_exit() -> None:
    """Frees the locks at once. Only those of daemon threads that still run are left to expire."""
    closing, running = [], engines.copy()
    if running:
        # Daemon threads that wait or watch now end with `Closed`, which is no failure.
        threading.excepthook = partial(_report_unless_closed, threading.excepthook)
    for engine in running:
        for ticket in _tickets(engine):
            if ticket.thread is threading.current_thread() or not ticket.thread.is_alive():
                ticket.release()
        engine.shut_down()
        if all(ticket.has_left() or not ticket.token for ticket in _tickets(engine)):
            closing.append(engine.finished)
    deadline = time.monotonic() + CLOSE_SECONDS
    for finished in closing:
        block(finished.changes, finished.is_settled, deadline - time.monotonic())
    for engine in running:
        engine.events.flush()
