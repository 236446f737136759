"""Dates the input that has reached a Unix socket during a pause of the process (`runtime.pauses`).

Linux records when a TCP connection's bytes arrive, but not when those of a Unix socket do. It does keep epoll's ready
list in the order in which the descriptors became ready, even while the process is stopped, and uvloop runs its
callbacks in that order. So `ReadyOrder` puts timers into the list, one each second, as marks between the sockets:

    The ready list after a pause    timer 7, socket A, timer 8, timer 9, socket B, timer 10
    What their callbacks learn      A's input arrived after second 7, and B's after second 9

A place in the list dates a socket's first unread byte, and so is a lower bound for all of its input. A bound that is
too early refuses a write that could have run, which is harmless. These cases would make it too late:

- **epoll did not watch the socket when its input arrived,** because it was new, or flow control had stopped reading.
  Such a socket joins the end of the list. Until the loop has polled it, `hold` therefore fixes its bound.
- **A connection has waited behind others to be accepted.** Only the first of them has decided the listener's place, so
  they all take the bound of the first (`DatedFactory`).
- **A timer is ahead of its time.** epoll leaves a descriptor that it has reported in the list until the next poll, and
  a pause may come first. So a timer that has expired is removed from epoll before it is set again.

All timers have expired after `_TIMERS` seconds of a pause. Later input gets the last timer's time, which is too early.
"""

import asyncio
import ctypes
import math
import os
import select
import socket
import sys
import time
from collections.abc import Callable
from typing import Final

from paxoskv.runtime import loops
from paxoskv.wire.net.machine import real_monotonic

_TIMERS: Final = 32
"""Each takes a file descriptor."""
_STEP_S: Final = 1.0
"""The time between two timers, and so the most by which a bound is too early."""
_HOLD_PASSES: Final = 3
"""The loop polls a socket in the pass in which reading starts, or in the next one."""
_TFD_TIMER_ABSTIME: Final = 1


class ReadyOrder:
    """A ring of timers in the running event loop. Until `start`, every bound is minus infinity."""

    def __init__(self) -> None:
        self.latest = -math.inf
        """When the latest timer whose callback has run expired, on the monotonic clock."""
        self.on_queued: Callable[[], object] = bool
        """Called for each accept that leaves connections waiting."""
        self._timers: list[int] = []
        self._held: dict[asyncio.BaseTransport, list[float]] = {}
        """For each socket that the loop may not have polled since its reading started: one bound for each `hold`."""
        self._loop = asyncio.get_running_loop()
        self._libc = ctypes.CDLL(None, use_errno=True)

    @staticmethod
    def is_supported() -> bool:
        """asyncio's own loop calls a protocol factory a pass after the accept, when the listener's place is lost."""
        return sys.platform == "linux" and sys.maxsize > 2**32 and not loops.fallback_reason()

    def start(self) -> None:
        """Start the timers. The listeners must be open, so that epoll watches them first. Raises OSError."""
        now = real_monotonic()
        for number in range(_TIMERS):
            self._timers.append(_checked(self._libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC)))
            self._set_timer(self._timers[-1], now + number * _STEP_S)

    def close(self) -> None:
        """Stop the timers."""
        while self._timers:
            self._loop.remove_reader(timer := self._timers.pop())
            os.close(timer)

    def _set_timer(self, timer: int, expiry: float) -> None:
        # A `struct itimerspec` of a 64-bit system: no interval, and then the expiry in seconds and nanoseconds.
        setting = (ctypes.c_long * 4)(0, 0, *divmod(math.ceil(expiry * 1e9), 10**9))
        _checked(self._libc.timerfd_settime(timer, _TFD_TIMER_ABSTIME, setting, None))
        self._loop.add_reader(timer, self._record_expiry, timer, expiry)

    def _record_expiry(self, timer: int, expiry: float) -> None:
        self.latest = max(self.latest, expiry)
        self._loop.remove_reader(timer)
        ring_s = _TIMERS * _STEP_S
        self._set_timer(timer, expiry + ring_s * (1 + max(real_monotonic() - expiry, 0.0) // ring_s))

    def hold(self, transport: asyncio.BaseTransport, bound: float = -math.inf) -> None:
        """Fix the bound of a socket whose reading starts now, until the loop has polled it."""
        self._held.setdefault(transport, []).append(bound)
        self._release_later(transport, _HOLD_PASSES)

    def _release_later(self, transport: asyncio.BaseTransport, passes: int) -> None:
        if passes:
            self._loop.call_soon(self._release_later, transport, passes - 1)
            return
        del self._held[transport][0]
        if not self._held[transport]:
            del self._held[transport]

    def arrived_after(self, transport: asyncio.BaseTransport) -> float:
        """In a socket's read callback, return a time before which none of the bytes had arrived.

        The socket's previous read must have emptied it.
        """
        return min(self._held.get(transport, [self.latest]))


class DatedFactory:
    """Wraps the protocol factory of a listener, and gives each new connection the bound of the listener's place."""

    def __init__(self, order: ReadyOrder, listener: socket.socket, factory: Callable[[], asyncio.Protocol]) -> None:
        self._order, self._factory = order, factory
        self._queue = select.poll()
        self._queue.register(listener, select.POLLIN)
        self._has_queue = False
        """Whether the previous accept has left connections waiting."""
        self._bound = -math.inf

    def __call__(self) -> asyncio.Protocol:
        if not self._has_queue:
            self._bound = self._order.latest
        self._has_queue = bool(self._queue.poll(0))
        if self._has_queue:
            self._order.on_queued()
        return _NewConnection(self._order, self._bound, self._factory)


class _NewConnection(asyncio.Protocol):
    """Carries a bound from the accept to the transport, which a protocol factory does not see."""

    def __init__(self, order: ReadyOrder, bound: float, factory: Callable[[], asyncio.Protocol]) -> None:
        self._order, self._bound, self._factory = order, bound, factory

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._order.hold(transport, self._bound)
        protocol = self._factory()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
