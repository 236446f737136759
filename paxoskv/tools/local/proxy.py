"""A TCP proxy that adds latency and injects network faults between two nodes.

A peer connection carries messages only from the node that opened it, so one proxy per ordered pair of nodes allows
one-way partitions.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Final, cast

# Buffer limit, so that a stalled link or a slow receiver applies backpressure. Latency alone never does.
_BUFFER_BYTES_MAX: Final = 1024 * 1024
# Event-loop iterations that a transport needs to be accepted and then closed.
_CLOSE_ITERATIONS: Final = 3

Latency = Callable[[int, bool], float]
"""Returns the seconds that a chunk of a connection takes, given its size and whether the target sent it."""


class LinkProxy:
    """Listens on loopback and forwards each connection to the target. Faults may change at any time."""

    def __init__(
        self,
        target_host: str,
        target_port: int,
        rng: random.Random,
        latency_of: Callable[[int], Latency] = lambda _: lambda size, is_reply: 0.0,
    ) -> None:
        """`latency_of` gets the source port of each new connection. `delay` adds to the latency that it returns."""
        self.port = 0
        self._target = (target_host, target_port)
        self._rng = rng
        self._latency_of = latency_of
        self._server: asyncio.Server | None = None
        self._sockets: set[_Socket] = set()
        self._connecting: set[asyncio.Task[None]] = set()
        self._cuts = 0
        self._stalls = 0
        self._delay_s = 0.0
        self._break_share = 0.0

    async def start(self) -> None:
        """Listen on a free port."""
        self._server = await asyncio.get_running_loop().create_server(lambda: _Socket(self), "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Close everything."""
        if self._server is not None:
            self._server.close()
        self.cut()
        for task in self._connecting:
            task.cancel()
        await asyncio.gather(*self._connecting, return_exceptions=True)
        for _ in range(_CLOSE_ITERATIONS):
            await asyncio.sleep(0)

    # Faults. Each is undone independently, so they may overlap.

    def cut(self) -> None:
        """Reset all connections and refuse new ones until the matching `heal`."""
        self._cuts += 1
        for each in list(self._sockets):
            each.reset()

    def heal(self) -> None:
        """Undo one `cut`."""
        self._cuts -= 1

    def stall(self) -> None:
        """Hold all data until the matching `resume`, like packet loss followed by retransmission."""
        self._stalls += 1

    def resume(self) -> None:
        """Undo one `stall`."""
        self._stalls -= 1
        for each in list(self._sockets):
            if each.other is not None:
                each.other.forward()

    def delay(self, seconds: float) -> None:
        """Add latency. A negative value removes it."""
        self._delay_s = max(0.0, self._delay_s + seconds)

    def lose(self, share: float) -> None:
        """Reset the connection with this probability per chunk, losing the data in flight."""
        self._break_share = max(0.0, self._break_share + share)


class _Socket(asyncio.Protocol):
    """One of the two sockets of a proxied connection. It forwards what it receives to `other`."""

    _transport: asyncio.Transport

    def __init__(self, proxy: LinkProxy, other: _Socket | None = None) -> None:
        self.other = other
        """None until the connection to the target is open."""
        self._proxy = proxy
        self._loop = asyncio.get_running_loop()
        self._chunks: deque[tuple[float, bytes]] = deque()
        """Received data with the time when it is due. An empty chunk ends the stream."""
        self._queued_bytes = 0
        self._latency: Latency = other._latency if other else lambda size, is_reply: 0.0
        self._faces_target = other is not None
        self._is_writable = True
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        proxy = self._proxy
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=_BUFFER_BYTES_MAX)
        proxy._sockets.add(self)
        if proxy._cuts:
            self.reset()
        elif self.other is None:
            peer = transport.get_extra_info("peername")  # None if the caller has already reset the connection.
            self._latency = proxy._latency_of(peer[1] if peer else 0)
            task = self._loop.create_task(self._connect())
            proxy._connecting.add(task)
            task.add_done_callback(proxy._connecting.discard)
        else:
            self.other.other = self
            self.other.forward()

    async def _connect(self) -> None:
        try:
            await self._loop.create_connection(lambda: _Socket(self._proxy, self), *self._proxy._target)
        except OSError:  # The target is down.
            self.reset()

    def data_received(self, data: bytes) -> None:
        latency_s = self._latency(len(data), self._faces_target) + self._proxy._delay_s
        self._chunks.append((self._loop.time() + latency_s, data))
        self._queued_bytes += len(data)
        self.forward()

    def connection_lost(self, exc: Exception | None) -> None:
        self._proxy._sockets.discard(self)
        if exc is not None and self._proxy._stalls:
            self.reset()  # The sender has given up, so its data would not be retransmitted.
        else:
            self.data_received(b"")

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        if self.other is not None:
            self.other.forward()

    def forward(self) -> None:
        """Send the chunks that are due. They share one timer, because separate timers could reorder them."""
        proxy, other, chunks = self._proxy, self.other, self._chunks
        while other is not None and not proxy._stalls and chunks and self._timer is None:
            due, data = chunks[0]
            if other._transport.is_closing():
                chunks.clear()
            elif due > self._loop.time():
                self._timer = self._loop.call_at(due, self._on_timer)
            elif not data:
                other._transport.close()
            elif proxy._break_share and proxy._rng.random() < proxy._break_share:
                self.reset()
            else:
                self._queued_bytes -= len(chunks.popleft()[1])
                other._transport.write(data)
        if not self._transport.is_closing():
            is_held = proxy._stalls and self._queued_bytes > _BUFFER_BYTES_MAX
            if is_held or (other is not None and not other._is_writable):
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _on_timer(self) -> None:
        self._timer = None
        self.forward()

    def reset(self) -> None:
        """Abort both sockets, dropping the data in flight."""
        for each in (self, self.other):
            if each is not None:
                each._chunks.clear()
                if each in self._proxy._sockets:
                    each._transport.abort()


Links = dict[tuple[int, int], LinkProxy]
"""A proxy for each ordered pair of nodes."""


async def between(nodes: dict[int, tuple[str, int]], seed: int) -> Links:
    """Start a proxy for every ordered pair of nodes, given each node's peer address."""
    links: Links = {}
    for source in nodes:
        for target, (host, port) in nodes.items():
            if source != target:
                proxy = LinkProxy(host, port, random.Random(f"{seed} {source} {target}"))
                await proxy.start()
                links[source, target] = proxy
    return links
