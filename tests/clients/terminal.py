"""An interactive bash on a terminal of its own, at which a test types as a user does."""

import fcntl
import os
import re
import select
import signal
import struct
import subprocess
import termios
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from drivers import environment
from inbox import PATIENCE, now

ROWS, COLUMNS = 24, 200
PROMPT, SHOWN_PROMPT = "[ended with $?] ", r"\[ended with (\d+)\]"


class Terminal:
    def __init__(self, device: int) -> None:
        self._device = device
        self.screen = ""
        self._unread = 0

    def type(self, keys: str) -> None:
        os.write(self._device, keys.encode())

    def find(self, pattern: str, seconds: float) -> re.Match[str] | None:
        """Waits for a match after the previous one."""
        deadline = now() + seconds
        while not (found := re.compile(pattern).search(self.screen, self._unread)):
            if now() > deadline:
                return None
            if select.select([self._device], [], [], max(deadline - now(), 0))[0]:
                self.screen += os.read(self._device, 1 << 16).decode(errors="replace")
        self._unread = found.end()
        return found

    def shows(self, pattern: str) -> re.Match[str]:
        found = self.find(pattern, PATIENCE.get())
        assert found, f"timed out: the terminal shows {pattern}"
        return found

    def exit_code(self) -> int:
        """Waits for the shell's next prompt."""
        return int(self.shows(SHOWN_PROMPT)[1])


def end_session(session: int) -> None:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(ProcessLookupError):
            if os.getsid(int(process.name)) == session:
                os.kill(int(process.name), signal.SIGKILL)


@contextmanager
def terminal(folder: Path, variables: Mapping[str, str]) -> Iterator[Terminal]:
    ours, theirs = os.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", ROWS, COLUMNS, 0, 0))
    env = environment({"PS1": PROMPT, "TERM": "vt100", "HOME": str(folder), **variables})
    # The tests may run in the background, where some signals are ignored.
    bash = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-i"]
    shell = subprocess.Popen(bash, cwd=folder, env=env, stdin=theirs, stdout=theirs, stderr=theirs)
    opened = Terminal(ours)
    try:
        opened.exit_code()
        yield opened
    finally:
        opened.find("$^", 0.01)
        print(opened.screen)
        end_session(shell.pid)
        shell.wait()
        os.close(ours)
        os.close(theirs)
