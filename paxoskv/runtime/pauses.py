"""Keeps a node that resumes from a pause from starting writes that their senders have given up.

While the process is stopped, the kernel still accepts connections and input. A client times out, and goes on through
another node. Its write has an unknown outcome, so running it a minute later would be linearizable, but it would
overwrite newer data, or count twice if the client has sent it again. Every port therefore applies one rule:

    A write that has waited through a pause is refused if that wait reached its timeout, or if its sender has gone.

A refusal has no effect and says so, which makes a wrong guess harmless to the data. Plain reads and logins run.

    Input                                  Timeout             Answer
    Redis write, script or transaction     3 s                 -UNAVAILABLE
    HTTP request other than GET and HEAD   Its `timeout`       503
    Native write or transaction            The request's own   `Unavailable`; a client that still waits sends it again
    Administrative request                 5 s                 An error
    Write that a peer has forwarded        Any pause           None; the peer treats it as a lost message

**The pause clock.** A *pause* is a stall of the event loop that exceeds the CPU time used in it by `_PAUSE_S` or more.
Swapping or severe throttling therefore counts too, and an idle node can overestimate a pause by 0.5 s.
`Pauses.total_s` advances only during pauses. Input gets a *stamp*, the earliest reading of that clock at which it may
have arrived, and keeps it through the node's queues. The clock of a healthy or merely busy node stands still, so no
input is ever behind it, and a client may send a command and close at once.

**Stamps.** A read does not say when its bytes arrived. But the event loop reads every ready socket in each pass, so the
input of a pause comes out within a known number of passes, and is stamped with the clock of that many passes ago:

    Where the input waited                             What gets the stamp from before the pause
    In the socket of an open connection                Reads in the next `_READ_PASSES`
    In a connection that was not accepted yet          Its first read, in the next `_ACCEPT_PASSES`
    At the sender, behind a socket that was full       Reads for `_BACKLOG_S` after a large read of old input
    In a socket that flow control had stopped reading  Reads for `_BACKLOG_S` after reading resumes

This counts no bytes, so it works above TLS too. It treats a request from the pause's last moment like one from its
first. Linux does know the age of a connection's newest bytes, so `Sender.last_stamp` dates the last request exactly.
A Unix socket has no such age, so all its input counts as having waited through the whole pause.

**Limits.** The rule narrows unknown outcomes, but does not end them. These writes can still take effect late:

- One that had started before the pause, or that the network or a proxy has delayed.
- One that waited during a pause that the monotonic clock does not show, as when a machine is suspended.
- One that is still within its timeout, if the node cannot see that the sender has closed the connection. That happens
  behind a full socket, and on systems other than Linux.
- One that waited behind more than about 30 unaccepted TCP connections, on a node that is so short of file descriptors
  that it accepts one connection at a time (`runtime.listening`).
"""

import asyncio
import math
from collections import deque
from typing import Final

from paxoskv.core import errors
from paxoskv.core.results import Result
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.net.sockets import has_hung_up, is_unix, last_read_age_s

ABANDONED: Final = Result(
    errors.Unavailable.status, b"the node was paused while this request waited; nothing was changed, try again", 0
)
_PAUSE_S: Final = 1.0
"""The shortest gap that counts as a pause. It is twice the interval at which the monitor wakes an idle node."""
_SAMPLE_S: Final = 0.05
"""Reading the CPU time is a system call, which a busy node makes only this often."""
_READ_PASSES: Final = 3
"""The pass that notices a pause may have polled before it, and the signal may interrupt the next poll."""
_ACCEPT_PASSES: Final = 32
"""A port empties a full accept queue in 16 bursts, and setting up a connection takes a few passes more."""
_FULL_BYTES: Final = 32 * 1024
"""A smaller read has emptied its socket, whose window was then too large to have held the sender back."""
_UNIX_FULL_BYTES: Final = 4 * 1024
"""The same for a Unix socket. It counts the overhead of each send, so about 280 short commands fill it."""
_BACKLOG_S: Final = 1.0
"""Time for a sender's kernel to deliver what it has held back. If the sender has gone, any reply discards the rest."""


