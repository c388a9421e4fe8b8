"""Builds the ordinary programs with the libraries and the command of one release."""

import fcntl
import os
import shutil
import subprocess
import sys
from functools import cached_property
from pathlib import Path

from drivers import PROGRAM, ROOT, TARGET
from releases import COMMITS, PROGRAMS
from test_node import NODE, TOOLS, tool

TODAY = "today"
SOURCES = ROOT / "tests/clients/programs"
GO_MODULE = """module programs
go 1.24
require holdfast.invalid/holdfast v0.0.0
replace holdfast.invalid/holdfast => ./clients/go
"""
# These make a short run cheaper.
JAVA_FLAGS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def python_packages(age: str) -> Path:
    """Returns a folder with the packages that `age`.txt pins. It is kept for later runs."""
    pins, folder = SOURCES / f"{age}.txt", TARGET / f"clients/packages-{age}"
    installed = folder / "installed"
    with folder.with_suffix(".lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        wanted = sys.version + pins.read_text()
        if not installed.exists() or installed.read_text() != wanted:
            shutil.rmtree(folder, ignore_errors=True)
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
            subprocess.run([*pip, "--target", folder, "--requirement", pins], check=True)
            installed.write_text(wanted)
    return folder


class Installation:
    """Each language is built when it is first needed."""

    def __init__(self, release: str, folder: Path) -> None:
        self.release, self._folder = release, folder
        shutil.copytree(SOURCES, folder, dirs_exist_ok=True)
        (folder / "holdfast").symlink_to(PROGRAM if release == TODAY else PROGRAMS / release)
        if release == TODAY:
            (folder / "clients").symlink_to(ROOT / "clients")
        else:
            tool(ROOT, "git", "archive", f"--output={folder}/old.tar", COMMITS[release], "clients")
            tool(folder, "tar", "--extract", "--file=old.tar")

    def command(self, file: str, age: str) -> list[str | Path]:
        """Returns what runs a program. `age` chooses the packages of one in Python."""
        folder, source = self._folder, self._folder / file
        match source.suffix:
            case ".sh":
                return ["env", f"PATH={folder}:{os.environ['PATH']}", "sh", source]
            case ".py":
                path = f"PYTHONPATH={folder}/clients/python/src:{python_packages(age)}"
                return ["env", path, sys.executable, source]
            case ".go":
                (folder / "go.mod").write_text(GO_MODULE)
                tool(folder, "go", "build", "-o", source.stem, file, "service.go")
                return [folder / source.stem]
            case ".java":
                return ["java", *JAVA_FLAGS, "--class-path", self._java_classes, source.stem]
            case _:
                return [NODE, self._node_project / file]

    @cached_property
    def _java_classes(self) -> Path:
        library = (self._folder / "clients/java/src/main/java/holdfast").rglob("*.java")
        javac = ["javac", *(f"-J{it}" for it in JAVA_FLAGS), "-encoding", "UTF-8", "-d", "classes"]
        tool(self._folder, *javac, "-Xlint:all", "-Werror", *library, *self._folder.glob("*.java"))
        return self._folder / "classes"

    @cached_property
    def _node_project(self) -> Path:
        package = TOOLS / "package"
        if self.release != TODAY:
            package = self._folder / "clients/node"
            (package / "node_modules").symlink_to(TOOLS / "node_modules")
            tool(package, "npm", "run", "--silent", "--no-update-notifier", "build")
        (self._folder / "node_modules").mkdir()
        (self._folder / "node_modules/holdfast-client").symlink_to(package)
        return self._folder
