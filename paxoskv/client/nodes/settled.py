"""The ids that a connection has yet to report as settled (docs/internals/retryable-writes.md, R16).

A write is *settled* when its only copy has been answered, so that no node needs its result any more (R8). The report
leaves with the connection's next frame of requests. Losing a report is safe: the results are then evicted by age.
"""

from typing import Final

from paxoskv.core.retry import ACKNOWLEDGEMENTS_MAX, ID_BYTES
from paxoskv.wire import client as wire
from paxoskv.wire import framing

_KEYS_BYTES_MAX: Final = 512 * 1024


class SettledReport:
    """The next report of one connection. It does no I/O, so a thread that has borrowed the connection may use it."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, bytes] = {}
        """The concatenated ids of each key. `pack` replaces the dictionary, and leaves the old one unchanged."""
        self.count = 0
        """The number of ids in the report."""
        self.is_supported = False
        """Whether the node takes SETTLED frames. For older nodes, each write uses `take` instead."""
        self._ids_per_frame = 1
        self._frames = b""

    def configure(self, hello: wire.NodeHello) -> None:
        """Follow the node's capabilities and limits."""
        self.is_supported = wire.SETTLED_IDS in hello.capabilities
        self._ids_per_frame = min(ACKNOWLEDGEMENTS_MAX, 1 + _KEYS_BYTES_MAX // max(hello.key_bytes_max, 1))

    def add(self, key: bytes, first_copy: bytes) -> None:
        """Add the id of a write that was sent exactly once and has been answered."""
        if self.count and not self.count % self._ids_per_frame:
            self._end_frame()
        self.count += 1
        self.by_key[key] = self.by_key.get(key, b"") + first_copy[:ID_BYTES]

    def take(self, key: bytes) -> bytes:
        """Remove one key's ids from the report, and return them as the acknowledgements of a write on that key."""
        ids = self.by_key.pop(key, b"")
        self.count -= len(ids) // ID_BYTES
        return ids

    def pack(self) -> bytes:
        """Return the report as SETTLED frames, and begin the next one."""
        if not (self.count and self.is_supported):
            return b""
        self._end_frame()
        frames, self._frames, self.count = self._frames, b"", 0
        return frames

    def _end_frame(self) -> None:
        by_key, self.by_key = self.by_key, {}
        if by_key and self.is_supported:
            self._frames += framing.pack((wire.SETTLED, [*by_key], [*by_key.values()]))
