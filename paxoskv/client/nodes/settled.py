"""The ids that a connection has yet to report as settled (docs/internals/retryable-writes.md, R16).

A write is *settled* when its only copy has been answered, so that no node needs its result any more (R8). The report
leaves with the connection's next frame of requests. Losing a report is safe: the results are then evicted by age.
"""

from typing import Final

from paxoskv.core.retry import ACKNOWLEDGEMENTS_MAX, ID_BYTES
from paxoskv.wire import client as wire
from paxoskv.wire import framing

# Keeps a SETTLED frame below the smallest frame limit of a node, 1 MiB.
_KEYS_BYTES_MAX: Final = 512 * 1024


class SettledReport:
    """The next report of one connection. It does no I/O, so a thread that has borrowed the connection may use it."""

    def __init__(self) -> None:
        self.count = 0
        """The number of ids in the report."""
        self._by_key: dict[bytes, bytes] = {}
        self._ids_per_frame = 1
        self._full_frames = b""

    def configure(self, hello: wire.NodeHello) -> None:
        """Follow the node's limit on the size of keys."""
        self._ids_per_frame = min(ACKNOWLEDGEMENTS_MAX, 1 + _KEYS_BYTES_MAX // max(hello.key_bytes_max, 1))

    def add(self, key: bytes, first_copy: bytes) -> None:
        """Add the id of a write that was sent exactly once and has been answered."""
        self._by_key[key] = self._by_key.get(key, b"") + first_copy[:ID_BYTES]
        self.count += 1
        if not self.count % self._ids_per_frame:
            self._full_frames += self._pack_frame()

    def pack(self) -> bytes:
        """Return the report as SETTLED frames, and begin the next one."""
        frames, self._full_frames, self.count = self._full_frames, b"", 0
        return frames + self._pack_frame() if self._by_key else frames

    def _pack_frame(self) -> bytes:
        by_key, self._by_key = self._by_key, {}
        return framing.pack((wire.SETTLED, [*by_key], [*by_key.values()]))
