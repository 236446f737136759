"""In-memory TCP: ordered byte streams with latency, limited bandwidth, loss, flow control, resets and partitions.

As on a real network, a partition loses no bytes of a connection. They wait until it heals, or until an end gives up.
"""

import asyncio
import enum
import errno
import os
import random
import socket
import struct
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

from paxoskv.sim.system.loop import Host, ProcessLoop, Scheduler
from paxoskv.wire.net.sockets import TCP_NOTSENT_LOWAT

Route = tuple[str, str]
"""The addresses of a sending and a receiving host."""

PACKET_BYTES: Final = 1448
_HEADER_BYTES: Final = 52
# A large write crosses the link in pieces that grow from one packet to this long. An event per packet costs too much.
_PIECE_S: Final = 0.02
_SYN_RETRY_S: Final = 1.0
_RETRANSMIT_S_MAX: Final = 0.4
# Linux's least retransmission timeout.
_RETRANSMIT_S_MIN: Final = 0.2
_SPLIT_SHARE: Final = 0.05
_USER_TIMEOUT: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", -1))
_LINGER: Final = (socket.SOL_SOCKET, socket.SO_LINGER)
_UNSENT_LIMIT: Final = (socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
_KEEPALIVE: Final = (socket.SOL_SOCKET, socket.SO_KEEPALIVE)
_KEEPALIVE_IDLE: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPIDLE", -3))
_KEEPALIVE_INTERVAL: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPINTVL", -4))
_KEEPALIVE_PROBES: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPCNT", -5))
_TCP_INFO: Final = (socket.IPPROTO_TCP, getattr(socket, "TCP_INFO", -6))
# Linux's defaults.
_DEFAULT_OPTIONS: Final = {_KEEPALIVE_IDLE: 7200, _KEEPALIVE_INTERVAL: 75, _KEEPALIVE_PROBES: 9}
_RETRANSMISSIONS_END_S: Final = 924.6
# Of `struct tcp_info`: state, unacked, last_data_recv, last_ack_recv, bytes_acked, bytes_received and notsent_bytes.
_TCP_INFO_FIELDS: Final = struct.Struct("=B23xI24xII60xQQ8xI84x")
_ESTABLISHED, _CLOSE_WAIT = 1, 8


def flip_bit(data: bytes, bit: int) -> bytes:
    """Return `data` with one bit inverted."""
    index = bit // 8
    return data[:index] + bytes([data[index] ^ 1 << bit % 8]) + data[index + 1 :]


class Lane:
    """One direction of a host's link, shared by its connections: a first-in, first-out queue with a fixed rate.

    A connection adds its next piece once its previous one is within `queue_s` of leaving. As with TCP's congestion
    control, a large write thus keeps the queue full, but delays other connections only by about `queue_s`.
    """

    def __init__(self, bits_per_s: float, queue_s: float) -> None:
        self.queue_s = queue_s
        self._bytes_per_s = bits_per_s / 8
        self.piece_bytes = PACKET_BYTES * max(1, int(self._bytes_per_s * _PIECE_S / PACKET_BYTES))
        self.empty_at = 0.0

    def add(self, size: int, now: float) -> float:
        """Queue this many bytes of a stream, and return when the last of them has crossed the link."""
        packets = -(-size // PACKET_BYTES)
        self.empty_at = max(self.empty_at, now) + (size + packets * _HEADER_BYTES) / self._bytes_per_s
        return self.empty_at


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
        self.uneven: dict[Route, float] = {}
        """More of it, which keeps changing."""
        self.loss: dict[Route, float] = {}
        """The share of segments that a route loses, below 1."""
        self.connections: dict[Transport, None] = {}
        self.stalled: dict[Transport, None] = {}
        """The ends whose next segment waits for a partition to heal."""
        self.segments = 0
        self.sent_bytes: Counter[str] = Counter()
        """The bytes of streams that have left each host, by its address."""
        self.received_bytes: Counter[str] = Counter()
        self.taps: dict[str, Callable[[asyncio.Transport, bytes], None]] = {}
        """By a host's address: a function that sees everything that its processes write."""
        self.damage: dict[int, Callable[[Transport, bytes], bytes]] = {}
        """By a listening port: a function that may change each write of its connections, in both directions."""
        self.links: dict[str, tuple[Lane, Lane]] = {}
        """The outgoing and the incoming lane of each host whose bandwidth is limited."""
        self.marks: Counter[str] = Counter()
        self._latency_s = latency_s
        self._listeners: dict[tuple[str, int], _Listener] = {}

    def delay_s(self, route: Route) -> float:
        """Draw the travel time of one segment."""
        return self._latency_s * (0.5 + self.rng.random()) + self.slow.get(route, 0.0) + self.uneven.get(route, 0.0)

    def loss_delay_s(self, route: Route, timeout_s: float) -> float:
        """Draw how long a segment waits for its retransmissions. The timeout doubles with each loss.

        Every loss costs a timeout, as on a lightly used connection, where no later segment reveals it sooner.
        """
        waited_s = 0.0
        while route in self.loss and self.rng.random() < self.loss[route]:
            waited_s += timeout_s
            timeout_s *= 2
        return waited_s

    def limit_bandwidth(self, address: str, bits_per_s: float | None, queue_s: float = 0.1) -> None:
        """Limit a host's link in each direction, or lift the limit. A busy link delays everything by `queue_s`."""
        if bits_per_s is None:
            self.links.pop(address, None)
        else:
            self.links[address] = Lane(bits_per_s, queue_s), Lane(bits_per_s, queue_s)

    def lanes(self, route: Route) -> list[Lane]:
        """Return the limited lanes that a route crosses."""
        return [self.links[address][side] for side, address in enumerate(route) if address in self.links]

    def forget_connections(self, address: str, other: str | None = None) -> None:
        """Silently drop all further packets of a host's open connections, as a NAT that has lost its table does.

        With `other`, only the connections between the two hosts are affected. New connections work.
        """
        for end in self.connections:
            if end.route[0] == address and other in (None, end.route[1]):
                end.is_forgotten = end.peer.is_forgotten = True

    def carries(self, route: Route, dialed: Route) -> bool:
        """Whether a segment of a connection that was opened along `dialed` gets through."""
        target = self.hosts.get(route[1])
        return target is not None and target.has_power and not (self.blocked.get(route) or self.filtered.get(dialed))

    def retransmit(self) -> None:
        """Let stalled connections try again. Call it when a fault ends."""
        stalled, self.stalled = self.stalled, {}
        for end in stalled:
            self.scheduler.at(self.scheduler.now + _RETRANSMIT_S_MAX * self.rng.random(), end.deliver)

    def listen(self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int) -> _Listener:
        """Open a port. Raises OSError if it is in use."""
        if (host, port) in self._listeners or not loop.is_alive:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        return _Listener(self._listeners, (host, port), loop, factory)

    async def connect(
        self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int, source: str = ""
    ) -> tuple[asyncio.Transport, Any]:
        """Open a connection. It hangs while the host is unreachable, and raises OSError if nothing listens.

        `source` selects another of the addresses under which `hosts` lists the loop's machine.
        """
        source = source or loop.machine.address
        out, back = (source, host), (host, source)
        while not (self.carries(out, out) and self.carries(back, out)):  # noqa: ASYNC110
            await asyncio.sleep(_SYN_RETRY_S)
        queued_s = sum([max(0.0, lane.empty_at - self.scheduler.now) for lane in self.lanes(out) + self.lanes(back)])
        lost_s = self.loss_delay_s(out, _SYN_RETRY_S) + self.loss_delay_s(back, _SYN_RETRY_S)
        await asyncio.sleep(self.delay_s(out) + self.delay_s(back) + queued_s + lost_s)
        listener = self._listeners.get((host, port))
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        near, far = Transport(self, loop, out, out), Transport(self, listener.loop, back, out)
        near.peer, far.peer = far, near
        near.port = far.port = port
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
        ports: dict[tuple[str, int], _Listener],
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
    """Records socket options, and reports the progress of its connection."""

    family = socket.AF_INET

    def __init__(self, end: Transport) -> None:
        self.options: dict[tuple[int, int], Any] = dict(_DEFAULT_OPTIONS)
        self._end = end

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        if (level, name) == _KEEPALIVE and _KEEPALIVE not in self.options:
            self._end.start_keepalive()
        self.options[level, name] = value

    def getsockopt(self, level: int, name: int, size: int = 0) -> Any:
        return self._end.tcp_info()[:size] if (level, name) == _TCP_INFO else self.options.get((level, name), 0)

    def fileno(self) -> int:
        return -1


class Transport(asyncio.Transport):
    """One end of a connection. Output passes from `_buffer` in the process, over `_wire`, to the peer's `_input`.

    Where bandwidth is limited, it waits for the link in `_unsent`, which is the kernel's buffer.
    """

    peer: Transport
    port = 0
    """The port that was dialed."""

    def __init__(self, network: Network, loop: ProcessLoop, route: Route, dialed: Route) -> None:
        self._socket = _Socket(self)
        super().__init__({"socket": self._socket, "sockname": (route[0], 0), "peername": (route[1], 0)})
        self.route = route
        self.is_forgotten = False
        self.is_relayed = False
        """Whether a proxy has taken the segments in transit, so that they arrive even if this end gives them up."""
        self._network = network
        self._scheduler = network.scheduler
        self._loop = loop
        self._dialed = dialed
        self._protocol: Any = None
        self._buffer = bytearray()
        self._high_bytes = network.window_bytes
        self._is_writing_paused = False
        self._window_bytes = network.window_bytes
        """How much more may be sent before the peer's process reads."""
        self._unsent = bytearray()
        self._unsent_end: _Control | None = None
        self._is_link_awaited = False
        self._piece_bytes = PACKET_BYTES
        self._wire: deque[tuple[float, bytes | _Control]] = deque()
        """Segments in transit, with their arrival times."""
        self._stalled_at: float | None = None
        self.received_bytes = 0
        self._reads: list[int] | None = None
        self._received_at = self._heard_at = self._scheduler.now
        """When data last arrived, and when anything did, including an acknowledgement."""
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

    def record_reads(self) -> list[int]:
        """Return a list that gets the position in the input at which each further read by the process ends."""
        self._reads = []
        return self._reads

    def cut(self) -> None:
        """Reset both ends and lose what is in transit, as a proxy or firewall can."""
        for end in (self, self.peer):
            end._discard_output()
            end._receive(_Control.RESET)

    # Sending.

    def write(self, data: Any) -> None:
        if self._is_closing or self._wants_fin:
            return
        if self._network.taps and (tap := self._network.taps.get(self._loop.machine.address)):
            tap(self, bytes(data))
        if self._network.damage and (damage := self._network.damage.get(self.port)):
            data = damage(self, bytes(data))
        self._buffer += data
        self._flush()
        if len(self._buffer) > self._high_bytes and not self._is_writing_paused:
            self._is_writing_paused = True
            self._network.marks["write buffer full"] += 1
            self._protocol.pause_writing()

    def _flush(self) -> None:
        size = self._window_bytes
        if self._network.links and self._network.lanes(self.route):
            size = min(size, max(0, self._unsent_bytes_max() - len(self._unsent)))
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self._window_bytes -= len(data)
        rng = self._network.rng
        if len(data) > 1 and rng.random() < _SPLIT_SHARE:
            split = rng.randrange(1, len(data))
            self._send(data[:split])
            data = data[split:]
        if data:
            self._send(data)

    def _unsent_bytes_max(self) -> int:
        return int(self._socket.options.get(_UNSENT_LIMIT, self._network.window_bytes))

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
        if isinstance(self._input_end, OSError) and segment is not _Control.RESET:
            return  # The kernel has given up on the connection, and the process has yet to learn of it.
        if not (self._unsent or (self._network.links and self._network.lanes(self.route))):
            self._transmit(segment, self._scheduler.now)
            return
        if isinstance(segment, bytes):
            if not self._unsent:
                self._piece_bytes = PACKET_BYTES
            self._unsent += segment
        else:
            self._unsent_end = segment
        if not self._is_link_awaited:
            self._send_pieces()

    def _send_pieces(self) -> None:
        """Pass unsent output to the link, until its queue is full. A stalled connection takes no bandwidth."""
        self._is_link_awaited = False
        now, lanes, unsent = self._scheduler.now, self._network.lanes(self.route), self._unsent
        had_unsent = bool(unsent)
        while unsent and self._stalled_at is None and not self._is_link_awaited:
            piece = bytes(unsent[: min([self._piece_bytes, *[lane.piece_bytes for lane in lanes]]) if lanes else None])
            self._piece_bytes += PACKET_BYTES
            del unsent[: len(piece)]
            crossed_at = max([lane.add(len(piece), now) for lane in lanes], default=now)
            self._transmit(piece, crossed_at)
            if (next_at := crossed_at - min([lane.queue_s for lane in lanes], default=0.0)) > now:
                self._is_link_awaited = True
                self._scheduler.at(next_at, self._send_pieces)
        if self._unsent_end is not None and not unsent:
            self._transmit(self._unsent_end, now)
            self._unsent_end = None
        if had_unsent and self._buffer and self._window_bytes and len(unsent) <= self._unsent_bytes_max() // 2:
            self._loop.call_soon(self._on_window)

    def _transmit(self, segment: bytes | _Control, leaves_at: float) -> None:
        network, wire = self._network, self._wire
        network.segments += 1
        if type(segment) is bytes:
            network.sent_bytes[self.route[0]] += len(segment)
        arrival = leaves_at + network.delay_s(self.route)
        if network.loss:
            arrival += network.loss_delay_s(self.route, _RETRANSMIT_S_MIN)
        if wire and arrival < wire[-1][0]:
            arrival = wire[-1][0]
        wire.append((arrival, segment))
        self._scheduler.at(arrival, self.deliver)

    def _discard_output(self) -> None:
        if not self.is_relayed:
            self._wire.clear()
        self._unsent.clear()
        self._unsent_end = None

    def deliver(self) -> None:
        """Pass the segments that are due to the peer's kernel, unless the route is down."""
        wire, now = self._wire, self._scheduler.now
        if not wire or wire[0][0] > now:
            return
        if not self.is_forgotten and self._network.carries(self.route, self._dialed):
            self._stalled_at, self._heard_at = None, now
            while wire and wire[0][0] <= now:
                self.peer._receive(wire.popleft()[1])
            if self._unsent and not self._is_link_awaited:
                self._send_pieces()
            return
        self._network.stalled[self] = None
        if self._stalled_at is None:
            self._stalled_at = now
            timeout_s = self._socket.options.get(_USER_TIMEOUT, 0) / 1000 or _RETRANSMISSIONS_END_S
            self._scheduler.at(now + timeout_s, lambda: self._time_out() if self._stalled_at == now else None)

    # The kernel's view of the connection.

    def start_keepalive(self) -> None:
        """Begin to probe the connection when it is idle. The options are read after a second, the least idle time."""
        self._scheduler.at(self._scheduler.now + 1, lambda: self._probe(0))

    def _probe(self, unanswered: int) -> None:
        """Linux's keepalive timer. A user timeout replaces the limit on the number of probes."""
        network, options, now = self._network, self._socket.options, self._scheduler.now
        if self._is_closed or self._input_end is not None or not options[_KEEPALIVE]:
            return
        idle_s, timeout_s = now - self._heard_at + 1e-6, options.get(_USER_TIMEOUT, 0) / 1000
        if self._wire:  # Retransmissions have their own timeout.
            wait_s, unanswered = options[_KEEPALIVE_IDLE], 0
        elif idle_s < options[_KEEPALIVE_IDLE]:
            wait_s, unanswered = self._heard_at + options[_KEEPALIVE_IDLE] - now, 0
        elif (unanswered and idle_s >= timeout_s) if timeout_s else unanswered >= options[_KEEPALIVE_PROBES]:
            self._time_out()
            return
        elif self.is_forgotten or not all([network.carries(end.route, self._dialed) for end in (self, self.peer)]):
            wait_s, unanswered = options[_KEEPALIVE_INTERVAL], unanswered + 1
        elif self.peer._is_closed and not self.peer._wire:
            self._receive(_Control.RESET)
            return
        else:
            self._heard_at, wait_s, unanswered = now, options[_KEEPALIVE_IDLE], 0
        self._scheduler.at(now + wait_s, lambda: self._probe(unanswered))

    def tcp_info(self) -> bytes:
        """Return Linux's `struct tcp_info`, with the fields that show progress. Bytes are acknowledged on arrival."""
        ages_ms = [int(1000 * (self._scheduler.now - then)) for then in (self._received_at, self._heard_at)]
        state = _ESTABLISHED if self._input_end is None else _CLOSE_WAIT
        byte_counts = self.peer.received_bytes, self.received_bytes, len(self._unsent)
        return _TCP_INFO_FIELDS.pack(state, len(self._wire), *ages_ms, *byte_counts)

    def _time_out(self) -> None:
        if not self._is_closed:
            self._network.marks["connection timed out"] += 1
            self._discard_output()
            self._input_end = TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
            self._schedule_read()

    # Receiving.

    def _receive(self, segment: bytes | _Control) -> None:
        self._heard_at = self._scheduler.now
        if segment is _Control.RESET:
            self._unsent.clear()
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
            self._received_at = self._heard_at
            self.received_bytes += len(segment)
            self._network.received_bytes[self.route[0]] += len(segment)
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
            if self._input or self._input_end:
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
        if self._reads is not None:
            self._reads.append(self.received_bytes - len(self._input))
        self._loop.charge_input(self.route[1], size)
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
        self._buffer.clear()
        del self._network.connections[self]
        if _LINGER in self._socket.options or not self._loop.machine.has_power:
            self._discard_output()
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

    def get_protocol(self) -> Any:
        return self._protocol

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
