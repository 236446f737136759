"""A node-wide memory limit for partially received requests."""

from collections.abc import Callable
from typing import Final

BYTES_MAX: Final = 256 * 1024 * 1024
"""Equal to the limit on values in flight."""
SMALL_BYTES: Final = 16 * 1024
"""Smaller remainders are normal in a pipeline and are not counted."""

Evict = Callable[[], None]
"""Discards a connection's partial request and notifies its client."""


class PartialRequests:
    """Tracks partial requests and, over the limit, drops the one that has been idle longest.

    Dropping the largest could hit the only one that makes progress, and pausing reads could wait for ever.
    """

    def __init__(self, log: Callable[[str], None], bytes_max: int = BYTES_MAX) -> None:
        """`log` is called with the reason for each dropped request."""
        self.bytes = 0
        self.reason = (
            f"partially received requests exceed {bytes_max >> 20} MiB on this node, and this one was "
            "idle longest; send fewer large ones at once"
        )
        self._log = log
        self._bytes_max = bytes_max
        self._sizes: dict[Evict, int] = {}
        """Sizes by connection, least recently active first."""

    def record(self, evict: Evict, size: int) -> bool:
        """Record a connection's buffered size, 0 when it closes. This may drop other connections' requests.

        Return whether it is now counted. While it is not, only sizes above SMALL_BYTES need to be reported.
        """
        self.bytes -= self._sizes.pop(evict, 0)
        if size <= SMALL_BYTES:
            return False
        self.bytes += size
        while self.bytes > self._bytes_max and self._sizes:
            stalest = next(iter(self._sizes))
            self.bytes -= self._sizes.pop(stalest)
            self._log(self.reason)
            stalest()
        self._sizes[evict] = size
        return True
