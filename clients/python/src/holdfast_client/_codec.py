"""The protobuf wire format, as far as our messages use it.

A message is a dataclass whose fields are `Annotated[TYPE, NUMBER]`. The types are `int` (any
varint, read as int64), `bool`, `str`, `bytes`, `TYPE | None` and `tuple[MESSAGE, ...]`.
Unknown fields are skipped. The `protobuf` package is not used, because its generated code works
only with some versions of it, and the application may need another.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

from ._errors import Unavailable

M = TypeVar("M")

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
    out = bytearray()
    kind: type = type(message)
    for number, field in _fields(kind).items():
        value = getattr(message, field.name)
        if value is None or not (value or field.optional):
            continue
        if isinstance(value, int):
            out += _varint(number << 3 | _VARINT) + _varint(value & _MASK)
        elif isinstance(value, str):
            out += sized(number, value.encode(errors="replace"))
        elif isinstance(value, bytes):
            out += sized(number, value)
        else:
            for item in value if field.repeated else (value,):
                out += sized(number, encode(item))
    return bytes(out)


def decode(kind: type[M], data: bytes) -> M:
    """Returns the message in `data`, or raises `DecodeError`."""
    key: type = kind
    fields = _fields(key)
    values: dict[str, Any] = {}
    for number, raw in split(data):
        if (field := fields.get(number)) is None:
            continue
        if isinstance(raw, int) != (field.kind in (int, bool)):
            raise DecodeError(f"{kind.__name__}.{field.name} has the wrong wire type")
        value: object
        if isinstance(raw, int):
            value = field.kind(raw - 2**64 if raw >> 63 else raw)
        elif field.kind is str:
            value = raw.decode(errors="replace")
        else:
            value = raw if field.kind is bytes else decode(field.kind, raw)
        if field.repeated:
            values.setdefault(field.name, []).append(value)
        else:
            values[field.name] = value
    return kind(**{name: tuple(v) if type(v) is list else v for name, v in values.items()})


def sized(number: int, data: bytes) -> bytes:
    """Returns `data` as the length-delimited field `number`."""
    return _varint(number << 3 | _SIZED) + _varint(len(data)) + data


def split(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yields the number and the raw value of each field."""
    at = 0
    while at < len(data):
        tag, at = _read_varint(data, at)
        wire_type = tag & 7
        if wire_type == _VARINT:
            value, at = _read_varint(data, at)
            yield tag >> 3, value
            continue
        if wire_type == _SIZED:
            size, at = _read_varint(data, at)
        elif wire_type in (_FIXED64, _FIXED32):
            size = 8 if wire_type == _FIXED64 else 4
        else:
            raise DecodeError(f"unknown wire type {wire_type}")
        if at + size > len(data):
            raise DecodeError("a field is truncated")
        yield tag >> 3, data[at : at + size]
        at += size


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
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: bytes, start: int) -> tuple[int, int]:
    if start < len(data) and data[start] < 0x80:
        return data[start], start + 1
    value = 0
    for index, byte in enumerate(data[start : start + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value & _MASK, start + index + 1
    raise DecodeError("a varint is truncated or too long")
