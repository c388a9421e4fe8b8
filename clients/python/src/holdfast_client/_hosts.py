"""The servers and patches under which the engine's threads could not do their work."""

import sys
from typing import Any

from ._errors import Unsupported


def refuse_unfit() -> None:
    patcher = sys.modules.get("eventlet.patcher")
    if patcher and any(map(patcher.is_monkey_patched, ("thread", "socket", "select"))):
        raise Unsupported("eventlet has patched this process: use gevent, threads or asyncio")
    if (uwsgi := _uwsgi()) and not uwsgi.has_threads:
        raise Unsupported(
            "uWSGI runs no thread between requests, so locks would be neither renewed nor "
            "released: start it with --enable-threads"
        )


def refusal_of_threads() -> Unsupported | None:
    """Returns why this process must start no thread, although its children may.

    uWSGI forks its workers without telling Python. If another thread has the GIL or waits for it
    at that moment, the worker inherits that state without the thread, and hangs for ever.
    """
    uwsgi = _uwsgi()
    if not uwsgi or uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler():
        return None
    if not uwsgi.masterpid() and uwsgi.numproc == 1:
        # This process becomes the only worker.
        return None
    return Unsupported(
        "uWSGI has not forked its workers yet, and a thread of the client could make them hang: "
        "make this call in a worker, or start uWSGI with --lazy-apps"
    )


def _uwsgi() -> Any:
    """The server itself provides this module."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None
