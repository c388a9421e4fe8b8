"""Lists the public API of the package for Node, from the declarations that tsc has written."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

SETTINGS = ("name", "type", "engines", "exports")
EXPORT = re.compile(r'export (type )?\{(.*)\} from "\./(.*)\.js";')
# tsc indents all further lines of a declaration, except those with its closing braces.
DECLARATION = re.compile(r"^(?:export )?(?:declare )?(\w+) (\w+)(.*(?:\n[ }].*)*)", re.M)
MEMBER = re.compile(r"^    (\S.*(?:\n    [ }].*)*);", re.M)
COMMENT = re.compile(r"^ */\*\*.*?\*/\n", re.M | re.S)


def facts(package: Path) -> Iterator[str]:
    """The package must be built."""
    manifest = json.loads((package / "package.json").read_text())
    # A further condition leaves the others as they were.
    if for_require := manifest["exports"].pop("require", None):
        yield f"exports for require is {json.dumps(for_require)}"
    for setting in SETTINGS:
        yield f"{setting} is {json.dumps(manifest[setting])}"
    index = package / manifest["types"]
    for line in index.read_text().splitlines():
        if line.startswith("/// <reference "):
            continue
        export = EXPORT.fullmatch(line)
        assert export, f"this form of export is not understood: {line}"
        module = COMMENT.sub("", index.with_name(f"{export[3]}.d.ts").read_text())
        names = re.findall(r"\w+", export[2])
        yield from (f"{name} is exported" for name in names)
        yield from (f"{name} is a value" for name in names if not export[1])
        declarations = DECLARATION.findall(module)
        # Their signatures can use further types of the module.
        names += re.findall(r"\b[A-Z]\w*", " ".join(it[2] for it in declarations if it[1] in names))
        for kind, name, rest in declarations:
            if name in names:
                yield from (" ".join(f"{kind} {name}{it}".split()) for it in details(kind, rest))


def details(kind: str, rest: str) -> Iterator[str]:
    if kind in ("class", "interface"):
        yield rest.partition(" {\n")[0]
        members = [it for it in MEMBER.findall(rest) if not it.startswith(("#", "private "))]
        yield from (f": {member}" for member in members)
        if kind == "interface":
            names = (re.split("[:(<]", it.removeprefix("readonly "))[0] for it in members)
            yield f" requires [{', '.join(sorted(it for it in names if not it.endswith('?')))}]"
    elif rest.startswith(' = "'):
        # Releases add names of events.
        yield from (f" includes {it}" for it in rest.strip(" =;").split(" | "))
    else:
        yield rest
