"""In-memory TCP: ordered byte streams with latency, flow control, resets and partitions.

As on a real network, a partition loses no bytes of a connection. They wait until it heals, or until an end gives up.
"""

import asyncio
import enum
import errno
import os
import random
import socket
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

from paxoskv.sim.system.loop import Host, ProcessLoop, Scheduler

Route = tuple[str, str]
"""The addresses of a sending and a receiving host."""

_SYN_RETRY_S: Final = 1.0
_RETRANSMIT_S_MAX: Final = 0.4
_SPLIT_SHARE: Final = 0.05
_USER_TIMEOUT: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", -1))
_LINGER: Final = (socket.SOL_SOCKET, socket.SO_LINGER)


class _Control(enum.Enum):
    FIN = 0
    RESET = 1


class Network:
    """All hosts' listeners and connections.

    `window_bytes` is the capacity of the kernel's buffers in each direction. It also caps the high-water mark of write
    buffers, so that small values cause backpressure.
    """

    def __init__(self, scheduler: Scheduler, rng: random.Random, latency_s: float, window_bytes: int) -> None:
        self.scheduler = scheduler
        self.rng = rng
        self.window_bytes = window_bytes
        self.hosts: dict[str, Host] = {}
        self.blocked: Counter[Route] = Counter()
        """Blocked routes, with the number of faults that block each."""
        self.filtered: Counter[Route] = Counter()
        """Routes on which a firewall blocks the connections that the first host has opened, but not the others."""
        self.slow: dict[Route, float] = {}
        """Extra latency by route."""
        self.connections: dict[Transport, None] = {}
        self.stalled: dict[Transport, None] = {}
        """The ends whose next segment waits for a partition to heal."""
        self.segments = 0
        self.marks: Counter[str] = Counter()
        self._latency_s = latency_s
        self._listeners: dict[tuple[str, int], _Listener] = {}

    def delay_s(self, route: Route) -> float:
        """Draw the travel time of one segment."""
        return self._latency_s * (0.5 + self.rng.random()) + self.slow.get(route, 0.0)

    def carries(self, route: Route, dialed: Route) -> bool:
        """Whether a segment of a connection that was opened along `dialed` gets through."""
        target = self.hosts.get(route[1])
        return target is not None and target.has_power and not (self.blocked[route] or self.filtered[dialed])

    def retransmit(self) -> None:
        """Let stalled connections try again. Call it when a fault ends."""
        stalled, self.stalled = self.stalled, {}
        for end in stalled:
            self.scheduler.at(self.scheduler.now + _RETRANSMIT_S_MAX * self.rng.random(), end.deliver)

    def listen(self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int) -> "_Listener":
        """Open a port. Raises OSError if it is in use."""
        if (host, port) in self._listeners or not loop.is_alive:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        return _Listener(self._listeners, (host, port), loop, factory)

    async def connect(
        self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int
    ) -> tuple[asyncio.Transport, Any]:
        """Open a connection. It hangs while the host is unreachable, and raises OSError if nothing listens."""
        out, back = (loop.machine.address, host), (host, loop.machine.address)
        while not (self.carries(out, out) and self.carries(back, out)):  # noqa: ASYNC110
            await asyncio.sleep(_SYN_RETRY_S)
        await asyncio.sleep(self.delay_s(out) + self.delay_s(back))
        listener = self._listeners.get((host, port))
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        near, far = Transport(self, loop, out, out), Transport(self, listener.loop, back, out)
        near.peer, far.peer = far, near
        listener.loop.call_soon(lambda: far.attach(listener.factory()))
        protocol = factory()
        near.attach(protocol)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            near.close()
            raise
        return near, protocol


class _Listener:
    """An open port, with the parts of `asyncio.Server` and of its socket that a node uses."""

    def __init__(
        self,
        ports: dict[tuple[str, int], "_Listener"],
        address: tuple[str, int],
        loop: ProcessLoop,
        factory: Callable[[], Any],
    ) -> None:
        self.loop = loop
        self.factory = factory
        self.sockets = [self]
        self._ports = ports
        self._address = address
        ports[address] = self
        loop.on_exit.append(self.close)

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def close(self) -> None:
        if self._ports.get(self._address) is self:
            del self._ports[self._address]


class _Socket:
    """Records socket options."""

    def __init__(self) -> None:
        self.options: dict[tuple[int, int], Any] = {}

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        self.options[level, name] = value

    def fileno(self) -> int:
        return -1


