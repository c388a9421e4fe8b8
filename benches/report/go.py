"""Lock cycles of the Go library, beside those of etcd's concurrency.Mutex on the same members."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from members import ROOT
from rates import Setup, started

# It has etcd's client. The default is that of Debian's golang-etcd-server-dev.
ETCD_GOPATH = os.environ.get("ETCD_GOPATH", "/usr/share/gocode")
# The folder of our libraries. That of an earlier release serves for a comparison with it.
CLIENTS = Path(os.environ.get("CLIENTS_FOLDER", ROOT / "clients"))


def has_etcd_client() -> bool:
    return Path(ETCD_GOPATH, "src/go.etcd.io/etcd").is_dir()


def build(main: str, client: str, folder: Path) -> str:
    """Builds a file of benches/go with that of `holdfast` or `etcd` beside it, into the folder."""
    source, program = ROOT / "benches/go" / main, str(folder / f"go-{client}")
    # Inherited flags could switch the race detector on.
    variables = os.environ | {"GOFLAGS": "", "CGO_ENABLED": "0"}
    if client == "etcd":
        variables |= {"GO111MODULE": "off", "GOPATH": ETCD_GOPATH}
    command = ["go", "build", "-o", program, str(source), str(source.with_stem(client))]
    subprocess.run(command, cwd=CLIENTS / "go", env=variables, check=True)
    return program


def cycles(setup: Setup) -> Iterator[str]:
    clients = ["holdfast", "etcd"] if has_etcd_client() else ["holdfast"]
    yield "| client | 1 goroutine | 64 goroutines, a lock each | 64 goroutines, one lock |"
    yield "| --- | --: | --: | --: |"
    with started(setup.holdfast, setup) as cluster:
        for client in clients:
            program = build("measure.go", client, cluster.folder)
            run = [program, cluster.endpoints, str(max(1, round(setup.seconds)))]
            yield f"| {client} |{subprocess.check_output(run, text=True).rstrip()}"
