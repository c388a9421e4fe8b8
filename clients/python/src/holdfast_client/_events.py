"""Passes events to the logger `holdfast_client`, on a thread that nothing waits for."""

import contextvars
import logging
import os
import threading
from collections import deque
from contextlib import suppress

from ._waiting import Changes, block

#: While a handler is blocked, further events replace the oldest.
_MOST_UNLOGGED = 16_384
FLUSH_SECONDS = 0.5

log = logging.getLogger("holdfast_client")


class Events:
    def __init__(self) -> None:
        self._unlogged: deque[tuple[int, str, dict[str, object]]] = deque(maxlen=_MOST_UNLOGGED)
        self.changes = Changes()
        self._thread: threading.Thread | None = None
        self._is_closed = self._is_idle = False

    def emit(self, level: int, event: str, text: str, **fields: object) -> None:
        """Never blocks. `event` and `fields` become attributes of the record, after `holdfast_`."""
        extra = {f"holdfast_{name}": value for name, value in {"event": event, **fields}.items()}
        self._unlogged.append((level, text, extra))
        self.changes.notify()

    def start(self) -> None:
        """For a thread of the application: under gevent, handlers must run in a greenlet."""
        if self._thread is None:
            thread = threading.Thread(None, self._run, "holdfast-log", (os.getpid(),), daemon=True)
            # The next call of the application tries again.
            with suppress(RuntimeError):
                # A thread may inherit its context, whose blocks would keep earlier clients alive.
                contextvars.Context().run(thread.start)
                self._thread = thread

    def close(self) -> None:
        self._is_closed = True
        self.changes.notify()

    def has_logged_all(self) -> bool:
        return not self._unlogged and self._is_idle

    def flush(self) -> None:
        """Gives the handlers a moment before the process ends."""
        self.close()
        if self._thread:
            self._thread.join(FLUSH_SECONDS)

    def _run(self, pid: int) -> None:
        # A greenlet continues in a forked child.
        while os.getpid() == pid:
            self._is_idle = False
            try:
                level, text, extra = self._unlogged.popleft()
            except IndexError:
                self._is_idle = True
                self.changes.notify()
                if self._is_closed:
                    return
                block(self.changes, lambda: bool(self._unlogged) or self._is_closed)
                continue
            try:
                log.log(level, "%s", text, extra=extra)
            except Exception:
                self._thread = None
                raise
