"""Notes a session's lease for `holdfast reap`, which frees it when this process has ended.

The folder's path leads through a descriptor, so it exists only in a process whose end `reap` can
prove.
"""

import logging
import os
from contextlib import suppress
from pathlib import Path

from ._events import Events


def note(before: int, now: int, events: Events) -> None:
    """Replaces the note of the lease `before` by that of `now`. Either is 0 for none.

    No work runs under either, so a slow disk delays no stop.
    """
    if not (folder := os.environ.get("HOLDFAST_REAP")):
        return
    # A note that stays only costs `reap` a call.
    with suppress(OSError):
        Path(folder, f"{before:x}").unlink()
    try:
        if now:
            Path(folder, f"{now:x}").touch()
    except OSError as error:
        text = (
            "holdfast reap cannot free this process's locks, which must inherit the descriptor in "
            f"HOLDFAST_REAP: {error}"
        )
        events.emit(logging.WARNING, "reap", text)