class Transport(asyncio.Transport):
    """One end of a connection. Output passes from `_buffer` in the process, over `_wire`, to the peer's `_input`."""

    peer: "Transport"

    def __init__(self, network: Network, loop: ProcessLoop, route: Route, dialed: Route) -> None:
        self._socket = _Socket()
        super().__init__({"socket": self._socket, "sockname": (route[0], 0), "peername": (route[1], 0)})
        self.route = route
        self._network = network
        self._scheduler = network.scheduler
        self._loop = loop
        self._dialed = dialed
        self._protocol: Any = None
        self._buffer = b""
        self._high_bytes = network.window_bytes
        self._is_writing_paused = False
        self._window_bytes = network.window_bytes
        """How much more may be sent before the peer's process reads."""
        self._wire: deque[tuple[float, bytes | _Control]] = deque()
        """Segments in transit, with their arrival times."""
        self._stalled_at: float | None = None
        self._input = b""
        self._input_end: OSError | _Control | None = None
        self._is_reading = True
        self._is_read_scheduled = False
        self._wants_fin = False
        self._is_closing = False
        self._is_closed = False
        network.connections[self] = None
        loop.on_exit.append(self._on_process_exit)

    def attach(self, protocol: Any) -> None:
        """Hand the connection to its protocol."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._schedule_read()

    def cut(self) -> None:
        """Reset both ends and lose what is in transit, as a proxy or firewall can."""
        for end in (self, self.peer):
            end._wire.clear()
            end._receive(_Control.RESET)

    # Sending.

    def write(self, data: Any) -> None:
        if self._is_closing or self._wants_fin:
            return
        self._buffer += data
        self._flush()
        if len(self._buffer) > self._high_bytes and not self._is_writing_paused:
            self._is_writing_paused = True
            self._network.marks["write buffer full"] += 1
            self._protocol.pause_writing()

    def _flush(self) -> None:
        data, self._buffer = self._buffer[: self._window_bytes], self._buffer[self._window_bytes :]
        self._window_bytes -= len(data)
        rng = self._network.rng
        if len(data) > 1 and rng.random() < _SPLIT_SHARE:
            split = rng.randrange(1, len(data))
            self._send(data[:split])
            data = data[split:]
        if data:
            self._send(data)

    def _on_window(self) -> None:
        if self._is_closed:
            return
        self._flush()
        if self._is_writing_paused and len(self._buffer) <= self._high_bytes // 4:
            self._is_writing_paused = False
            self._protocol.resume_writing()
        self._finish_output()

    def _finish_output(self) -> None:
        if self._buffer or self._is_closed:
            return
        if self._is_closing:
            self._close(None)
        elif self._wants_fin:
            self._send(_Control.FIN)

    def _send(self, segment: bytes | _Control) -> None:
        network, wire = self._network, self._wire
        if isinstance(self._input_end, OSError) and segment is not _Control.RESET:
            return  # The kernel has given up on the connection, and the process has yet to learn of it.
        network.segments += 1
        arrival = max(self._scheduler.now + network.delay_s(self.route), wire[-1][0] if wire else 0.0)
        wire.append((arrival, segment))
        self._scheduler.at(arrival, self.deliver)

    def deliver(self) -> None:
        """Pass the segments that are due to the peer's kernel, unless the route is down."""
        wire, now = self._wire, self._scheduler.now
        if not wire or wire[0][0] > now:
            return
        if self._network.carries(self.route, self._dialed):
            self._stalled_at = None
            while wire and wire[0][0] <= now:
                self.peer._receive(wire.popleft()[1])
            return
        self._network.stalled[self] = None
        if self._stalled_at is None:
            self._stalled_at = now
            if timeout_ms := self._socket.options.get(_USER_TIMEOUT):
                self._scheduler.at(now + timeout_ms / 1000, lambda: self._time_out(now))

    def _time_out(self, stalled_at: float) -> None:
        if self._stalled_at == stalled_at and not self._is_closed:
            self._network.marks["connection timed out"] += 1
            self._wire.clear()
            self._input_end = TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
            self._schedule_read()

    # Receiving.

    def _receive(self, segment: bytes | _Control) -> None:
        if self._is_closed:
            if type(segment) is bytes:
                self._send(_Control.RESET)
            return
        if isinstance(self._input_end, OSError):
            return
        if segment is _Control.RESET:
            self._input_end = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        elif isinstance(segment, bytes):
            self._input += segment
        else:
            self._input_end = segment
        self._schedule_read()

    def _schedule_read(self) -> None:
        if not self._is_read_scheduled and self._protocol is not None and (self._input or self._input_end):
            self._is_read_scheduled = True
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        self._is_read_scheduled = False
        if self._is_closed:
            return
        may_read = self._is_reading and not self._is_closing
        if self._input and may_read:
            self._read_data()
            self._schedule_read()
        elif isinstance(self._input_end, OSError):
            self._close(self._input_end)
        elif self._input_end is _Control.FIN and may_read:
            self._input_end = None
            if not self._protocol.eof_received():
                self.close()

    def _read_data(self) -> None:
        protocol, peer = self._protocol, self.peer
        target = protocol.get_buffer(-1) if isinstance(protocol, asyncio.BufferedProtocol) else None
        size = len(self._input) if target is None else min(len(self._input), len(memoryview(target)))
        data, self._input = self._input[:size], self._input[size:]
        peer._window_bytes += size
        if peer._buffer:
            peer._loop.call_later(self._network.delay_s(self.route), peer._on_window)
        if target is None:
            protocol.data_received(data)
        else:
            memoryview(target)[:size] = data
            protocol.buffer_updated(size)

    # Closing.

    def close(self) -> None:
        self._is_closing = True
        self._finish_output()

    def abort(self) -> None:
        self._close(None)

    def write_eof(self) -> None:
        self._wants_fin = True
        self._finish_output()

    def _close(self, error: OSError | None) -> None:
        if self._is_closed:
            return
        self._is_closing = self._is_closed = True
        self._buffer = b""
        del self._network.connections[self]
        if _LINGER in self._socket.options or not self._loop.machine.has_power:
            self._wire.clear()
        if error is None and self._loop.machine.has_power:
            self._send(_Control.RESET if self._input or _LINGER in self._socket.options else _Control.FIN)
        if self._protocol is not None and self._loop.is_alive:
            self._loop.call_soon(lambda: self._protocol.connection_lost(error))

    def _on_process_exit(self) -> None:
        self._close(None)

    # The rest of the asyncio interface.

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return True

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_bytes = min(high or 0, self._network.window_bytes)

    def get_write_buffer_size(self) -> int:
        return len(self._buffer)

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._schedule_read()
