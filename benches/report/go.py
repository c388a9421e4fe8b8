"""Lock cycles of the Go library, beside those of etcd's concurrency.Mutex on the same members."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from members import ROOT
from rates import Setup, started


def cycles(setup: Setup) -> Iterator[str]:
    """ETCD_GOPATH has etcd's client. The default is that of Debian's golang-etcd-server-dev."""
    gopath = os.environ.get("ETCD_GOPATH", "/usr/share/gocode")
    clients: dict[str, dict[str, str]] = {"holdfast": {}}
    if Path(gopath, "src/go.etcd.io/etcd").is_dir():
        clients["etcd"] = {"GO111MODULE": "off", "GOPATH": gopath}
    yield "| client | 1 goroutine | 64 goroutines, a lock each | 64 goroutines, one lock |"
    yield "| --- | --: | --: | --: |"
    with started(setup.holdfast, setup) as cluster:
        for client, variables in clients.items():
            program = str(cluster.folder / f"go-{client}")
            sources = [f"{ROOT}/benches/go/{name}.go" for name in ("measure", client)]
            build = ["go", "build", "-o", program, *sources]
            subprocess.run(build, cwd=ROOT / "clients/go", env=os.environ | variables, check=True)
            run = [program, cluster.endpoints, str(max(1, round(setup.seconds)))]
            yield f"| {client} |{subprocess.check_output(run, text=True).rstrip()}"
