"""Lists the public API of the library for Java, from its compiled classes."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

CLASS = re.compile(r"^public ([^\n]*?(?:class|interface)) ([\w.$]+)(.*?) \{\n(.*?)^\}", re.M | re.S)
SETTINGS = ("groupId", "artifactId", "maven.compiler.release")
MODULE = re.compile(r"^module ([\w.]+) \{\n(.*?)^\}", re.M | re.S)


def facts(package: Path) -> Iterator[str]:
    pom = ElementTree.parse(package / "pom.xml")
    for setting in SETTINGS:
        yield f"{setting} is {pom.findtext('.//{*}' + setting)}"
    described = describe(package)
    if module := MODULE.search(described):
        # Programs require it by the name that releases had in their manifest.
        yield f"Automatic-Module-Name is {module[1]}"
        yield from (f"module: {it}" for it in re.findall(r"exports [\w.]+", module[2]))
    else:
        yield f"Automatic-Module-Name is {pom.findtext('.//{*}Automatic-Module-Name')}"
    classes = CLASS.findall(described)
    public = {name for _, name, _, _ in classes}
    for kind, name, supertypes, body in classes:
        # A type in an interface is public even if that interface is not.
        if name.partition("$")[0] not in public:
            continue
        yield f"{name}: {kind}{supertypes}"
        members = [it.strip(" ;").replace("synchronized ", "") for it in body.splitlines()]
        yield from (f"{name}: {member}" for member in members)
        if kind == "interface":
            yield f"{name}: {sum(' abstract ' in it for it in members)} to implement"


def describe(package: Path) -> str:
    sources = (package / "src/main").rglob("*.java")
    with TemporaryDirectory() as folder:
        subprocess.check_call(
            ["javac", "--release=17", "-encoding", "UTF-8", "-d", folder, *sources]
        )
        classes = Path(folder).rglob("*.class")
        return subprocess.check_output(["javap", "-protected", "-constants", *classes], text=True)
