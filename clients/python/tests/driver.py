"""The driver for tests/clients: `python driver.py threads` or `python driver.py asyncio`."""

import asyncio
import ctypes
import json
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

import defects

import holdfast_client as holdfast
from holdfast_client import aio

Command = dict[str, Any]
Result = dict[str, Any] | None

#: The suite runs on busy machines.
TIMEOUT_SECONDS = 30
NESTED_PAUSE = 600
ERRORS: dict[type[BaseException], str] = {
    holdfast.Busy: "busy",
    holdfast.StaleToken: "stale",
    holdfast.LockLost: "lost",
    holdfast.Cancelled: "cancelled",
    asyncio.CancelledError: "cancelled",
    holdfast.PermissionDenied: "denied",
    holdfast.Unauthenticated: "unauthenticated",
    holdfast.InvalidArgument: "invalid",
    holdfast.OutcomeUnknown: "unknown",
    holdfast.StillHeld: "held",
    holdfast.Unavailable: "unavailable",
    holdfast.Closed: "closed",
    holdfast.Exhausted: "exhausted",
    holdfast.Unrecorded: "unrecorded",
}
printing = threading.Lock()


def fail(_: object) -> None:
    raise ValueError("the work has failed")


async def fail_async(attempt: object) -> None:
    fail(attempt)


class Call:
    """One command, with what later commands need of it."""

    def __init__(self, command: Command) -> None:
        self.command = command
        self.guard: Any = None
        self.lock: Any = None
        self.is_released = self.is_cancelled = False
        self.cancel: Callable[[], object] = lambda: None
        #: Wakes each running work.
        self.wakers: set[Callable[[], object]] = set()

    def emit(self, event: str, **fields: object) -> None:
        with printing:
            at = time.clock_gettime(time.CLOCK_BOOTTIME)
            line = json.dumps({"event": event, "id": self.command["id"], "at": at, **fields})
            # One write, because a forked child can end between two.
            sys.stdout.write(line + "\n")
            sys.stdout.flush()

    @contextmanager
    def reporting(self) -> Iterator[dict[str, Any]]:
        result: dict[str, Any] = {}
        try:
            yield result
        except (Exception, asyncio.CancelledError) as error:
            name = next((name for kind, name in ERRORS.items() if isinstance(error, kind)), "other")
            if isinstance(error, RuntimeError) and "not reentrant" in str(error):
                name = "invalid"
            result.update(error=name, message=str(error) or name)
            if isinstance(error, holdfast.Busy):
                result["holder_label"] = error.label
            if name == "other":
                traceback.print_exc()
        self.emit("done", **result)

    @contextmanager
    def working(self, guard: Any, wake: Callable[[], object]) -> Iterator[dict[str, int]]:
        shard = {"shard": guard.number} if self.command["do"] == "shards" else {}
        run = {"run": guard.id, "attempt": guard.number} if self.command["do"] == "once" else {}
        places = [{"name": n, "slot": p.slot, "floor": p.floor} for n, p in guard.places.items()]
        self.guard = guard
        if "detail" in self.command:
            guard.set_detail(self.command["detail"])
        self.wakers.add(wake)
        if self.command.get("abort"):
            guard.on_lost(self.abort)
        self.emit("granted", token=guard.token, places=places, **shard, **run)
        try:
            yield shard
        finally:
            self.wakers.discard(wake)
            self.is_released = False
            self.emit("stopped", token=guard.token, **shard)
        self.fail_if_asked(run.get("attempt", 0))

    def encode(self, value: str) -> str | bytes:
        return bytes.fromhex(value) if self.command.get("hex") else value

    def decode(self, value: bytes | None) -> str | None:
        if value is None:
            return None
        return value.hex() if self.command.get("hex") else value.decode()

    def texts(self, values: Mapping[str, bytes | None]) -> dict[str, str | None]:
        return {key: self.decode(value) for key, value in values.items()}

    def fail_if_asked(self, attempt: int) -> None:
        if self.command.get("fail") or attempt < self.command.get("fail_until", 0):
            raise RuntimeError("the work has failed")

    def report_ask(self, ask: holdfast.Ask | None) -> None:
        if ask:
            self.emit("asked", by=ask.by, reason=ask.reason)

    def report_leader(self, leader: holdfast.Leader | None) -> None:
        value, token = (self.decode(leader.value), leader.token) if leader else (None, None)
        self.emit("leader", value=value, token=token)

    def abort(self) -> None:
        self.emit("aborted")
        threading.Event().wait()

    def report_update(self, update: holdfast.Update) -> float:
        shown = (
            {}
            if self.command.get("quiet")
            else {"values": self.texts(update.values), "changes": self.texts(update.changes)}
        )
        self.emit(
            "update",
            count=len(update.values),
            revision=update.revision,
            stale=update.stale,
            **shown,
        )
        return float(self.command.pop("seconds", 0))

    def report_loaded(self, view: holdfast.View | aio.View) -> None:
        first, began = view.snapshot(), time.thread_time()
        reads = range(self.command.get("count", 0))
        copies = sum(view.snapshot().values is not first.values for _ in reads)
        self.emit("loaded", copies=copies, seconds=time.thread_time() - began)

    def report_snapshot(self, it: holdfast.Snapshot) -> None:
        values = None if self.command.get("quiet") else self.texts(it.values)
        self.emit(
            "update", count=len(it.values), revision=it.revision, stale=it.stale, values=values
        )

    def cancelled_by(self, target: Any) -> Any:
        self.cancel = target.cancel
        if self.is_cancelled:
            target.cancel()
        return target


