"""What the tests of the guides for Java and Node share."""

import signal
from pathlib import Path

from cluster import Cluster
from inbox import PATIENCE

# A developer may have this in the shell that runs the tests of the guides.
REAL_LOGIN = {"ETCDCTL_USER": "app:secret"}


def stop_worker_and_standby(members: Cluster, *service: str | Path) -> None:
    """Both signals must end a guide's service without an error, and let its job finish.

    The job has the id in `JOB`, prints `working`, and returns after its process has got the signal.
    """
    # A shell lets what it starts in the background ignore SIGINT.
    command = ("sh", "-c", 'exec env --default-signal=INT "$@" 2>&1', "-", *service)
    for stop in (signal.SIGTERM, signal.SIGINT):
        worker = members.spawn(*command, JOB=stop.name)
        assert worker.stdout
        assert worker.stdout.readline() == "working\n"
        standby = members.spawn(*command, JOB=stop.name)
        members.await_places("billing/invoices", 2)
        for process, remaining in ((standby, 1), (worker, 0)):
            process.send_signal(stop)
            assert process.communicate(timeout=PATIENCE.get())[0] == ""
            assert len(members.places("billing/invoices")) == remaining
        assert '"succeeded"' in members.etcdctl("get", f"billing/invoices.once/{stop.name}")
