"""A generator of the fleet benchmark, whose protocol is in benches/report/crowd.py.

Its clients use this library, or `holdfast lock` if `--program` is given.
"""

import argparse
import logging
import os
import subprocess
import sys
import threading
import time

import holdfast_client

# A supervisor would wait about so long before it starts a failed process again.
RETRY_SECONDS = 1
TICK_SECONDS = 0.1


class CommandFailed(Exception):
    pass


FAILURES = (holdfast_client.HoldfastError, CommandFailed)


class Library:
    def __init__(self, endpoints: str, ttl: int) -> None:
        addresses = endpoints.split(",")
        if ttl:
            self._client = holdfast_client.Client(endpoints=addresses, ttl=ttl)
        else:
            self._client = holdfast_client.Client(endpoints=addresses)

    def hold(self, name: str) -> None:
        held = self._client.lock(name).acquire()
        report("held")
        try:
            with held:
                held.sleep()
        except holdfast_client.HoldfastError as loss:
            report(f"lost {loss!r}")

    def cycle(self, name: str, wait: int) -> None:
        with self._client.lock(name, wait=wait):
            pass


class Command:
    def __init__(self, program: str, endpoints: str, ttl: int) -> None:
        self._lock = [program, "lock", f"--endpoints={endpoints}"]
        if ttl:
            self._lock.append(f"--ttl={ttl}s")

    def hold(self, name: str) -> None:
        # The job ends with its input, and so with this process.
        command = [*self._lock, name, "--", "sh", "-c", "echo; exec cat"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
            assert process.stdout and process.stderr
            if not process.stdout.readline():
                raise CommandFailed(process.stderr.read())
            report("held")
            report(f"lost {process.stderr.readlines()[-1:]}")

    def cycle(self, name: str, wait: int) -> None:
        command = [*self._lock, f"--wait={wait}s", name, "--", "true"]
        ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if ended.returncode:
            raise CommandFailed(ended.stderr)


def report(line: str) -> None:
    # One write, so that the lines of threads do not mix.
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def keep(client: Library | Command, name: str) -> None:
    while True:
        try:
            client.hold(name)
        except FAILURES as error:
            report(f"failed {error!r}")
            time.sleep(RETRY_SECONDS)


def take_further_locks(client: Library | Command, name: str, interval: int) -> None:
    while True:
        began = time.monotonic()
        try:
            client.cycle(name, interval)
            report(f"further {time.monotonic() - began}")
        except FAILURES as error:
            report(f"failed {error!r}")
        time.sleep(max(0, began + interval - time.monotonic()))


def report_lateness() -> None:
    while True:
        due = time.monotonic() + TICK_SECONDS
        time.sleep(TICK_SECONDS)
        report(f"late {time.monotonic() - due}")


def crash(failure: threading.ExceptHookArgs) -> None:
    """A client whose thread has died would never report a loss."""
    threading.__excepthook__(failure)
    os._exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program")
    parser.add_argument("ttl", type=int)
    parser.add_argument("interval", type=int)
    options = parser.parse_args()
    logging.disable()
    threading.excepthook = crash
    threading.Thread(target=report_lateness).start()
    report("ready")
    for line in sys.stdin:
        name, delay, endpoints = line.split()
        settings = (endpoints, options.ttl)
        client = Command(options.program, *settings) if options.program else Library(*settings)
        threading.Thread(target=keep, args=(client, name)).start()
        if options.interval:
            arguments = (client, f"{name}-further", options.interval)
            threading.Timer(float(delay), take_further_locks, arguments).start()
    # The threads never return.
    os._exit(0)


if __name__ == "__main__":
    main()