class Driver:
    """The commands that are the same for both kinds of client."""

    client_type: Any

    def __init__(self) -> None:
        self.calls: dict[str, Call] = {}
        self.client: Any = None

    def dispatch(self, line: str) -> None:
        command = json.loads(line)
        if command["do"] == "release":
            call = self.calls[command["id"]]
            call.is_released = True
            for wake in call.wakers.copy():
                wake()
        elif command["do"] == "cancel":
            call = self.calls[command["id"]]
            call.is_cancelled = True
            call.cancel()
        else:
            call = self.calls[command["id"]] = Call(command)
            if (immediate := getattr(self, f"now_{command['do']}", None)) is None:
                self.start(call)
                return
            with call.reporting() as result:
                result.update(immediate(command) or {})

    def start(self, call: Call) -> None:
        raise NotImplementedError

    def now_connect(self, command: Command) -> None:
        options = {name: command.get(name) for name in ("ttl", "grace", "owner", "watchdog")}
        if (hook := command.get("hook")) is not None:
            options["on_lock"] = partial(self.on_lock, hook)
        self.client = self.client_type(timeout=command.get("timeout", TIMEOUT_SECONDS), **options)
        logging.getLogger("holdfast_client").setLevel(logging.DEBUG)
        logging.getLogger("holdfast_client").addHandler(Log(command.get("blocks", False)))

    def on_lock(self, hook: Command, event: holdfast.LockEvent) -> None:
        if event.phase == "requested":
            event.label = event.label or hook.get("label", "")
        names = ("phase", "names", "kind", "label", "waited", "held", "outcome", "token")
        fields = {name: getattr(event, name) for name in names}
        obstacle = asdict(event.obstacle) if event.obstacle else None
        Call({"id": "hook"}).emit("hook", obstacle=obstacle, **fields)
        if self.client_type is holdfast.Client:
            time.sleep(hook.get("sleep", 0))
        if hook.get("fail"):
            raise RuntimeError("the hook has failed")

    def now_status(self, command: Command) -> Result:
        return {"result": self.client.status().connected}

    def now_set_endpoints(self, command: Command) -> None:
        self.client.set_endpoints(command["value"])

    def now_chdir(self, command: Command) -> None:
        os.chdir(command["name"])

    def now_set_login(self, command: Command) -> None:
        self.client.set_login(command["name"], command["value"])

    def now_valid(self, command: Command) -> Result:
        return {"valid": self.calls[command["hold"]].guard.valid}

    def now_progress(self, command: Command) -> None:
        self.calls[command["hold"]].guard.progress()

    def now_jump(self, command: Command) -> None:
        defects.jump(command["seconds"])

    def request(self, command: Command) -> Any:
        def one(want: Command) -> Any:
            if want["kind"] == "semaphore":
                return self.client.semaphore(want["name"], want["limit"], weight=want["weight"])
            if want["kind"] == "read":
                return self.client.read(want["name"])
            return self.client.lock(
                want["name"], value=Call(command).encode(command.get("value", ""))
            )

        wait, label = command.get("wait"), command.get("label")
        return self.client.all(*map(one, command["wants"]), wait=wait, label=label)

    def once(self, command: Command, work: Callable[[Any], object]) -> Any:
        names = ("attempts", "wait", "retention", "retry_pause", "label")
        options = {it: command[it] for it in names if it in command}
        if command.get("unlimited"):
            options["attempts"] = None
        return self.client.once(command["name"], command["run"], work, **options)

    def simple_call(self, call: Call) -> Any:
        command = call.command.copy()
        if command.get("hex") and "value" in command:
            command["value"] = call.encode(command["value"])
        target = self.calls[command["hold"]].guard if "hold" in command else self.client
        names = ("name", "key", "expected", "value", "changes")
        arguments = [command[name] for name in names if name in command]
        options = {name: command[name] for name in ("expect", "force") if name in command}
        return getattr(target, command["do"])(*arguments, **options)

    def fork(self, command: Command, child: Callable[[Call, str], int]) -> Result:
        parent = self.calls[command["hold"]]
        reading, writing = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                report = {"valid": parent.guard.valid, "token": child(parent, command["name"])}
                os.write(writing, json.dumps(report).encode())
            except BaseException:
                traceback.print_exc()
            os._exit(0)
        os.close(writing)
        os.waitpid(pid, 0)
        with open(reading) as pipe:
            return dict(json.load(pipe))


