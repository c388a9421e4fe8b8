"""A TCP relay between clients and members, which counts connections and can delay answers.

Each client has a port of its own for each member, so it still sees three addresses. A connection
counts only if it reaches its member, because a dead one would have refused it at no cost.
"""

import asyncio
import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial

HOST = "127.0.0.1"
CHUNK_BYTES = 64 << 10
# How many reads may be under way in one direction. Then the sender waits.
MAX_CHUNKS = 1024
# A listener for each member, and both ends of a connection to each.
FILES_PER_CLIENT = 9


class Relay(ExitStack):
    """Its ports close with the `with` statement."""

    def __init__(self, members: Sequence[str]) -> None:
        super().__init__()
        # For all bytes that members send from now on.
        self.delay_seconds: float = 0
        self._members = members
        # By client.
        self._connections: list[int] = []
        self._servers: list[asyncio.Server] = []
        runner = self.enter_context(asyncio.Runner())
        self._loop = runner.get_loop()
        thread = threading.Thread(target=self._loop.run_forever)
        thread.start()
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._stop)

    def add_client(self) -> str:
        """Returns its endpoints."""
        return asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result()

    def take_connections(self) -> list[int]:
        """Returns how many each client has opened since the previous call."""

        async def take() -> list[int]:
            counts = self._connections
            self._connections = [0] * len(counts)
            return counts

        return asyncio.run_coroutine_threadsafe(take(), self._loop).result()

    def _stop(self) -> None:
        for server in self._servers:
            server.close()
        self._loop.stop()

    async def _listen(self) -> str:
        client, urls = len(self._connections), []
        self._connections.append(0)
        for member in self._members:
            start, _, port = member.rpartition(":")
            server = await asyncio.start_server(partial(self._serve, client, int(port)), HOST, 0)
            self._servers.append(server)
            urls.append(f"{start}:{server.sockets[0].getsockname()[1]}")
        return ",".join(urls)

    async def _serve(
        self, client: int, port: int, requests: asyncio.StreamReader, near: asyncio.StreamWriter
    ) -> None:
        # Closing the connection passes an error on. The relay's end cancels this task.
        with closing(near), suppress(OSError, asyncio.CancelledError):
            answers, far = await asyncio.open_connection(HOST, port)
            self._connections[client] += 1
            with closing(far):
                await asyncio.gather(
                    self._copy(requests, far, is_delayed=False),
                    self._copy(answers, near, is_delayed=True),
                )

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, is_delayed: bool
    ) -> None:
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_CHUNKS)

        async def read() -> None:
            with suppress(OSError):
                while data := await source.read(CHUNK_BYTES):
                    await chunks.put((self._loop.time() + is_delayed * self.delay_seconds, data))
            await chunks.put((0, b""))

        reading = asyncio.create_task(read())
        try:
            while True:
                due, data = await chunks.get()
                if not data:
                    return
                await asyncio.sleep(due - self._loop.time())
                sink.write(data)
                await sink.drain()
        finally:
            reading.cancel()
            sink.close()
