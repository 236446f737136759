"""Disconnects clients that do not read their responses."""

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable, Collection
from typing import Final

# Under memory pressure, a client counts as idle after this many checks without progress.
_IDLE_SAMPLES_MAX: Final = 4
# Progress checks per timeout. The timeout restarts at the last progress, since a stopped client's kernel still accepts
# some data.
_CHECKS: Final = 30


class OutputBacklog:
    """Watches one connection while its write buffer is over the high-water mark."""

    def __init__(
        self,
        transport: asyncio.WriteTransport,
        timeout_s: float,
        evict: Callable[[], None],
        watched: "set[OutputBacklog]",
    ) -> None:
        """Call `evict` after `timeout_s` without progress. The instance is in `watched` while it is watching."""
        self.written_bytes = 0
        """The connection must update this before each write, which may start the watch."""
        self._transport = transport
        self._timeout_s = timeout_s
        self._evict = evict
        self._watched = watched
        self._timer: asyncio.TimerHandle | None = None
        self._seen_delivered_bytes = 0
        self._idle_samples = 0

    @property
    def waiting_bytes(self) -> int:
        """Size of the transport's write buffer."""
        return self._transport.get_write_buffer_size()

    def watch(self) -> None:
        """Start requiring progress from the client."""
        self._watched.add(self)
        self._check_later(self._delivered_bytes(), _CHECKS)

    def unwatch(self) -> None:
        """Stop watching: the client has caught up or disconnected."""
        self._watched.discard(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def sample_idle(self) -> bool:
        """Sample the client's progress and return whether it is idle."""
        delivered_bytes = self._delivered_bytes()
        self._idle_samples = self._idle_samples + 1 if delivered_bytes <= self._seen_delivered_bytes else 0
        self._seen_delivered_bytes = delivered_bytes
        return self._idle_samples >= _IDLE_SAMPLES_MAX

    def evict(self) -> None:
        """Disconnect the client."""
        self.unwatch()
        self._evict()

    def _check_later(self, delivered_bytes: int, checks_left: int) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._timeout_s / _CHECKS, self._check, delivered_bytes, checks_left)

    def _check(self, previous_bytes: int, checks_left: int) -> None:
        # Any progress is enough, however slow. Over TLS, record overhead makes the count fall with each write.
        if (delivered_bytes := self._delivered_bytes()) > previous_bytes:
            self._check_later(delivered_bytes, _CHECKS)
        elif checks_left > 1:
            self._check_later(delivered_bytes, checks_left - 1)
        else:
            self.evict()

    def _delivered_bytes(self) -> int:
        # The kernel buffers megabytes and refills only when a third has drained, which would hide slow progress.
        return self.written_bytes - self.waiting_bytes - _unacknowledged_bytes(self._transport)


def _unacknowledged_bytes(transport: asyncio.BaseTransport) -> int:
    """Return the size of the kernel's send queue, or 0 if it is unknown."""
    descriptor = transport.get_extra_info("socket").fileno()
    if descriptor < 0:
        return 0
    try:
        # On a socket Linux calls it SIOCOUTQ.
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def make_room(watched: Collection[OutputBacklog], bytes_max: int, has_refused: bool) -> int:
    """Disconnect idle clients if the total backlog has reached `bytes_max` or a response was refused. Return how many.

    Call this periodically. The largest backlogs go first, until half of the limit is free or idle clients hold at most
    an eighth of it.
    """
    output_backlog_bytes = sum([backlog.waiting_bytes for backlog in watched])
    idle = sorted([backlog for backlog in watched if backlog.sample_idle()], key=lambda backlog: backlog.waiting_bytes)
    if output_backlog_bytes < bytes_max and not has_refused:
        return 0
    idle_bytes = sum([backlog.waiting_bytes for backlog in idle])
    wanted_bytes = min(output_backlog_bytes - bytes_max // 2, idle_bytes - bytes_max // 8)
    count = 0
    while idle and wanted_bytes > 0:
        backlog = idle.pop()
        wanted_bytes -= backlog.waiting_bytes
        backlog.evict()
        count += 1
    return count
