"""Lists the public API of the Python client, from its source."""

from collections.abc import Iterator
from pathlib import Path

import griffe
from griffe import ParameterKind

POSITIONAL = (ParameterKind.positional_only, ParameterKind.positional_or_keyword)


def facts(source: Path) -> Iterator[str]:
    package = griffe.load("holdfast_client", search_paths=[source])
    return of_object(package.name, package)


def of_object(path: str, found: griffe.Object | griffe.Alias) -> Iterator[str]:
    """`path` is the public one, so an object can move between private modules and base classes."""
    match found.final_target if isinstance(found, griffe.Alias) else found:
        case griffe.Module() as module:
            for name in map(str, module.exports or ()):
                yield from of_object(f"{path}.{name}", module[name])
        case griffe.Class() as class_:
            yield from of_class(path, class_)
        case griffe.Function() as function:
            yield from of_function(path, function)
        case griffe.Attribute() as attribute:
            yield path
            if attribute.annotation:
                yield f"{path}: {attribute.annotation}"
            elif "class-attribute" in attribute.labels:
                yield f"{path} = {attribute.value}"
        case other:
            raise TypeError(f"{path}: {other!r} cannot be listed")


def of_class(path: str, class_: griffe.Class) -> Iterator[str]:
    yield f"class {path}"
    private = {base.name for base in class_.mro()} - set(map(str, class_.package.exports or ()))
    for ancestor in [class_, *class_.mro()]:
        bases = (str(base).partition("[")[0] for base in ancestor.bases)
        yield from (f"{path} is a {base}" for base in bases if base not in private)
    for name, member in class_.all_members.items():
        if name == "__init__" and takes_private_types(class_, member):
            continue
        if not name.startswith("_") or (name.endswith("__") and member.is_function):
            yield from of_object(f"{path}.{name}", member)


def takes_private_types(class_: griffe.Class, init: griffe.Object | griffe.Alias) -> bool:
    """Whether only the library can call this constructor."""
    assert isinstance(init, griffe.Function | griffe.Alias)
    public = set(map(str, class_.package.exports or ()))
    types = (it.annotation for it in init.parameters if isinstance(it.annotation, griffe.Expr))
    return any(
        isinstance(part, griffe.ExprName)
        and part.canonical_path.startswith("holdfast_client._")
        and part.name not in public
        for annotation in types
        for part in annotation.iterate(flat=True)
    )


def of_function(path: str, function: griffe.Function) -> Iterator[str]:
    required = ", ".join(parameter.name for parameter in function.parameters if parameter.required)
    prefix = "async " if "async" in function.labels else ""
    yield f"{path}({required}) -> {prefix}{function.returns}"
    for position, parameter in enumerate(function.parameters):
        if parameter.name == "self":
            continue
        default = "" if parameter.required else f"={parameter.default}"
        if parameter.kind in POSITIONAL:
            yield f"{path} takes {parameter.name}{default} at position {position}"
        if parameter.kind != ParameterKind.positional_only:
            yield f"{path} takes {parameter.name}{default}"
