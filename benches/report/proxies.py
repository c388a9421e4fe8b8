"""A proxy between a crowd and its cluster."""

import socket
import subprocess
import sys

from members import Cluster, free_ports, running, until
from tools import ROOT

# The tests read the same settings from the manual.
sys.path.append(str(ROOT / "tests/clients"))
import balancers

PLAIN = balancers.KINDS
KINDS = (*PLAIN, *(f"{kind}-tls" for kind in PLAIN))
# As the manual advises.
CONNECTIONS_PER_CLIENT = 4
# For the clients that are starting, each on several connections.
SPARE_CONNECTIONS = 100


def start(cluster: Cluster, kind: str, clients: int) -> str:
    """Returns its URL. It ends with the cluster."""
    proxy = balancers.PrintedProxy(
        kind.removesuffix("-tls"),
        cluster.state["endpoints"],
        free_ports(2),
        cluster.state.get("ca"),
        CONNECTIONS_PER_CLIENT * clients + SPARE_CONNECTIONS,
    )
    log = cluster.folder / "proxy.log"
    with log.open("w") as output:
        command = proxy.prepare(cluster.folder)
        process = cluster.enter_context(running(command, output, subprocess.STDOUT))

    def accepts() -> bool:
        if process.poll() is not None:
            raise RuntimeError(f"{kind} has ended: {log.read_text()}")
        socket.create_connection(("127.0.0.1", proxy.ports[0])).close()
        return True

    until(f"{kind} accepts connections", accepts)
    return proxy.url
