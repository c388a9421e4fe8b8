"""The machines of the workload `company`, which record what their work really does.

A machine is one process of a library, or the wrappers of the command on one host. The work of both
prints the events of a driver: `granted`, `cancelled` and `stopped`, and the call ends with `done`.
tests/faults/src/company/entries.rs describes the reports.
"""

import itertools
import json
import signal
import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Literal

from drivers import COMMANDS, PROGRAM, Driver, Event, environment, lock
from inbox import PATIENCE, Inbox, now
from workload import report, span, stop

# Seconds.
WRITE_INTERVAL = 2
POLL_INTERVAL = 0.5
# Longer than any run, so that no fault is an excuse for giving up.
WAIT = 86_400
# The libraries' defaults for single calls, which their drivers would lengthen.
TIMEOUT, RUST_TIMEOUT = 5, 10

FAILURE_CODE = 3
ERROR_OF_CODE = {0: None, 74: "lost", 77: "exhausted", 78: "unrecorded"}
# Works until its input ends. It prints `works` meanwhile, because KILL leaves it no last word.
JOB = """
import os, select, signal, sys, time
def emit(event, more=""):
    at = time.clock_gettime(time.CLOCK_BOOTTIME)
    os.write(1, f'{{"event": "{event}", "at": {at}{more}}}\\n'.encode())
def end(code):
    emit("stopped")
    os._exit(code)
signal.signal(signal.SIGTERM, lambda *_: (emit("cancelled"), end(0)))
token, attempt = os.environ["HOLDFAST_TOKEN"], os.environ.get("HOLDFAST_ONCE_ATTEMPT", "null")
emit("granted", f', "token": {token}, "attempt": {attempt}')
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
while not select.select([0], [], [], 0.2)[0]:
    emit("works")
signal.signal(signal.SIGTERM, signal.SIG_IGN)
end(int(sys.argv[1]))
"""


@dataclass(frozen=True)
class Request:
    do: Literal["acquire", "lead", "once"]
    name: str
    # How long the work lasts, unless the run ends.
    seconds: float
    id: str | None = None
    fails: bool = False


@dataclass
class Work:
    token: int
    attempt: int | None
    began: float
    # Its latest sign of life.
    ended: float
    fate: str = "killed"
    cancelled_at: float | None = None


@dataclass(eq=False)
class Call:
    """A request in progress. A leader loop can have several works."""

    request: Request
    began: float = field(default_factory=now)
    events: SimpleQueue[Event] = field(default_factory=SimpleQueue)
    works: list[Work] = field(default_factory=list)
    is_working: bool = False