class Pauses:
    """The pause clock of one node."""

    def __init__(self) -> None:
        self.total_s = 0.0
        """The length of all pauses that `check` has noticed."""
        self._machine = current_machine()
        self._resumed_at = -math.inf
        self._sampled_at = math.inf
        self._cpu_s = 0.0
        self._passes: deque[float] = deque([0.0] * _ACCEPT_PASSES, _ACCEPT_PASSES)
        """`total_s` at the latest passes of the event loop. Passes are counted only while any of these is behind."""

    def start(self) -> None:
        """Start the clock. From now on, `check` must be called at least twice a second."""
        self._sampled_at, self._cpu_s = self._machine.monotonic(), self._machine.cpu_s()

    def check(self) -> float:
        """Notice a pause that has just ended, and return `total_s`. Any callback may be the first after a pause."""
        now = self._machine.monotonic()
        if now - self._sampled_at > _SAMPLE_S:
            cpu_s = self._machine.cpu_s()
            gap_s = now - self._sampled_at - (cpu_s - self._cpu_s)
            self._sampled_at, self._cpu_s = now, cpu_s
            if gap_s >= _PAUSE_S:
                if not self.is_catching_up():
                    asyncio.get_running_loop().call_soon(self._count_pass)
                self.total_s += gap_s
                self._resumed_at = now
        return self.total_s

    def _count_pass(self) -> None:
        self._passes.append(self.total_s)
        if self.is_catching_up():
            asyncio.get_running_loop().call_soon(self._count_pass)

    def record_queued_connection(self) -> None:
        """Do not count a pass against `_ACCEPT_PASSES`, for a listener that accepts only one connection in each."""
        del self._passes[_ACCEPT_PASSES // 2]
        self._passes.appendleft(self._passes[0])

    def is_catching_up(self) -> bool:
        """Whether a pause has ended within the last `_ACCEPT_PASSES`."""
        return self._passes[0] < self.total_s

    def total_before(self, passes: int) -> float:
        """Return the clock's reading of this many passes ago."""
        return self._passes[-passes]

    def running_s(self) -> float:
        """Return the time since the latest pause."""
        return self._machine.monotonic() - self._resumed_at

    def stamp_peer_input(self) -> float:
        """Return the stamp of a read from a peer. A peer sends no work before this node has answered its handshake."""
        self.check()
        return self.total_before(_READ_PASSES)


class Sender:
    """The client at the other end of one connection: when its input arrived, and whether it still waits."""

    def __init__(self, pauses: Pauses) -> None:
        self.transport: asyncio.BaseTransport | None = None
        """Set while the connection is open."""
        self.stamp = 0.0
        """The stamp of the latest read. It never decreases."""
        self._pauses = pauses
        self._passes = _ACCEPT_PASSES
        self._backlog_until = 0.0
        """While old input may still be arriving: until when, as a value of `Pauses.running_s`. Otherwise 0."""
        self._read_at = 0.0
        """The pause clock at the latest read."""

    def record_read(self, size: int) -> None:
        """Update `stamp` for bytes that have just been read."""
        pauses = self._pauses
        total_s = pauses.check()
        passes, self._passes = self._passes, _READ_PASSES
        if self.stamp == total_s:
            return
        is_same_pause, self._read_at = self._read_at == total_s, total_s
        if (
            self._backlog_until
            and is_same_pause
            and (pauses.is_catching_up() or pauses.running_s() < self._backlog_until)
        ):
            return
        self.stamp = max(self.stamp, pauses.total_before(passes))
        is_large, transport = size >= _FULL_BYTES, self.transport
        if self.stamp < total_s and transport is not None and is_unix(transport):
            is_large = size >= _UNIX_FULL_BYTES
        is_full = self.stamp < total_s and is_large
        self._backlog_until = pauses.running_s() + _BACKLOG_S if is_full else 0.0

    def record_resumed_reading(self) -> None:
        """Record the end of flow control. If a pause fell into it, the socket still holds that pause's input."""
        total_s = self._pauses.check()
        if self._read_at < total_s:
            self._read_at, self._backlog_until = total_s, self._pauses.running_s() + _BACKLOG_S

    def last_stamp(self) -> float:
        """Return the stamp of a request that ends with the last byte of the latest read."""
        pauses, transport = self._pauses, self.transport
        # Bytes that were held back are older than the kernel knows, and a TLS client's last bytes may be its goodbye.
        if self.stamp == pauses.total_s or transport is None or self._backlog_until or has_hung_up(transport):
            return self.stamp
        return max(self.stamp, pauses.total_s - max(last_read_age_s(transport) - pauses.running_s(), 0.0))

    def has_abandoned(self, stamp: float, timeout_s: float) -> bool:
        """Whether a write with this stamp must be refused."""
        waited_s = self._pauses.check() - stamp
        return waited_s > 0 and (waited_s >= timeout_s or self.transport is None or has_hung_up(self.transport))