def block(command: Command) -> None:
    if "gil" not in command:
        time.sleep(command["seconds"])
        return
    # Such a call keeps the GIL, and needs no processor.
    usleep = ctypes.PyDLL(None).usleep
    for _ in range(round(command["seconds"] / command["gil"])):
        usleep(round(command["gil"] * 1e6))


def drain(command: Command) -> dict[str, float]:
    return {"drain": command["drain"]} if "drain" in command else {}


def value_result(call: Call, answer: Any) -> Result:
    command = call.command
    match command["do"]:
        case "get":
            return {"value": call.decode(answer)}
        case "list":
            return {
                "count": len(answer),
                "values": None if command.get("quiet") else call.texts(answer),
            }
        case "queue":
            return {
                kind: [it.owner for it in getattr(answer, kind)] for kind in ("holders", "waiters")
            }
    return {"result": answer}


class Log(logging.Handler):
    def __init__(self, blocks: bool) -> None:
        super().__init__()
        self.blocks, self.lock = blocks, None

    def handle(self, record: Any) -> bool:
        Call({"id": "log"}).emit(record.holdfast_event, text=record.getMessage())
        return self.blocks and threading.Event().wait()


class Threads(Driver):
    client_type = holdfast.Client

    def main(self) -> None:
        for line in sys.stdin:
            self.dispatch(line)

    def start(self, call: Call) -> None:
        def run() -> None:
            with call.reporting() as result:
                result.update(self.perform(call, call.command) or {})

        threading.Thread(target=run, daemon=True).start()

    def perform(self, call: Call, command: Command) -> Result:
        client: holdfast.Client = self.client
        label = command.get("label")
        match command["do"]:
            case "acquire":
                call.lock = call.cancelled_by(self.request(command))
                with call.lock as held:
                    self.work(call, held)
            case "once":
                done = self.once(command, lambda attempt: self.work(call, attempt))
                return {"ran": done.ran, "attempt": done.attempt}
            case "lead":
                name, value = command["name"], call.encode(command["value"])
                for term in call.cancelled_by(client.lead(name, value=value, label=label)):
                    with term:
                        if self.work(call, term):
                            break
            case "shards":
                name, count, member = command["name"], command["count"], command["member"]
                shards = client.shards(name, count=count, member=member, label=label)
                call.cancelled_by(shards).run(lambda shard: self.work(call, shard))
            case "group":
                with client.group(command["name"], member=command["member"]) as group:
                    for members in call.cancelled_by(group):
                        call.emit("members", members=members)
            case "view":
                with client.view(command["key"], wait=command.get("wait", 30)) as view:
                    call.cancel, snapshot = view.close, None
                    call.report_loaded(view)
                    while snapshot := view.next(snapshot):
                        if "seconds" in command:
                            time.sleep(command["seconds"])
                        call.report_snapshot(snapshot)
            case "watch":
                for update in call.cancelled_by(client.watch(command["key"])):
                    time.sleep(call.report_update(update))
            case "observe":
                for leader in call.cancelled_by(client.observe(command["name"])):
                    call.report_leader(leader)
            case "block":
                block(command)
            case "fork":
                return self.fork(command, self.child)
            case "close":
                client.close(**drain(command))
            case _:
                return value_result(call, self.simple_call(call))
        return None

    def work(self, call: Call, guard: holdfast.Held) -> bool:
        """Returns whether it has ended without being cancelled."""
        woken, released = threading.Event(), threading.Event()

        def wake() -> None:
            released.set()
            woken.set()

        def watch() -> None:
            call.report_ask(guard.wait_asked())
            guard.sleep()
            woken.set()

        with call.working(guard, wake) as shard:
            threading.Thread(target=watch, daemon=True).start()
            if not call.is_released:
                woken.wait()
            if guard.valid:
                if "then_put" in call.command:
                    guard.put(call.command["then_put"], "v")
                if "then" in call.command:
                    self.client.lock(call.command["then"]).acquire().release()
                if "then_once" in call.command:
                    self.client.once(call.command["then_once"], "1", fail, retry_pause=NESTED_PAUSE)
                return True
            call.emit("cancelled", **shard)
            if call.command.get("linger"):
                released.wait()
            return False

    def child(self, parent: Call, name: str) -> int:
        with suppress(holdfast.LockLost):
            parent.lock.__exit__(None, None, None)
        with self.client, self.client.lock(name, wait=0) as held:
            return int(held.token)