class Machine(ABC):
    """Performs requests until it is shut down or killed."""

    def __init__(self, label: str, kind: str) -> None:
        self.label, self.kind = label, kind
        self.is_ending = threading.Event()
        self._shut_down_at = float("inf")
        self._calls: set[Call] = set()
        # Held to start a call and to hit the machine, so that no call escapes a hit.
        self._changed = threading.Condition()

    def connect(self) -> bool:
        """Returns whether it has reached the cluster."""
        return True

    @abstractmethod
    def _start(self, call: Call) -> None: ...

    @abstractmethod
    def _finish(self, call: Call) -> None:
        """Lets the work come to its end."""

    @abstractmethod
    def _processes(self) -> list[subprocess.Popen[str]]: ...

    @abstractmethod
    def _stop_calls(self) -> None: ...

    @abstractmethod
    def exit(self) -> None:
        """Ends its processes, once its calls have ended."""

    @abstractmethod
    def _write(self, call: Call) -> None:
        """Begins a fenced write of the present work, which is reported when it ends."""

    @abstractmethod
    def _leave_loop(self, call: Call) -> None: ...

    def works_on(self, name: str) -> bool:
        with self._changed:
            return any(it.is_working and it.request.name == name for it in self._calls)

    def calls(self, name: str) -> bool:
        with self._changed:
            return any(it.request.name == name for it in self._calls)

    def send_signal(self, number: signal.Signals) -> list[int]:
        """Returns the processes that have received it. A killed machine starts no further call."""
        with self._changed:
            if number == signal.SIGKILL:
                self.is_ending.set()
            processes = [it for it in self._processes() if it.poll() is None]
            for process in processes:
                process.send_signal(number)
        return [it.pid for it in processes]

    def shut_down(self) -> int:
        """Stops all calls as a program does at TERM, and returns their number."""
        with self._changed:
            self._shut_down_at = now()
            self.is_ending.set()
            self._stop_calls()
            return len(self._calls)

    def await_calls(self, seconds: float) -> bool:
        """Returns whether all have ended in time."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._calls, seconds)

    def perform(self, request: Request) -> str | None:
        """Makes and reports one call, and returns its error."""
        call = Call(request)
        with self._changed:
            if self.is_ending.is_set():
                return "closed"
            self._start(call)
            self._calls.add(call)
        try:
            done = self._follow(call)
        finally:
            with self._changed:
                self._calls.remove(call)
                self._changed.notify_all()
        self.report(call, done)
        return done.get("error") or None

    def _follow(self, call: Call) -> Event:
        """Returns the event `done`."""
        while (event := call.events.get())["event"] != "done":
            if event["event"] == "granted":
                call.works.append(Work(event["token"], event.get("attempt"), *[event["at"]] * 2))
                call.is_working = True
                done = self._work(call, call.works[-1])
                call.is_working = False
                if done:
                    return done
        return event

    def _work(self, call: Call, work: Work) -> Event | None:
        """Follows the work to its end. Returns `done` if the call has ended first."""
        finish_at, write_at, is_finishing = now() + call.request.seconds, now(), False
        while True:
            if not is_finishing and (now() >= finish_at or stop.is_set()):
                is_finishing = True
                self._finish(call)
            elif not is_finishing and now() >= write_at:
                write_at = now() + WRITE_INTERVAL
                self._write(call)
            left = POLL_INTERVAL if is_finishing else max(0, finish_at - now())
            try:
                event = call.events.get(timeout=min(left, POLL_INTERVAL))
            except Empty:
                continue
            if event["event"] == "done":
                work.ended = event.get("alive_at", work.ended)
                return event
            work.ended = event["at"]
            if event["event"] == "cancelled":
                work.cancelled_at = event["at"]
            elif event["event"] == "stopped":
                work.fate = self._fate(call, work)
                if work.fate == "lost" and call.request.do == "lead":
                    self._leave_loop(call)
                return None

    def _fate(self, call: Call, work: Work) -> str:
        if work.cancelled_at is None:
            return "failed" if call.request.fails else "finished"
        # Only a loop that is being left has a second term.
        is_asked = work.cancelled_at >= self._shut_down_at or len(call.works) > 1
        return "stopped" if is_asked else "lost"

    def report(self, call: Call, done: Event) -> None:
        request = call.request
        fields = {"caller": self.label, "kind": self.kind, "name": request.name, "id": request.id}
        fields |= {"error": done.get("error") or None, "message": done.get("message") or ""}
        fields |= span(call.began, done["at"])
        works = [
            {"token": it.token, "attempt": it.attempt, "fate": it.fate, **span(it.began, it.ended)}
            for it in call.works
        ]
        for work in works or [None]:
            report("company", {"call": fields | {"work": work}})


class Router(Inbox[Event]):
    """Hands each event of a driver to its command, and keeps none, because a run can be long."""

    def __init__(self) -> None:
        super().__init__()
        self._receivers: dict[str, Callable[[Event], None]] = {}
        self._lock = threading.Lock()
        self._end: Event | None = None

    def expect(self, id: str, receive: Callable[[Event], None]) -> None:
        with self._lock:
            if self._end:
                receive(self._end | {"at": now()})
            else:
                self._receivers[id] = receive

    def put(self, item: Event) -> None:
        with self._lock:
            if receive := self._receivers.get(item["id"]):
                receive(item)
            if item["event"] == "done":
                del self._receivers[item["id"]]

    def close(self) -> None:
        with self._lock:
            self._end = {"event": "done", "error": "killed", "at": now(), "alive_at": now()}
            for receive in self._receivers.values():
                receive(self._end)


class Library(Machine):
    def __init__(self, label: str, kind: str, variables: Mapping[str, str]) -> None:
        super().__init__(label, kind)
        self._router = Router()
        self._driver = Driver(kind, variables, COMMANDS[kind], self._router)
        self._numbers = itertools.count(1)
        self._ids: dict[Call, str] = {}
        self._closed: SimpleQueue[Event] | None = None

    def _send(self, command: dict[str, Any]) -> None:
        # The router ends the commands of a dead process with an error.
        with suppress(BrokenPipeError):
            self._driver.send(command)

    def _command(self, do: str, receive: Callable[[Event], None], **fields: Any) -> str:
        id = f"{do}-{next(self._numbers)}"
        self._router.expect(id, receive)
        self._send({"do": do, "id": id, **fields})
        return id

    def connect(self) -> bool:
        answers: SimpleQueue[Event] = SimpleQueue()
        timeout = RUST_TIMEOUT if self.kind == "rust" else TIMEOUT
        self._command("connect", answers.put, owner=self.label, timeout=timeout)
        return not answers.get().get("error")

    def _start(self, call: Call) -> None:
        request = call.request
        fields = {
            "acquire": {"wants": [lock(request.name)]},
            "lead": {"name": request.name, "value": self.label},
            "once": {"name": request.name, "run": request.id, "wait": WAIT, "fail": request.fails},
        }
        self._ids[call] = self._command(request.do, call.events.put, **fields[request.do])

    def _finish(self, call: Call) -> None:
        self._send({"do": "release", "id": self._ids[call]})

    def _leave_loop(self, call: Call) -> None:
        self._send({"do": "cancel", "id": self._ids[call]})

    def _write(self, call: Call) -> None:
        work, key = call.works[-1], f"{call.request.name}.data"
        receive = partial(self._report_write, call, work, now())
        self._command("put", receive, hold=self._ids[call], key=key, value=str(work.token))

    def _report_write(self, call: Call, work: Work, began: float, done: Event) -> None:
        if work.cancelled_at and call.request.do == "lead":
            # The driver may have used the guard of the next term.
            return
        fields = {"name": call.request.name, "token": work.token, **span(began, done["at"])}
        refusal = done.get("error") and f"{done['error']}: {done.get('message')}"
        report("company", {"write": fields | {"refusal": refusal or None}})

    def _processes(self) -> list[subprocess.Popen[str]]:
        return [self._driver.process]

    def _stop_calls(self) -> None:
        self._closed = SimpleQueue()
        self._command("close", self._closed.put)

    def exit(self) -> None:
        if not self._closed:
            self._stop_calls()
        assert self._closed
        self._closed.get(timeout=PATIENCE.get())
        self._driver.kill()


class Command(Machine):
    def __init__(self, label: str, variables: Mapping[str, str]) -> None:
        super().__init__(label, "command")
        self._variables = {key: value for key, value in environment(variables).items() if value}
        self._wrappers: dict[Call, subprocess.Popen[str]] = {}

    def _start(self, call: Call) -> None:
        request = call.request
        arguments = {
            "acquire": ["lock", request.name],
            "lead": ["elect", request.name, self.label],
            "once": ["lock", request.name, f"--once={request.id}"],
        }
        # A TERM while Python starts would end the job before it has recorded its beginning.
        job = ["env", "--block-signal=TERM", sys.executable, "-SIc", JOB]
        job.append(str(FAILURE_CODE if request.fails else 0))
        options = [f"--owner={self.label}", f"--wait={WAIT}s"]
        self._wrappers[call] = subprocess.Popen(
            [PROGRAM, *arguments[request.do], *options, "--", *job],
            env=self._variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        threading.Thread(target=self._read, args=(call,), daemon=True).start()

    def _read(self, call: Call) -> None:
        with self._wrappers[call] as wrapper:
            assert wrapper.stdout
            for line in wrapper.stdout:
                call.events.put(json.loads(line))
            code = wrapper.wait()
        with self._changed:
            del self._wrappers[call]
        print(f"{now():.3f} {self.label} ended {call.request} with {code}")
        done = {"event": "done", "at": now(), "message": f"exit code {code}"}
        call.events.put(done | {"error": ERROR_OF_CODE.get(code, "other")})

    def _finish(self, call: Call) -> None:
        if wrapper := self._wrappers.get(call):
            assert wrapper.stdin
            wrapper.stdin.close()

    def _write(self, call: Call) -> None:
        """Each write would cost a process and a login. The auditor uses the tokens instead."""

    def _leave_loop(self, call: Call) -> None:
        """`holdfast elect` ends with its term."""

    def _processes(self) -> list[subprocess.Popen[str]]:
        return list(self._wrappers.values())

    def _stop_calls(self) -> None:
        self.send_signal(signal.SIGTERM)

    def exit(self) -> None:
        """Each wrapper has ended with its call."""
