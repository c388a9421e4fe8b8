"""Installs the peers and builds the clients, each at its first use."""

import json
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
FOLDER = Path(os.environ.get("BENCH_TOOLS", TARGET / "benches")).absolute()
BENCHES = ROOT / "benches"
CLIENTS = Path(os.environ.get("CLIENTS_FOLDER", ROOT / "clients")).absolute()
# The programs of `command` that need a build, apart from those that only some fleets use.
BUILT = ["harness", "go:holdfast", "go:etcd", "go:plain", "go:lean", "go:library"]
BUILT += ["fleet:go", "java:holdfast", "node:holdfast", "rust:timed"]
# The files of each client in benches/go/loop, beside main.go.
GO_FILES = {
    "holdfast": ["holdfast.go"],
    "etcd": ["etcd.go"],
    "plain": ["plain*.go"],
    "lean": ["rival*.go"],
    "library": ["library.go", "rivals*.go"],
}


def run(*words: object, cwd: Path = ROOT, **variables: object) -> None:
    environment = os.environ | {name: str(it) for name, it in variables.items()}
    subprocess.run(list(map(str, words)), cwd=cwd, env=environment, stdout=sys.stderr, check=True)


@cache
def installed() -> Path:
    run(BENCHES / "install", FOLDER)
    return FOLDER


def etcd(program: str = "etcd") -> Path:
    return installed() / "etcd/usr/bin" / program


def cargo(variable: str, selection: str) -> str:
    """Builds the program that these arguments select, unless the variable names it."""
    if variable in os.environ:
        return os.environ[variable]
    build = f"cargo build --locked {selection} --message-format=json-render-diagnostics"
    messages = map(json.loads, subprocess.check_output(build.split(), cwd=ROOT).splitlines())
    return str(next(it["executable"] for it in messages if it.get("executable")))


def go_path() -> Path:
    """Debian's libraries, which are no modules, and Holdfast's."""
    path = installed() / "go-libraries/usr/share/gocode"
    ours = path / "src/holdfast.invalid/holdfast"
    ours.parent.mkdir(exist_ok=True)
    ours.unlink(missing_ok=True)
    ours.symlink_to(CLIENTS / "go")
    return path


def go(folder: str, client: str) -> str:
    """Builds main.go with the files of one client."""
    sources, program = BENCHES / "go" / folder, installed() / f"go-{folder}-{client}"
    files = [sources / "main.go", *(it for files in GO_FILES[client] for it in sources.glob(files))]
    # Inherited flags could switch the race detector on.
    variables = {"GOFLAGS": "", "GOROOT": "", "CGO_ENABLED": "0", "GOPROXY": "off"}
    variables |= {"GOCACHE": str(FOLDER / "cache/go"), "GOTOOLCHAIN": "local"}
    if client in ("etcd", "library"):
        variables |= {"GO111MODULE": "off", "GOPATH": str(go_path())}
    run(FOLDER / "go/bin/go", "build", "-o", program, *files, cwd=CLIENTS / "go", **variables)
    return str(program)


def python(script: Path, venv: str = "python") -> list[str]:
    # Without cached bytecode, a start would measure the compiler.
    variables = [f"PYTHONPATH={CLIENTS}/python/src", f"PYTHONPYCACHEPREFIX={FOLDER}/cache/python"]
    interpreter = installed() / venv / "bin/python"
    return ["env", "-u", "PYTHONDONTWRITEBYTECODE", *variables, str(interpreter), str(script)]


@cache
def java_classes() -> Path:
    classes = FOLDER / "java-classes"
    shutil.rmtree(classes, ignore_errors=True)
    sources = [*BENCHES.glob("java/*.java"), *CLIENTS.glob("java/src/main/java/holdfast/**/*.java")]
    run("javac", "-J-XX:TieredStopAtLevel=1", "-encoding", "UTF-8", "-d", classes, *sources)
    return classes


@cache
def node_script() -> Path:
    """In a project that has installed the library's tarball."""
    project = FOLDER / "node-project"
    shutil.rmtree(project, ignore_errors=True)
    run(CLIENTS.parent / ".ci/node", "pack", project, CARGO_TARGET_DIR=FOLDER)
    (project / "package.json").write_text("{}")
    run(
        "npm", "install", "--offline", "--silent", "--no-audit", *project.glob("*.tgz"), cwd=project
    )
    return Path(shutil.copy(BENCHES / "node/loop.mjs", project))


@cache
def command(program: str) -> list[str]:
    """The words that start a program such as `go:etcd`."""
    match program.split(":"):
        case ["harness"]:
            return [cargo("HARNESS_BIN", "-p holdfast-harness")]
        case ["go", client]:
            return [go("loop", client)]
        case ["fleet", "python"]:
            return python(BENCHES / "python/fleet.py")
        case ["fleet", "rust"]:
            return command("rust:fleet")
        case ["fleet", "go"]:
            return [go("fleet", "holdfast")]
        case ["rust", example]:
            selection = f"--release -p holdfast-client --example {example}"
            return [cargo(f"RUST_{example.upper()}_BIN", selection)]
        case ["python", client]:
            venv = "python-etcd3" if client == "etcd3" else "python"
            return python(BENCHES / f"python/with_{client}.py", venv)
        case ["java", client]:
            # The second compiler would need longer than a row, and count as the client's time.
            flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
            return ["java", *flags, "--class-path", str(java_classes()), "Loop", client]
        case ["node", client]:
            return ["node", str(node_script()), client]
    raise ValueError(f"there is no program {program}")


def version(program: Path) -> str:
    """The first word of `--version` that has a dot."""
    words = subprocess.check_output([program, "--version"], text=True).split()
    return next(it for it in words if "." in it).removeprefix("v")


def machine() -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((it.split(": ")[1] for it in lines if it.startswith("model name")), "unknown CPU")
    return f"{len(os.sched_getaffinity(0))} cores ({model})"