class Asyncio(Driver):
    client_type = aio.Client

    def main(self) -> None:
        loop = self.loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        for line in sys.stdin:
            loop.call_soon_threadsafe(self.dispatch, line)

    def start(self, call: Call) -> None:
        async def run() -> None:
            with call.reporting() as result:
                # A task that is cancelled before its start would not report.
                call.cancelled_by(task)
                result.update(await self.perform(call, call.command) or {})

        task = self.loop.create_task(run())

    async def perform(self, call: Call, command: Command) -> Result:
        client: aio.Client = self.client
        label = command.get("label")

        async def work(guard: aio.Held) -> None:
            await self.work(call, guard)

        match command["do"]:
            case "acquire":
                call.lock = self.request(command)
                async with call.lock as held:
                    await work(held)
            case "once":
                done = await self.once(command, work)
                return {"ran": done.ran, "attempt": done.attempt}
            case "lead":
                name, value = command["name"], call.encode(command["value"])
                await client.lead(name, work, value=value, label=label)
            case "shards":
                name, count, member = command["name"], command["count"], command["member"]
                await client.shards(name, work, count=count, member=member, label=label)
            case "group":
                async with client.group(command["name"], member=command["member"]) as group:
                    async for members in group:
                        call.emit("members", members=members)
            case "view":
                async with client.view(command["key"], wait=command.get("wait", 30)) as view:
                    snapshot = None
                    call.report_loaded(view)
                    while snapshot := await view.next(snapshot):
                        if "seconds" in command:
                            await asyncio.sleep(command["seconds"])
                        call.report_snapshot(snapshot)
            case "watch":
                async for update in client.watch(command["key"]):
                    await asyncio.sleep(call.report_update(update))
            case "observe":
                async for leader in client.observe(command["name"]):
                    call.report_leader(leader)
            case "block":
                block(command)
            case "fork":
                return await asyncio.to_thread(
                    self.fork, command, lambda *arguments: asyncio.run(self.child(*arguments))
                )
            case "close":
                await client.close(**drain(command))
            case _:
                return value_result(call, await self.simple_call(call))
        return None

    async def work(self, call: Call, guard: aio.Held) -> None:
        async def watch() -> None:
            call.report_ask(await guard.wait_asked())

        released = asyncio.Event()
        with call.working(guard, released.set) as shard:
            watcher = asyncio.create_task(watch())
            try:
                if not call.is_released:
                    await released.wait()
                if "then_put" in call.command:
                    await guard.put(call.command["then_put"], "v")
                if "then" in call.command:
                    (await self.client.lock(call.command["then"]).acquire()).release()
                if name := call.command.get("then_once"):
                    await self.client.once(name, "1", fail_async, retry_pause=NESTED_PAUSE)
            except asyncio.CancelledError:
                call.emit("cancelled", **shard)
                while call.command.get("linger") and not released.is_set():
                    with suppress(asyncio.CancelledError):
                        await released.wait()
                if not isinstance(guard, aio.Attempt):
                    raise
                call.fail_if_asked(guard.number)
                # Many programs return here, which is no success after a loss or a close.
                if guard.valid:
                    raise
            finally:
                watcher.cancel()

    async def child(self, parent: Call, name: str) -> int:
        with suppress(holdfast.LockLost):
            await parent.lock.__aexit__(None, None, None)
        async with self.client, self.client.lock(name, wait=0) as held:
            return int(held.token)


if __name__ == "__main__":
    defects.install(os.environ.get("HOLDFAST_CLIENT_DEFECT", ""))
    (Threads() if sys.argv[1] == "threads" else Asyncio()).main()
