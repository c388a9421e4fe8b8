"""A password file, and its format."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from . import _secrets
from ._errors import InvalidArgument

#: Only so much of a file is read, because a wrong path may lead to a huge one.
_MOST_BYTES = 64 << 10
#: These name open descriptors, whose numbers may later belong to other files.
_DESCRIPTORS = ("/dev/stdin", "/dev/fd", "/proc")


class PasswordFile(NamedTuple):
    #: Absolute. Links stay in it, because a secret store may replace them.
    path: Path
    #: Whether it can be read again.
    is_lasting: bool


def load(given: str | os.PathLike[str]) -> tuple[str, PasswordFile]:
    """Reads the password for the first time, or raises `InvalidArgument`."""
    path = Path(given).absolute()
    try:
        is_lasting = path.is_file() and not any(map(path.is_relative_to, _DESCRIPTORS))
        return read(path), PasswordFile(path, is_lasting)
    except (OSError, ValueError) as error:
        text = f"the password file {_secrets.shown_path(given)}: {_secrets.reason(error)}"
    # Raised here, it has no context that repeats the path.
    raise InvalidArgument(text)


def read(path: Path) -> str:
    """Returns the first line without its line break, or raises `OSError`."""
    data = b""
    # A buffer would add system calls, each of which competes with a renewal for the GIL.
    with path.open("rb", buffering=0) as file:
        while more := file.read(_MOST_BYTES - len(data)):
            data += more
    first = re.split(rb"[\r\n]", data, maxsplit=1)[0]
    if len(first) == _MOST_BYTES:
        raise OSError("its first line is too long; check that this is the right file")
    try:
        line = first.decode("utf-8-sig")
    except UnicodeDecodeError:
        # That error contains the password.
        line = None
    if line is None:
        raise OSError("its first line is not valid UTF-8; save the file in UTF-8")
    # UTF-16 without a byte order mark is often valid UTF-8, and would become a wrong password.
    if "\0" in line:
        raise OSError("its first line has a NUL character; save the file in UTF-8")
    if not line:
        raise OSError("its first line is empty; put the password there")
    return line
