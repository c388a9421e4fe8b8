"""The base class of the many internal messages, events and actions."""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
class Struct:
    """Each subclass is a dataclass, which only the type checker treats as frozen.

    A frozen dataclass compiles six methods at each import, and assigns its fields slowly. These
    compile only `__init__`, for their first instance, and share the rest.
    """

    def __init_subclass__(cls) -> None:
        # Without a docstring, `dataclass` would spend as long again on deriving one.
        cls.__doc__ = cls.__doc__ or cls.__name__
        cls.__match_args__ = tuple(cls.__annotations__)  # type: ignore[attr-defined, misc]

    def __init__(self, *values: object, **named: object) -> None:
        dataclass(type(self), eq=False, repr=False).__init__(self, *values, **named)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({fields})"
