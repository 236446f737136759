"""A TCP proxy that injects network faults between two nodes.

A peer connection carries messages only from the node that opened it, so one proxy per ordered pair of nodes allows
one-way partitions.
"""

import asyncio
import contextlib
import random
from typing import Final

_CHUNK_BYTES: Final = 65_536
# Buffer limit, so that a stalled link applies backpressure.
_HELD_BYTES_MAX: Final = 1024 * 1024


class LinkProxy:
    """Listens on loopback and forwards each connection to the target. Faults may change at any time."""

    def __init__(self, target_host: str, target_port: int, rng: random.Random) -> None:
        self.port = 0
        self._target = (target_host, target_port)
        self._rng = rng
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._cuts = 0
        self._stalls = 0
        self._delay_s = 0.0
        self._break_share = 0.0
        self._flowing = asyncio.Event()
        self._flowing.set()

    async def start(self) -> None:
        """Listen on a free port."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Close everything."""
        if self._server is not None:
            self._server.close()
        # Abort instead of cancelling, because asyncio logs a cancelled stream handler as an error.
        self._flowing.set()
        for writer in list(self._writers):
            writer.transport.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # Faults. Each is undone independently, so they may overlap.

    def cut(self) -> None:
        """Reset all connections and refuse new ones until the matching `heal`."""
        self._cuts += 1
        for writer in list(self._writers):
            writer.transport.abort()

    def heal(self) -> None:
        """Undo one `cut`."""
        self._cuts -= 1

    def stall(self) -> None:
        """Hold all data until the matching `resume`, like packet loss followed by retransmission."""
        self._stalls += 1
        self._flowing.clear()

    def resume(self) -> None:
        """Undo one `stall`."""
        self._stalls -= 1
        if not self._stalls:
            self._flowing.set()

    def delay(self, seconds: float) -> None:
        """Add latency. A negative value removes it."""
        self._delay_s = max(0.0, self._delay_s + seconds)

    def lose(self, share: float) -> None:
        """Reset the connection with this probability per chunk, losing the data in flight."""
        self._break_share = max(0.0, self._break_share + share)

    # Connections.

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # asyncio prints a traceback for a cancelled stream handler.
        with contextlib.suppress(asyncio.CancelledError):
            await self._connect(reader, writer)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        upstream: asyncio.StreamWriter | None = None
        try:
            if self._cuts:
                return
            self._writers.add(writer)
            from_target, upstream = await asyncio.open_connection(*self._target)
            self._writers.add(upstream)
            async with asyncio.TaskGroup() as group:
                ended = [
                    group.create_task(self._forward(reader, upstream)),
                    group.create_task(self._forward(from_target, writer)),
                ]
                await asyncio.wait(ended, return_when=asyncio.FIRST_COMPLETED)
                for carrying in ended:
                    carrying.cancel()
        except* OSError:
            pass  # The target is down or one side was reset. The other side sees a broken connection.
        finally:
            self._tasks.discard(task)
            for end in (writer, upstream):
                if end is not None:
                    self._writers.discard(end)
                    end.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction. Reading continues while chunks are delayed, so latency does not limit throughput."""
        loop = asyncio.get_running_loop()
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_HELD_BYTES_MAX // _CHUNK_BYTES)

        async def read() -> None:
            while True:
                data = await reader.read(_CHUNK_BYTES)
                await queue.put((loop.time() + self._delay_s, data))
                if not data:
                    return

        async def write() -> None:
            while True:
                due, data = await queue.get()
                await asyncio.sleep(due - loop.time())
                await self._flowing.wait()
                if not data or (self._break_share and self._rng.random() < self._break_share):
                    return
                writer.write(data)
                await writer.drain()

        async with asyncio.TaskGroup() as group:
            reading = group.create_task(read())
            await write()
            reading.cancel()


Links = dict[tuple[int, int], LinkProxy]
"""A proxy for each ordered pair of nodes."""


async def between(nodes: dict[int, tuple[str, int]], seed: int) -> Links:
    """Proxies for every ordered pair of nodes, given each node's peer address."""
    links: Links = {}
    for source in nodes:
        for target, (host, port) in nodes.items():
            if source != target:
                proxy = LinkProxy(host, port, random.Random(f"{seed} {source} {target}"))
                await proxy.start()
                links[source, target] = proxy
    return links
