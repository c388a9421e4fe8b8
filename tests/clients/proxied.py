"""The workload `proxied` of tests/faults: the holders of holders.py behind nginx and HAProxy."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from balancers import KINDS, PrintedProxy
from cluster import await_listener, free_port
from holders import hold_through
from workload import access, endpoints

# Of each kind of client, behind each proxy.
HOLDERS = 2


def main() -> None:
    with TemporaryDirectory() as folder, ExitStack() as processes:
        urls = []
        for kind in KINDS:
            ports = [free_port(), free_port()]
            proxy = PrintedProxy(kind, endpoints, ports, access.get("ETCDCTL_CACERT"))
            command = ["setpriv", "--pdeathsig", "KILL", *proxy.prepare(Path(folder))]
            process = processes.enter_context(subprocess.Popen(command, stdout=sys.stderr))
            processes.callback(process.kill)
            await_listener(ports[0])
            urls.append(proxy.url)
        hold_through(urls * HOLDERS)


main()
