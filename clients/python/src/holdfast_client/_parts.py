"""Finds the processes, threads, futures and lazy iterators in what the work of `once` has returned.

It opens only the collections and iterators of the standard library. It consumes nothing, and calls
no method that the application can override. Even `isinstance` would ask a proxy for its class.

What an iterator reads is an *input*. It is searched too, but does not count as the work's data.
"""

import asyncio
import concurrent.futures
import gc
import inspect
import itertools
import operator
import subprocess
import sys
import threading
from collections import ChainMap, UserDict, UserList, deque, namedtuple
from collections.abc import Iterable
from enum import Enum, auto
from multiprocessing.process import BaseProcess
from types import (
    AsyncGeneratorType,
    BuiltinMethodType,
    CoroutineType,
    GeneratorType,
    MappingProxyType,
    MethodDescriptorType,
    MethodType,
)
from typing import Any, NamedTuple

_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
_ITERABLE: tuple[Any, ...] = (list, tuple, set, frozenset, deque, *_VIEWS)
_STARTED = (
    *(concurrent.futures.Future, asyncio.Future, threading.Thread),
    *(subprocess.Popen, subprocess.CompletedProcess, asyncio.subprocess.Process, BaseProcess),
)
#: The iterators of collections, which know how many items remain.
_COUNTING: tuple[type, ...] = (
    *map(type, (iter([]), reversed([]), iter(()), iter(set()), iter(deque()), iter(range(0)))),
    *map(type, (iter({}), iter({}.values()), iter({}.items()))),
)
#: The iterators that call a function for each item.
_CALLING = (
    *(map, filter, type(iter(int, 0)), itertools.starmap, itertools.filterfalse),
    *(itertools.takewhile, itertools.dropwhile, itertools.accumulate, itertools.groupby),
)
_ITERATORS = (
    *(*_COUNTING, *_CALLING, zip, enumerate),
    *(it for _, it in inspect.getmembers(itertools, inspect.isclass) if hasattr(it, "__next__")),
)
#: Unlike `list`, these cannot run a generator that they are given.
_CONVERSIONS = (str, int, float, bool)
#: pandas reads a column with `ndarray.item`, and `re.finditer` calls `search`.
_READING_METHODS = ("item", "get", "__getitem__", "search")
#: What `DataFrame.itertuples` calls. All named tuples share it.
_MAKE_ROW = vars(namedtuple("Row", ()))["_make"].__func__.__code__
#: The generators of these modules hand out the results of tasks that run without them.
_POOLS = ("concurrent.futures._base", "concurrent.futures.process", "multiprocessing.pool")
#: Their variables that lead to those tasks.
_TASKS = ("fs", "iterable", ".0")
#: Reading so few items again costs less than remembering each row of a table.
_FEW_ITEMS = 32


class Started(NamedTuple):
    """A process or its result, a thread, or a future."""

    part: object
    is_input: bool


class _Kind(Enum):
    DATA = auto()
    COLLECTION = auto()
    STARTED = auto()
    COROUTINE = auto()
    GENERATOR = auto()
    ITERATOR = auto()


class Parts:
    """The search of one value. Its time is linear, at any depth and with any cycles."""

    def __init__(self, value: object) -> None:
        self._unread: deque[tuple[Any, _Kind, bool]] = deque()
        #: By address. Keeping the objects stops others from getting their addresses.
        self._seen: dict[tuple[int, bool], object] = {}
        self._kinds: dict[int, _Kind] = {}
        self._coroutines: list[Any] = []
        self._iterators: list[Any] = []
        self._has_data = False
        self.add(value, is_input=False)

    def add(self, value: object, *, is_input: bool) -> None:
        """Includes a value in the search, such as the result of a future."""
        self._add_all([value], is_input)

    def find_started(self) -> list[Started]:
        """Searches all that was added since the last call."""
        started = []
        while self._unread:
            part, kind, is_input = self._unread.popleft()
            if (key := (id(part), is_input)) in self._seen:
                continue
            if kind is _Kind.COLLECTION:
                if self._open(part, is_input):
                    self._seen[key] = part
                continue
            self._seen[key] = part
            if kind is _Kind.STARTED:
                started.append(Started(part, is_input))
            elif kind is _Kind.COROUTINE:
                self._coroutines.append(part)
            elif kind is _Kind.GENERATOR and (tasks := _tasks_of(part)):
                self._add_all(tasks, is_input)
            else:
                self._iterators.append(part)
                if kind is _Kind.ITERATOR:
                    self._add_all(gc.get_referents(part), is_input=True)
        return started

    def find_idle(self) -> object | None:
        """Returns a part whose code has not run. Call it last, because a task may be running it."""
        idle = [it for it in self._coroutines if it.cr_frame is not None]
        # Beside other results, an iterator is one more result.
        lazy = () if self._has_data else filter(_is_lazy, self._iterators)
        return next(itertools.chain(idle, lazy), None)

    def _open(self, collection: Any, is_input: bool) -> bool:
        """Returns whether a second visit must be prevented."""
        keys, items = _content(collection)
        unread = len(self._unread)
        self._add_all(items, is_input)
        # A key is a label for its value.
        self._add_all(keys, is_input, are_results=False)
        self._has_data |= not items and not is_input
        return len(self._unread) > unread or len(items) > _FEW_ITEMS

    def _add_all(self, parts: Iterable[object], is_input: bool, are_results: bool = True) -> None:
        kinds, data, has_data = self._kinds, _Kind.DATA, False
        for part in parts:
            if (kind := kinds.get(id(type(part)))) is None:
                kind = kinds[id(type(part))] = _kind_of(type(part))
            if kind is data:
                has_data = True
            else:
                self._unread.append((part, kind, is_input))
        self._has_data |= has_data and are_results and not is_input


