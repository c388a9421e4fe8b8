"""A service with the hook of docs/examples/python/tracing.py, for test_tracing_python.py.

    traced_service.py threads|asyncio FOLDER REQUESTS

It begins all requests at once, each in a trace of its own. A slow one takes its lock immediately.
The others take theirs after the first line of input, and the slow one ends after the second. The
service prints its progress and its log, and leaves its spans and its metrics in FOLDER.
"""

import asyncio
import json
import logging
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import holdfast_client
from holdfast_client import Busy, aio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from prometheus_client import generate_latest
from tracing import on_lock

Request = dict[str, Any]

runtime, folder, requests = sys.argv[1], Path(sys.argv[2]), json.loads(sys.argv[3])
options: holdfast_client.Options = {"owner": runtime, "ttl": 30, "timeout": 30, "on_lock": on_lock}
tracer = trace.get_tracer("shop")
log = logging.getLogger("shop")


def serve_with_threads() -> None:
    may_lock, may_finish = threading.Event(), threading.Event()

    def handle(request: Request) -> None:
        with tracer.start_as_current_span(request["order"]), suppress(Busy):
            log.info("begun")
            if not request["is_slow"]:
                may_lock.wait()
            with hf.lock(request["lock"], wait=request["wait"]):
                if request["is_slow"]:
                    log.info("holding")
                    may_finish.wait()
        log.info("ended %s", request["order"])

    with holdfast_client.connect(**options) as hf:
        threads = [threading.Thread(target=handle, args=(it,)) for it in requests]
        for thread in threads:
            thread.start()
        for gate in (may_lock, may_finish):
            sys.stdin.readline()
            gate.set()
        for thread in threads:
            thread.join()


async def serve_with_asyncio() -> None:
    may_lock, may_finish = asyncio.Event(), asyncio.Event()

    async def handle(request: Request) -> None:
        with tracer.start_as_current_span(request["order"]), suppress(Busy):
            log.info("begun")
            if not request["is_slow"]:
                await may_lock.wait()
            async with hf.lock(request["lock"], wait=request["wait"]):
                if request["is_slow"]:
                    log.info("holding")
                    await may_finish.wait()
        log.info("ended %s", request["order"])

    async with aio.connect(**options) as hf, asyncio.TaskGroup() as tasks:
        for request in requests:
            tasks.create_task(handle(request))
        for gate in (may_lock, may_finish):
            await asyncio.to_thread(sys.stdin.readline)
            gate.set()


logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout)
with (folder / f"{runtime}.spans").open("w") as spans:
    exporter = ConsoleSpanExporter(out=spans, formatter=lambda it: it.to_json(indent=None) + "\n")
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    if runtime == "threads":
        serve_with_threads()
    else:
        asyncio.run(serve_with_asyncio())
    provider.shutdown()
(folder / f"{runtime}.metrics").write_bytes(generate_latest())
