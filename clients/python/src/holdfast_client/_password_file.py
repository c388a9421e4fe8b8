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
    text, is_valid = _valid_start(data)
    line, *rest = re.split("[\r\n]", text.removeprefix("\ufeff"), maxsplit=1)
    if not rest and len(data) == _MOST_BYTES:
        raise OSError("its first line is too long; check that this is the right file")
    if not rest and not is_valid:
        raise OSError("its first line is not text; save the file in UTF-8")
    if not line:
        raise OSError("its first line is empty; put the password there")
    return line


def _valid_start(data: bytes) -> tuple[str, bool]:
    """Decodes UTF-8 or UTF-16 up to the first fault. Also returns whether there was none."""
    encoding = "utf-8"
    if re.match(rb"\xff\xfe|[^\0]\0", data):
        encoding = "utf-16-le"
    elif re.match(rb"\xfe\xff|\0[^\0]", data):
        encoding = "utf-16-be"
    try:
        return data.decode(encoding), True
    except UnicodeDecodeError as error:
        return data[: error.start].decode(encoding), False
