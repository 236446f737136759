"""Holds a connection's input until it can be parsed, and remembers when each part of it arrived."""

from collections import deque
from typing import Final, final

_SAME_ARRIVAL_S: Final = 0.01
"""Reads within this time share one `Arrival`, so that many small reads do not each take memory."""


@final
class Arrival:
    """When some input was read. The commands that end in that input share this object."""

    __slots__ = ("epoch", "stamp", "time")

    def __init__(self, time: float, stamp: float, epoch: int) -> None:
        self.time = time
        """On the host's monotonic clock."""
        self.stamp = stamp
        """On the pause clock (`runtime.pauses`)."""
        self.epoch = epoch
        """Among the connection's failures (`frontends.stalls`)."""


NOT_ARRIVED: Final = Arrival(0.0, 0.0, 0)
"""A placeholder until the first input."""


@final
class _Part:
    __slots__ = ("arrival", "size")

    def __init__(self, arrival: Arrival, size: int) -> None:
        self.arrival = arrival
        self.size = size


@final
class Backlog:
    """Unparsed bytes, oldest first."""

    def __init__(self) -> None:
        self.size = 0
        self._data = bytearray()
        self._parts: deque[_Part] = deque()

    def append(self, data: bytes, arrival: Arrival) -> None:
        """Add the bytes of one read."""
        self._data += data
        self.size += len(data)
        if self._parts and _is_same(self._parts[-1].arrival, arrival):
            self._parts[-1].size += len(data)
        else:
            self._parts.append(_Part(arrival, len(data)))

    def take(self, size_max: int) -> tuple[bytes, Arrival]:
        """Remove and return the oldest bytes that have arrived together. The backlog must not be empty."""
        part = self._parts[0]
        size = min(part.size, size_max)
        data = bytes(self._data[:size])
        del self._data[:size]
        self.size -= size
        part.size -= size
        if not part.size:
            self._parts.popleft()
        return data, part.arrival

    def clear(self) -> None:
        """Discard all bytes."""
        self._data.clear()
        self._parts.clear()
        self.size = 0


def _is_same(first: Arrival, later: Arrival) -> bool:
    return first.epoch == later.epoch and first.stamp == later.stamp and later.time - first.time < _SAME_ARRIVAL_S
