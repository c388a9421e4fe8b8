"""Lists the public API of a Rust crate, from rustdoc's JSON."""

import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

# The other automatic traits differ between versions of the compiler.
AUTOMATIC_TRAITS = {"Send", "Sync", "Unpin"}


class Crate:
    """A package, as rustdoc describes it."""

    def __init__(self, package: str) -> None:
        wrapper = Path(__file__).with_name("rustdoc")
        rustdoc = {"RUSTDOC": str(wrapper), "RUSTDOCFLAGS": "-Awarnings"}
        command = ["cargo", "doc", "--quiet", "--locked", "--no-deps", "--lib", "-p", package]
        subprocess.check_call(command, env=os.environ | rustdoc)
        self.name = package.replace("-", "_")
        file = Path(os.environ["CARGO_TARGET_DIR"], "doc", f"{self.name}.json")
        document = json.loads(file.read_text())
        self.index = {int(id): item for id, item in document["index"].items()}
        self.root = self.index[document["root"]]

    def items(self) -> Iterator[tuple[str, Any]]:
        """Each item under each of its public paths."""
        return self.below(self.name, self.root)

    def below(self, path: str, module: Any) -> Iterator[tuple[str, Any]]:
        for item in self.all(module["inner"]["module"]["items"]):
            own = f"{path}::{item['name']}"
            if use := item["inner"].get("use"):
                own = path if use["is_glob"] else f"{path}::{use['name']}"
                item = self.index.get(use["id"], item)
            yield from self.below(own, item) if "module" in item["inner"] else [(own, item)]

    def all(self, ids: Iterable[int | None]) -> list[Any]:
        return [self.index[id] for id in ids if id is not None]

    def facts(self) -> Iterator[str]:
        for path, item in self.items():
            yield from self.of_item(path.removeprefix(f"{self.name}::"), item)

    def of_item(self, path: str, item: Any) -> Iterator[str]:
        ((kind, inner),) = item["inner"].items()
        match kind:
            case "function":
                prefix = "".join(
                    f"{it} " for it in ("async", "unsafe") if inner["header"][f"is_{it}"]
                )
                yield f"{path}: {prefix}fn{text(inner['generics'])}{text(inner['sig'])}"
            case "constant" | "assoc_const" | "assoc_type" | "type_alias":
                yield f"{path}: {kind} {text(inner['type'])}"
            case "struct" | "enum":
                # The messages of the protocol may gain fields, as all of protobuf's do.
                yield from self.of_shape(path, item, may_grow=path.startswith("pb::"))
                for block in self.all(inner.get("impls", ())):
                    yield from self.of_impl(path, block["inner"]["impl"])
            case _:
                raise TypeError(f"{path}: a {kind} cannot be listed")

    def of_shape(self, path: str, item: Any, may_grow: bool) -> Iterator[str]:
        """A type, variant or field, with its parts."""
        ((kind, inner),) = item["inner"].items()
        if kind == "struct_field":
            yield f"{path}: {text(inner)}"
            return
        yield f"{path}: {kind}{text(inner.get('generics'))}"
        if number := inner.get("discriminant"):
            yield f"{path} = {number['value']}"
        ids, is_complete = parts(inner)
        if is_complete and not may_grow and "non_exhaustive" not in str(item["attrs"]):
            names = sorted(part["name"] for part in self.all(ids))
            yield f"{path} has only [{text(names)}]"
        for part in self.all(ids):
            yield from self.of_shape(f"{path}::{part['name']}", part, may_grow)

    def of_impl(self, path: str, impl: Any) -> Iterator[str]:
        trait = text(impl["trait"])
        if (
            impl["blanket_impl"]
            or impl["is_negative"]
            or trait in ("StructuralPartialEq", "TrivialClone")
        ):
            return
        if trait and (not impl["is_synthetic"] or trait in AUTOMATIC_TRAITS):
            yield f"{path}: impl {trait} for {text(impl['for'])}"
        for item in self.all(impl["items"]):
            if not trait or "assoc_type" in item["inner"]:
                yield from self.of_item(f"{path}::{item['name']}", item)


def parts(inner: Any) -> tuple[list[int | None], bool]:
    """The fields or variants of a type, and whether all of them are public."""
    match inner:
        case {"variants": ids}:
            return ids, not inner["has_stripped_variants"]
        case {"kind": {"tuple": ids}}:
            return ids, None not in ids
        case {"kind": {"plain": fields} | {"struct": fields}}:
            return fields["fields"], not fields["has_stripped_fields"]
    return [], True


def text(node: Any, separator: str = ", ") -> str:
    """A type or signature, much as in Rust. Paths are cut to their last part, so items can move."""
    match node:
        case None | str():
            return node or ""
        case list():
            return separator.join(map(text, node))
        case {"path": path, "args": arguments}:
            return f"{path.rpartition('::')[2]}{text(arguments)}"
        case {"args": arguments, "constraints": constraints}:
            return f"<{text(arguments + constraints)}>" if arguments or constraints else ""
        case {"params": parameters, "where_predicates": predicates}:
            named = [it for it in parameters if not it["name"].startswith("impl ")] + predicates
            return f"<{text(named)}>" if named else ""
        case {"inputs": inputs, "output": output}:
            types = [it[1] if isinstance(it, list) else it for it in inputs]
            return f"({text(types)}) -> {text(output) or '()'}"
        case {
            "name": name,
            "kind": {"type": {"bounds": bounds}} | {"lifetime": {"outlives": bounds}},
        } | {"type": name, "bounds": bounds}:
            return f"{text(name)}: {text(bounds, ' + ')}".removesuffix(": ")
        case {"name": name, "binding": binding}:
            return f"{name} = {text(binding)}"
        case {"name": name, "self_type": owner}:
            return f"{text(owner)}::{name}"
        case {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}:
            return "&" + f"{text(lifetime)} {'mut ' * is_mutable}{text(target)}".lstrip()
        case {"trait": trait}:
            return text(trait)
        case {"impl_trait": bounds}:
            return f"impl {text(bounds, ' + ')}"
        case {"traits": bounds}:
            return f"dyn {text(bounds, ' + ')}"
        case {"tuple": types}:
            return f"({text(types)})"
        case {"slice": element}:
            return f"[{text(element)}]"
        case {"type": element, "len": length}:
            return f"[{text(element)}; {length}]"
        case dict() if len(node) == 1:
            return text(*node.values())
    raise TypeError(f"{node} cannot be printed")
