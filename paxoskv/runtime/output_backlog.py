"""Bounds the memory of the replies that clients have not read, on the native, Redis and HTTP API ports.

All connections share one `OutputBudget`. As it fills, large replies are replaced by errors, and then smaller ones.
Clients that read nothing are disconnected to make room. Replies that are never refused count too: if they take the
total to one and a half times the limit, the client with the largest backlog is disconnected even if it is reading.
"""

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable
from typing import Final

from paxoskv.core import errors
from paxoskv.core.context import BACKLOG_FULL, SMALL_REPLY_BYTES, has_room
from paxoskv.core.results import Result

# Under memory pressure, a client counts as idle after this many checks without progress.
_IDLE_SAMPLES_MAX: Final = 4
# Progress checks per timeout. The timeout restarts at the last progress, since a stopped client's kernel still accepts
# some data.
_CHECKS: Final = 30
_REPLY_DROPPED: Final = Result(
    errors.OutcomeUnknown.status,
    b"the request may have taken effect, but its reply was not sent because response buffers are full",
    0,
)


class OutputBacklog:
    """Counts one connection's unsent replies, and requires progress while they are over the high-water mark."""

    def __init__(
        self,
        transport: asyncio.WriteTransport,
        timeout_s: float,
        evict: Callable[[], None],
        budget: OutputBudget,
    ) -> None:
        """Call `evict` after `timeout_s` without progress, or when the budget needs the memory."""
        self.written_bytes = 0
        self.held_bytes = 0
        """The peak of the write buffer since it was last empty. A transport frees a batch of writes only as a whole."""
        self._transport = transport
        self._timeout_s = timeout_s
        self._evict = evict
        self._budget = budget
        self._timer: asyncio.TimerHandle | None = None
        self._seen_delivered_bytes = 0
        self._idle_samples = 0

    @property
    def waiting_bytes(self) -> int:
        """Size of the transport's write buffer."""
        return self._transport.get_write_buffer_size()

    @property
    def is_watched(self) -> bool:
        """Whether the client must make progress."""
        return self._timer is not None

    def write(self, data: bytes) -> None:
        """Send data. It counts against the budget unless the kernel takes all of it."""
        size, held = len(data), self.held_bytes
        self.written_bytes += size
        self._transport.write(data)
        if waiting := self._transport.get_write_buffer_size():
            self._hold(min(held, waiting) + size)
        elif held:
            self.release()

    def _hold(self, size: int) -> None:
        if size > self.held_bytes and not self._transport.is_closing():
            added, self.held_bytes = size - self.held_bytes, size
            self._budget.charge(self, added)

    def release(self) -> None:
        """Stop counting: the write buffer is empty or discarded."""
        self._budget.backlogs.pop(self, None)
        self._budget.used_bytes -= self.held_bytes
        self.held_bytes = 0

    def reset(self) -> None:
        """Stop both counting and watching."""
        self.release()
        self.unwatch()

    def watch(self) -> None:
        """Start requiring progress from the client."""
        self._check_later(self._delivered_bytes(), _CHECKS)
        self._hold(self.waiting_bytes)

    def unwatch(self) -> None:
        """Stop requiring progress: the client has caught up."""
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
        self.reset()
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


class OutputBudget:
    """The memory of one node's unsent replies."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        """What the backlogs hold, plus what connections have added for replies that they have yet to write."""
        self.backlogs: dict[OutputBacklog, None] = {}
        self.refused = 0
        """Number of replies that `check` has refused."""
        self._evicted = 0

    def check(self, size: int, may_have_written: bool = False) -> Result | None:
        """Return the error to send in place of a reply of this size, or None if there is room for it."""
        used, bound = self.used_bytes, self.bytes_max
        if size <= SMALL_REPLY_BYTES or has_room(used, size, bound):
            return None
        # The result of a write cannot be requested again, so it may use half of the reserve.
        if may_have_written and used + size <= bound + bound // 4:
            return None
        self.refused += 1
        return _REPLY_DROPPED if may_have_written else BACKLOG_FULL

    def charge(self, backlog: OutputBacklog, size: int) -> None:
        """Count the growth of a backlog, and disconnect clients if that exhausts the reserve."""
        self.backlogs[backlog] = None
        self.used_bytes += size
        ceiling = self.bytes_max + self.bytes_max // 2
        while self.used_bytes > ceiling and self.refresh() > ceiling and self.backlogs:
            self._evicted += 1
            max(self.backlogs, key=lambda each: each.held_bytes).evict()

    def refresh(self) -> int:
        """Release the backlogs that have been sent, which transports do not report. Return `used_bytes`."""
        for backlog in [each for each in self.backlogs if not each.waiting_bytes]:
            backlog.release()
        return self.used_bytes

    def make_room(self, has_refused: bool) -> int:
        """Disconnect idle clients if the budget is spent or a reply was refused. Call this periodically.

        The largest backlogs go first, until half of the limit is free or idle clients hold at most an eighth of it.
        Returns how many clients the budget has disconnected since the last call.
        """
        used = self.refresh()
        idle = sorted([each for each in self.backlogs if each.sample_idle()], key=lambda each: each.held_bytes)
        count, self._evicted = self._evicted, 0
        if used < self.bytes_max and not has_refused:
            return count
        idle_bytes = sum([each.held_bytes for each in idle])
        wanted_bytes = min(used - self.bytes_max // 2, idle_bytes - self.bytes_max // 8)
        while idle and wanted_bytes > 0:
            backlog = idle.pop()
            wanted_bytes -= backlog.held_bytes
            backlog.evict()
            count += 1
        return count
