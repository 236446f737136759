"""TCP relays that delay the traffic between nodes.

Some systems, such as etcd, advertise one peer address to all nodes. Their relay identifies the caller by finding the
process that owns the other end of the socket, which needs /proc.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_HIGH_WATER: Final = 4 << 20

Delays = Mapping[frozenset[int], float]
"""Seconds in each direction, by the pair of nodes."""


class Links:
    """The relays of one cluster. They run on their own thread until `stop`."""

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._owners: dict[int, int] = {}
        self._servers: list[asyncio.Server] = []
        self._pipes: set[_Pipe] = set()

    def register(self, pid: int, number: int) -> None:
        """Record a node's process before it connects."""
        self._owners[pid] = number

    def before(self, number: int, port: int) -> int:
        """Return a relay port to a node, for all registered processes."""
        return asyncio.run_coroutine_threadsafe(self._listen(number, port), self._loop).result()

    def between(self, source: int, number: int, port: int) -> int:
        """Return a relay port to a node, for callers at node `source`."""
        listening = self._listen(number, port, source)
        return asyncio.run_coroutine_threadsafe(listening, self._loop).result()

    async def _listen(self, number: int, port: int, source: int | None = None) -> int:
        server = await self._loop.create_server(lambda: _Pipe(self, number, port, source), "127.0.0.1", 0)
        self._servers.append(server)
        found: int = server.sockets[0].getsockname()[1]
        return found

    def set_delays(self, delays: Delays) -> None:
        """Change the delays, including those of open connections."""
        self._delays = delays

    def pair(self, number: int, port: int, source: int | None) -> frozenset[int]:
        """Return the two nodes of a connection. Without `source`, the caller is the owner of `port`."""
        source = source or self._owner(port)
        return frozenset((number,) if source is None else (source, number))

    def delay(self, pair: frozenset[int]) -> float:
        """Return the current one-way delay."""
        return self._delays.get(pair, 0.0)

    def _owner(self, port: int) -> int | None:
        local = f"0100007F:{port:04X}"
        for table in ("tcp", "tcp6"):
            with contextlib.suppress(OSError):
                for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
                    fields = line.split()
                    if fields[1].endswith(local[-5:]) and (fields[1] == local or table == "tcp6"):
                        inode = f"socket:[{fields[9]}]"
                        for pid, number in self._owners.items():
                            if _holds(pid, inode):
                                return number
        return None

    def track(self, pipe: "_Pipe", is_open: bool) -> None:
        """Track the open connections, for `stop`."""
        (self._pipes.add if is_open else self._pipes.discard)(pipe)

    def stop(self) -> None:
        """Close everything."""

        async def close() -> None:
            for server in self._servers:
                server.close()
            for pipe in list(self._pipes):
                pipe.abort()
            connecting = asyncio.all_tasks() - {asyncio.current_task()}
            for task in connecting:
                task.cancel()
            await asyncio.gather(*connecting, return_exceptions=True)
            # Transports take a few iterations to close.
            for _ in range(3):
                await asyncio.sleep(0)
            self._loop.stop()

        asyncio.run_coroutine_threadsafe(close(), self._loop)
        self._thread.join()
        self._loop.close()


def _holds(pid: int, inode: str) -> bool:
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if str(descriptor.readlink()) == inode:
                    return True
    return False


class _Pipe(asyncio.Protocol):
    """One side of a relayed connection."""

    def __init__(self, links: Links, number: int, port: int, source: int | None, other: "_Pipe | None" = None) -> None:
        self._links = links
        self._source = source
        self._number = number
        self._port = port
        self._other = other
        self._transport: asyncio.Transport | None = None
        self._late: deque[tuple[float, bytes]] = deque()
        self._ended = False
        self._pair: frozenset[int] = other._pair if other is not None else frozenset()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.set_write_buffer_limits(high=_HIGH_WATER)
        self._links.track(self, True)
        if self._other is None:
            self._pair = self._links.pair(self._number, transport.get_extra_info("peername")[1], self._source)
            self._connecting = asyncio.ensure_future(self._connect())

    async def _connect(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            _, far = await loop.create_connection(
                lambda: _Pipe(self._links, self._number, self._port, self._source, self), "127.0.0.1", self._port
            )
        except OSError:  # The node is down.
            self.abort()
            return
        self._other = far
        self._pass_on()
        if self._ended:
            far.abort()

    def data_received(self, data: bytes) -> None:
        delay = self._links.delay(self._pair)
        self._late.append((asyncio.get_running_loop().time() + delay, data))
        if self._other is not None and len(self._late) == 1:
            self._pass_on()

    def _pass_on(self) -> None:
        """Forward the data that is due. A timer per chunk could reorder them."""
        loop = asyncio.get_running_loop()
        assert self._other is not None
        while self._late and self._late[0][0] <= loop.time():
            self._other.write(self._late.popleft()[1])
        if self._late:
            loop.call_at(self._late[0][0], self._pass_on)

    def write(self, data: bytes) -> None:
        """Send data from the other side."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended = True
        self._links.track(self, False)
        if self._other is not None:
            asyncio.get_running_loop().call_later(self._links.delay(self._pair), self._other.abort)

    def abort(self) -> None:
        """Close this end."""
        if self._transport is not None:
            self._transport.abort()