def _kind_of(cls: type) -> _Kind:
    # No value can come from this module unless it is loaded, and loading it has side effects.
    pool = sys.modules.get("multiprocessing.pool")
    if issubclass(cls, (*_STARTED, *((pool.AsyncResult, pool.IMapIterator) if pool else ()))):
        return _Kind.STARTED
    if issubclass(cls, (dict, MappingProxyType, *_ITERABLE)) or _content_attribute(cls):
        return _Kind.COLLECTION
    if cls is CoroutineType:
        return _Kind.COROUTINE
    if cls is GeneratorType or cls is AsyncGeneratorType:
        return _Kind.GENERATOR
    return _Kind.ITERATOR if issubclass(cls, _ITERATORS) else _Kind.DATA


def _content_attribute(cls: type) -> str | None:
    """For the collections that are written in Python. `issubclass` would run hooks for these."""
    bases = inspect.getmro(cls)
    if any(it is UserDict or it is UserList for it in bases):
        return "data"
    return "maps" if any(it is ChainMap for it in bases) else None


def _content(collection: Any) -> tuple[list[object], list[object]]:
    """Returns the keys and the items. They are copies, because other threads may be writing."""
    cls = type(collection)
    if issubclass(cls, dict):
        return list(dict.keys(collection)), list(dict.values(collection))
    for base in _ITERABLE:
        if issubclass(cls, base):
            return [], list(base.__iter__(collection))
    if attribute := _content_attribute(cls):
        return [], [inspect.getattr_static(collection, attribute, None)]
    return [], gc.get_referents(collection)


def _tasks_of(generator: Any) -> list[object]:
    """Returns the source of the results of `Executor.map`, `as_completed` or `imap`."""
    frame = getattr(generator, "gi_frame", None)
    if frame is None or frame.f_globals.get("__name__") not in _POOLS:
        return []
    variables = frame.f_locals
    # With a buffer, only reading submits the remaining tasks.
    if variables.get("buffersize"):
        return []
    return [variables[name] for name in _TASKS if name in variables]


def _is_lazy(iterator: Any) -> bool:
    """Whether reading it would run code. An iterator among its inputs is asked separately."""
    cls = type(iterator)
    if cls is GeneratorType or cls is AsyncGeneratorType:
        # A collection of any class is data, and so is its own iterator.
        return not _is_exhausted(iterator) and iterator.__name__ not in ("__iter__", "__aiter__")
    if not issubclass(cls, _CALLING):
        return False
    inputs = [it for it in gc.get_referents(iterator) if it is not cls]
    sources = inputs[0] if cls is map and type(inputs[0]) is tuple else inputs
    return any(map(_may_work, inputs)) and not any(map(_is_exhausted, sources))


def _may_work(function: Any) -> bool:
    """Whether it is a function that does more than convert data, as in `map(int, lines)`."""
    cls = type(function)
    if cls is MethodType:
        return getattr(function.__func__, "__code__", None) is not _MAKE_ROW
    if issubclass(cls, BuiltinMethodType) and function.__name__ in _READING_METHODS:
        return False
    if cls is MethodDescriptorType and function.__objclass__ in (str, bytes):
        return False
    is_conversion = cls is operator.itemgetter or any(function is it for it in _CONVERSIONS)
    return callable(function) and not is_conversion


def _is_exhausted(iterator: Any) -> bool:
    """False if only reading it could tell."""
    cls = type(iterator)
    if cls is GeneratorType:
        return iterator.gi_frame is None
    if cls is AsyncGeneratorType:
        return iterator.ag_frame is None
    return issubclass(cls, _COUNTING) and operator.length_hint(iterator) == 0
