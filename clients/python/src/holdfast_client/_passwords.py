"""Decides which passwords a login sends, and when, while their file changes.

The file and the cluster never change at the same moment. If the file is first, the last password
that worked stays in use. If the cluster is first, its refusal counts as an outage for a while.

Both threads of the engine use it without a lock. A race between them costs one more login.
"""

import random
import time
from functools import partial
from math import inf
from pathlib import Path

from . import _errors as errors
from . import _password_file
from ._loop import Loop
from ._settings import Settings
from ._waiting import Changes, start_native_thread

#: A login waits for a read until this long after its beginning, and then uses the last content.
_READ_WAIT_SECONDS = 0.5
#: A read that takes this long is reported. A busy machine alone does not cause that.
_READ_HANGS_SECONDS = 5.0
#: Each refusal costs a member a run of bcrypt, so the pause between tries doubles between these.
_FIRST_PAUSE_SECONDS = 1.0
_LONGEST_PAUSE_SECONDS = 30.0

PASSING_REFUSAL = "the password is refused; put the new one into the password file"


class _Backoff:
    def __init__(self) -> None:
        self._pause, self._until = 0.0, -inf
        self._spread = random.SystemRandom().uniform(0.5, 1)

    def is_over(self) -> bool:
        return time.monotonic() >= self._until

    def take_turn(self) -> bool:
        """Returns whether a try may begin now, and then starts the next pause."""
        if not self.is_over():
            return False
        self._pause = min(max(2 * self._pause, _FIRST_PAUSE_SECONDS), _LONGEST_PAUSE_SECONDS)
        self._until = time.monotonic() + self._pause * self._spread
        return True


class Passwords:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        file = settings.password_file
        #: The file, if it can change.
        self.path = file.path if file and file.is_lasting else None
        #: The last line that the file had, and the last such line that the cluster has refused.
        self._newest = settings.password
        self._refused: str | None = None
        #: The line of the last successful login, or else the first one.
        self._working = settings.password
        self._has_worked = False
        #: Since when the cluster refuses both, and with which text.
        self._lockout: tuple[float, str] | None = None
        self._backoff = _Backoff()
        self._reading_since = inf
        self._read_error: str | None = None
        self._read_ended = Changes()

    def are_from(self, settings: Settings) -> bool:
        own = self._settings
        return (own.password, own.password_file) == (settings.password, settings.password_file)

    async def refresh(self, loop: Loop) -> None:
        """Reads the file again. A file system that hangs occupies one thread."""
        if not self.path:
            return
        if (since := self._reading_since) == inf:
            since = self._reading_since = time.monotonic()
            try:
                start_native_thread(partial(self._read, self.path))
            except RuntimeError as error:
                self._read_error, self._reading_since = str(error), inf
        left = since + _READ_WAIT_SECONDS - time.monotonic()
        await loop.until(self._read_ended, lambda: self._reading_since != since, left)

    def _read(self, path: Path) -> None:
        try:
            if (line := _password_file.read(path)) != self._newest:
                self._newest, self._refused, self._backoff = line, None, _Backoff()
            self._read_error = None
        except OSError as error:
            self._read_error = str(error)
        finally:
            self._reading_since = inf
            self._read_ended.notify()

    def for_login(self) -> list[str]:
        """Returns the lines to try without a token. Raises the last refusal if it is too early."""
        lockout = self._lockout
        if lockout and self._refused == self._newest and not self._backoff.take_turn():
            raise errors.WrongPassword(lockout[1])
        return list(dict.fromkeys((self._newest, self._working)))

    def is_switch_due(self) -> bool:
        return self._newest != self._working and self._backoff.is_over()

    def for_switch(self) -> str | None:
        """Returns the new line that a client with a token tries now, if any."""
        return self._newest if self.is_switch_due() and self._backoff.take_turn() else None

    def forms(self, line: str) -> list[str]:
        """Returns what a line may mean: spaces at its end are usually a slip, but not always."""
        trimmed = line.rstrip(" \t")
        has_two = self._settings.password_file and trimmed not in (line, "")
        return [line, trimmed] if has_two else [line]

    def note_accepted(self, line: str) -> bool:
        """Returns whether the password has changed with this login."""
        has_changed = line != self._working
        self._working, self._has_worked, self._lockout = line, True, None
        if line == self._refused:
            self._refused = None
        return has_changed

    def note_refused(self, line: str) -> None:
        if line == self._newest:
            self._refused = line

    def note_lockout(self, refusal: str, ttl: int) -> errors.HoldfastError:
        """The cluster refuses all lines. Returns the error for callers, which passes for a TTL."""
        if self.path and self._has_worked:
            if not (lockout := self._lockout):
                lockout = self._lockout = time.monotonic(), refusal
                self._backoff = _Backoff()
            if time.monotonic() < lockout[0] + ttl:
                return errors.NotApplied(PASSING_REFUSAL)
        return errors.Unauthenticated(f"cannot authenticate: {refusal}")

    def trouble(self) -> str | None:
        """Returns why the client does not use what is in the file."""
        if time.monotonic() > self._reading_since + _READ_HANGS_SECONDS:
            cause = "reading it hangs; check its file system"
        elif error := self._read_error:
            cause = error
        elif self._refused == self._newest:
            cause = "the cluster refuses its password; correct it, or run `holdfast user passwd`"
        else:
            return None
        return f"the client keeps its last password, and tries {str(self.path)!r} again: {cause}"
