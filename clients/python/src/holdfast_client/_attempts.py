"""The calls and messages of `once`, from proto/holdfast/v1/jobs.proto."""

from enum import IntEnum
from typing import Annotated

from . import _codec
from ._settings import to_text
from ._struct import Struct

BEGIN = "/holdfast.v1.Jobs/Begin"
RENEW = "/holdfast.v1.Jobs/Renew"
FINISH = "/holdfast.v1.Jobs/Finish"


class Outcome(IntEnum):
    SUCCEEDED = 1
    FAILED = 2
    UNUSED = 3


class Verdict(IntEnum):
    WORK = 1
    DONE = 2


class AttemptRequest(Struct):
    name: Annotated[bytes, 1] = b""
    id: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0
    token: Annotated[int, 4] = 0
    retention_seconds: Annotated[int, 5] = 0
    attempts: Annotated[int, 6] = 0
    #: The result of `packed`.
    unused: Annotated[bytes, 7] = b""
    attempt: Annotated[int, 8] = 0
    outcome: Annotated[int, 9] = 0
    detail: Annotated[bytes, 10] = b""
    release: Annotated[bool, 11] = False


class BeginResponse(Struct):
    verdict: Annotated[int, 1] = 0
    attempt: Annotated[int, 2] = 0
    message: Annotated[str, 3] = ""


def packed(tokens: tuple[int, ...]) -> bytes:
    """Returns the content of a repeated field."""
    return b"".join(map(_codec._varint, tokens))


def key_of(request: AttemptRequest) -> str:
    """Returns the key of the record, for messages."""
    return to_text(request.name + b".once/" + request.id)
