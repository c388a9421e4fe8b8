"""The protobuf wire format, as far as our messages use it.

A message is a dataclass whose fields are `Annotated[TYPE, NUMBER]`. The types are `int` (any
varint, read as int64), `bool`, `str`, `bytes`, `TYPE | None` and `tuple[MESSAGE, ...]`.
Unknown fields are skipped. The `protobuf` package is not used, because its generated code works
only with some versions of it, and the application may need another.
"""

from functools import cache
from typing import Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

from ._errors import Unavailable

M = TypeVar("M")
Buffer = bytes | bytearray | memoryview

_VARINT, _FIXED64, _SIZED, _FIXED32 = 0, 1, 2, 5
_MASK = 2**64 - 1


class DecodeError(Unavailable):
    """The bytes are not a message of the expected type."""


class _Field(NamedTuple):
    name: str
    kind: type
    repeated: bool
    #: Whether only None is left out, and not 0 or the empty text.
    optional: bool


def encode(message: object) -> bytes:
    """Returns the bytes of a message, without the fields that have their default."""
    parts: list[bytes] = []
    kind: type = type(message)
    for number, (name, _, repeated, optional) in _fields(kind).items():
        value = getattr(message, name)
        if value is None or not (value or optional):
            continue
        if isinstance(value, int):
            parts += _varint(number << 3 | _VARINT), _varint(value & _MASK)
        elif isinstance(value, str):
            parts += _sized(number, value.encode(errors="replace"))
        elif isinstance(value, bytes):
            parts += _sized(number, value)
        else:
            for item in value if repeated else (value,):
                parts += _sized(number, encode(item))
    return b"".join(parts)


def decode(kind: type[M], data: Buffer) -> M:
    """Returns the message in `data`, or raises `DecodeError`."""
    key: type = kind
    return kind(**_read(_fields(key), memoryview(data), 0, len(data)))


def encode_oneof(kinds: tuple[type | None, ...], message: object) -> bytes:
    """Returns a message that is only a oneof, whose `kinds` are numbered from 1. None is a gap."""
    return b"".join(_sized(kinds.index(type(message)) + 1, encode(message)))


def decode_oneof(kinds: tuple[type[M] | None, ...], data: Buffer) -> M | None:
    """Returns the content of such a message, or None for another kind."""
    key: tuple[type | None, ...] = kinds
    return next(iter(_read(_oneof_fields(key), memoryview(data), 0, len(data)).values()), None)


def unpack(data: bytes) -> list[int]:
    """Returns the numbers of a packed repeated field, which a message has as `bytes`."""
    view, at, numbers = memoryview(data), 0, []
    while at < len(view):
        number, at = _read_varint(view, at)
        numbers.append(number)
    return numbers


def _read(fields: dict[int, _Field], data: memoryview, at: int, end: int) -> dict[str, Any]:
    """Returns the fields between two offsets. That costs less than a slice for each level."""
    values: dict[str, Any] = {}
    lists: dict[str, list[object]] = {}
    while at < end:
        # Most tags and numbers have one byte, and a call for each would double the time.
        tag, at = (data[at], at + 1) if data[at] < 0x80 else _read_varint(data, at)
        wire_type = tag & 7
        if wire_type in (_VARINT, _SIZED):
            raw, start = (
                (data[at], at + 1) if at < end and data[at] < 0x80 else _read_varint(data, at)
            )
            at = start + raw if wire_type else start
        elif wire_type in (_FIXED64, _FIXED32):
            start, at = at, at + (8 if wire_type == _FIXED64 else 4)
        else:
            raise DecodeError(f"unknown wire type {wire_type}")
        if at > end:
            raise DecodeError("a field is truncated")
        if (field := fields.get(tag >> 3)) is None:
            continue
        name, kind, repeated, _ = field
        if (wire_type == _VARINT) != (kind is int or kind is bool):
            raise DecodeError(f"the field {name} has the wrong wire type")
        if wire_type == _VARINT:
            values[name] = kind(raw - 2**64 if raw >> 63 else raw)
        elif kind is bytes:
            values[name] = data[start:at].tobytes()
        elif kind is str:
            values[name] = str(data[start:at], "utf-8", "replace")
        elif repeated:
            lists.setdefault(name, []).append(kind(**_read(_fields(kind), data, start, at)))
        else:
            values[name] = kind(**_read(_fields(kind), data, start, at))
    for name, items in lists.items():
        values[name] = tuple(items)
    return values


def _sized(number: int, data: bytes) -> tuple[bytes, bytes, bytes]:
    return _varint(number << 3 | _SIZED), _varint(len(data)), data


@cache
def _oneof_fields(kinds: tuple[type | None, ...]) -> dict[int, _Field]:
    return {at: _Field(it.__name__, it, False, True) for at, it in enumerate(kinds, 1) if it}


@cache
def _fields(kind: type) -> dict[int, _Field]:
    fields = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        outer, number = get_args(hint)
        inner = get_args(outer)[0] if get_origin(outer) else outer
        fields[number] = _Field(
            name, inner, get_origin(outer) is tuple, type(None) in get_args(outer)
        )
    return dict(sorted(fields.items()))


def _varint(value: int) -> bytes:
    if value <= 0x7F:
        return value.to_bytes()
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: memoryview, start: int) -> tuple[int, int]:
    value = shift = 0
    for byte in data[start : start + 10]:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value & _MASK, start + shift // 7
    raise DecodeError("a varint is truncated or too long")
