"""The open `with` blocks: which hold each one releases, and which enclose the running code.

Python passes nothing from `__enter__` to `__exit__`, and threads or tasks may share a lock object.
"""

import dis
import inspect
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from math import inf
from types import FrameType, MethodType
from typing import Any, Generic, NamedTuple, TypeVar, cast

from ._engine import Engine
from ._holds import Guard, Spec, Ticket
from ._settings import to_text

G = TypeVar("G", bound=Guard)
F = TypeVar("F", bound=Callable[..., Any])

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
#: The instructions by which a `with` statement looks `__exit__` up.
_WITH = {dis.opmap[name] for name in ("BEFORE_WITH", "LOAD_SPECIAL") if name in dis.opmap}
#: A caller may keep thousands of guards, and each of its grants copies these.
_MOST_ACQUIRED = 16


class _Enclosing(NamedTuple):
    #: The thread or task. Its context may have been copied to another.
    user: object
    ticket: Ticket


_enclosing: ContextVar[tuple[_Enclosing, ...]] = ContextVar("holdfast_blocks", default=())
#: The latest holds from `acquire()`, which need no block.
_acquired: ContextVar[tuple[Ticket, ...]] = ContextVar("holdfast_acquired", default=())
#: The `with` statement that is about to call `__enter__`.
_statement: ContextVar[Callable[[], Any] | None] = ContextVar("holdfast_with", default=None)


def _open() -> list[_Enclosing]:
    blocks = _enclosing.get()
    return [it for it in blocks if not it.ticket.is_over() and not it.ticket.engine.is_inherited()]


def note_entered(user: object, ticket: Ticket) -> None:
    _enclosing.set((*(it for it in _open() if it.ticket is not ticket), _Enclosing(user, ticket)))


def take_over(caller: object, task: object) -> None:
    """For a task that works in the place of `caller`, and has a copy of its context."""
    _enclosing.set(tuple(_Enclosing(task if by is caller else by, it) for by, it in _open()))


def note_acquired(ticket: Ticket) -> None:
    kept = [it for it in _acquired.get() if not it.is_over()]
    _acquired.set((*kept, ticket)[-_MOST_ACQUIRED:])


def own_holds() -> Callable[[], list[Ticket]]:
    """Returns what lists the remaining holds of this caller, later and on any thread."""
    acquired, blocks = _acquired.get(), _enclosing.get()

    def remaining() -> list[Ticket]:
        # A guard loses its keeper to a block, or to another thread that works under it. The tasks
        # of a keeper that closes have inherited its guards, which must not admit new jobs.
        kept = [it for it in acquired if it.keeper and not it.is_keeper_closing]
        tickets = kept + [it.ticket for it in blocks]
        return [it for it in tickets if not it.is_over() and not it.has_ended()]

    return remaining


def innermost(engine: Engine) -> Ticket:
    for block in reversed(_open()):
        if block.ticket.engine is engine:
            return block.ticket
    raise RuntimeError("this code runs under no lock of this client")


def refuse_deadlock(user: object, engine: Engine, request: Spec) -> None:
    """Raises if `request` would wait for ever for the blocks that enclose it."""
    if request.wait < inf or not (blocks := _open()):
        return
    endpoints = engine.settings.endpoints
    own = [it for by, it in blocks if by is user and it.engine.settings.endpoints == endpoints]
    for want in request.wants:
        name = to_text(want.name)
        places = [ticket.places[name] for ticket in own if name in ticket.places]
        weight = want.weight + sum(place.weight for place in places)
        if weight > min([want.limit, *(place.limit for place in places)]):
            raise _reentered(name)


def _reentered(name: str) -> RuntimeError:
    return RuntimeError(
        f"an enclosing block holds {name!r}, and locks are not reentrant: "
        "pass the guard to the inner code"
    )


class Blocks(Generic[G]):
    """The open blocks of one lock object.

    A block belongs to the generator that has entered it, which a framework may resume on another
    thread or task, and otherwise to its thread or task.
    """

    def __init__(self) -> None:
        self._by_owner: dict[tuple[object, int], tuple[object, G]] = {}

    def check_free(self, user: object, request: Spec) -> None:
        if any(by is user and ticket.spec is request for by, ticket in _open()):
            raise _reentered(to_text(request.wants[0].name))

    def push(self, user: object, guard: G) -> None:
        for key, (_, old) in self._by_owner.copy().items():
            if old._ticket.statement and old._ticket.statement() is None:
                self._by_owner.pop(key, None)
        self._by_owner[_generator() or user, guard._ticket.handle] = user, guard

    def pop(self, user: object) -> G:
        blocks, owner = self._by_owner.copy(), _generator() or user
        keys = [key for key in blocks if key[0] is owner]
        keys = keys or [key for key, (by, _) in blocks.items() if by is user]
        if not keys and len(blocks) != 1:
            raise RuntimeError("a shared lock object must be left where it was entered")
        return self._by_owner.pop((keys or list(blocks))[-1])[1]


def _generator() -> FrameType | None:
    frame: FrameType | None = sys._getframe(2)
    while frame and not frame.f_code.co_flags & _GENERATOR:
        frame = frame.f_back
    return frame


class _WatchedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._method
        caller = sys._getframe(1)
        if caller.f_code.co_code[caller.f_lasti] not in _WITH:
            return MethodType(self._method, instance)
        bound = partial(self._method, instance)
        _statement.set(weakref.ref(bound))
        return bound


def watched(exit_method: F) -> F:
    """Lets the engine see the end of a `with` statement whose `__exit__` a signal has cut short.

    A signal handler can raise before the first line of any function. But the statement alone
    refers to the `__exit__` that it has looked up, so that object ends with it.
    """
    return cast(F, _WatchedExit(exit_method))


def take_statement(manager: object) -> Callable[[], object] | None:
    """For `__enter__`: a weak reference that lives as long as the statement that calls it."""
    reference = _statement.get()
    _statement.set(None)
    bound = reference and reference()
    return reference if bound and bound.args[0] is manager else None
