"""Each library is installed outside the checkout as a user would, and takes a lock from there."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cluster import Cluster
from drivers import ROOT, RUST_PROGRAMS, TARGET, environment
from inbox import in_some_round

pytestmark = pytest.mark.xdist_group("installation")

PIP = (sys.executable, "-m", "pip")
OFFLINE = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(TARGET / "clients/wheels")}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def run(folder: Path, *command: str | Path, **variables: str) -> str:
    env = environment(OFFLINE | variables)
    env.pop("PYTHONPATH", None)
    return subprocess.check_output(command, cwd=folder, env=env, text=True)


def takes_a_lock(cluster: Cluster, folder: Path, *command: str | Path) -> None:
    assert "token" in in_some_round(partial(run, folder, *command, **cluster.variables))


def copy_of(language: str, folder: Path) -> Path:
    return Path(shutil.copytree(ROOT / "clients" / language, folder / "clients" / language))


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_pip_installs_the_package(cluster: Cluster, tmp_path: Path, source: str) -> None:
    repository = tmp_path / "repository"
    package = copy_of("python", repository)
    if source == "wheel":
        run(tmp_path, *PIP, "wheel", "--no-deps", "--no-build-isolation", package)
        (wheel,) = tmp_path.glob("holdfast_client-*-py3-none-any.whl")
        requirement = str(wheel)
    else:
        git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.invalid")
        for arguments in (["init"], ["add", "."], ["commit", "--message=test"]):
            run(repository, *git, *arguments, GIT_CONFIG_GLOBAL="/dev/null")
        requirement = f"git+{repository.as_uri()}#subdirectory=clients/python"
    run(tmp_path, sys.executable, "-m", "venv", "--without-pip", "venv")
    python = tmp_path / "venv/bin/python"
    run(tmp_path, *PIP, "--python", python, "install", "--no-compile", requirement)
    shutil.copy(package / "examples/readers_writer.py", tmp_path)
    shutil.rmtree(repository)

    (installed,) = tmp_path.glob("venv/lib/*/site-packages")
    assert (installed / "holdfast_client/py.typed").exists()
    assert not (installed / "google/protobuf").exists()
    takes_a_lock(cluster, tmp_path, python, "readers_writer.py")


def test_go_builds_with_the_module_and_nothing_else(cluster: Cluster, tmp_path: Path) -> None:
    library = copy_of("go", tmp_path)
    module = run(library, "go", "list", "-m").strip()
    application = Path(
        shutil.copytree(library / "examples/readers_writer", tmp_path / "application")
    )
    run(application, "go", "mod", "init", "application")
    run(application, "go", "mod", "edit", f"-replace={module}={library}")
    run(application, "go", "mod", "tidy", GOPROXY="off")
    assert len(run(application, "go", "list", "-m", "all").splitlines()) == 2
    takes_a_lock(cluster, application, "go", "run", ".")


def test_the_packaged_crate_has_every_file_of_its_build(tmp_path: Path) -> None:
    """Compiling it again would take minutes, so this compares it with cargo's list of inputs."""
    run(ROOT, "deploy/package-rust", tmp_path)
    (package,) = tmp_path.glob("holdfast-rust-*.tar.gz")
    run(tmp_path, "tar", "--extract", "--file", package)
    unpacked = tmp_path / package.name.removesuffix(".tar.gz")
    # This reads the manifests, and fails if one needs the repository's workspace.
    run(unpacked / "clients/rust", "cargo", "tree", "--offline", "--edges=no-dev")
    listed = (RUST_PROGRAMS / "singleton.d").read_text().partition(": ")[2].split()
    inputs = [Path(path).resolve() for path in listed]
    needed = [path.relative_to(ROOT) for path in inputs if not path.is_relative_to(TARGET)]
    assert Path("clients/rust/src/lib.rs") in needed
    assert [path for path in needed if not (unpacked / path).exists()] == []
