"""Where the application has called this package, for the warnings about long waits and holds."""

import contextlib
import sys
from types import CodeType
from typing import NamedTuple

_PLUMBING = (f"{__package__}.", contextlib.__name__)


class Site(NamedTuple):
    """Unlike a frame, it keeps no variable of the application alive."""

    code: CodeType
    line: int

    def __str__(self) -> str:
        return f"{self.code.co_qualname} ({self.code.co_filename}:{self.line})"


def call_site() -> Site:
    """Returns the present line of the innermost function of the application."""
    frame = sys._getframe(1)
    while str(frame.f_globals.get("__name__")).startswith(_PLUMBING) and frame.f_back:
        frame = frame.f_back
    return Site(frame.f_code, frame.f_lineno)
