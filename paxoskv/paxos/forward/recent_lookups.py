"""The keys whose owner this replica has recently reported. It does not let their tombstones be collected.

A write is about to be forwarded to each reported ballot. Collection would end that ownership and discard the lineage,
leaving the write with an unknown outcome (B6).
"""

from collections.abc import Iterable

from paxoskv.paxos.context import Context


class RecentLookups:
    """Remembers a key for one to two times the longest wait for an owner."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._current: set[bytes] = set()
        self._previous: set[bytes] = set()
        self._period = 0

    def add(self, keys: Iterable[bytes]) -> None:
        """Record a lookup."""
        self._expire()
        self._current.update(keys)

    def __contains__(self, key: bytes) -> bool:
        self._expire()
        return key in self._current or key in self._previous

    def _expire(self) -> None:
        period = int(self._context.now / self._context.timing.owner_s)
        if period != self._period:
            self._previous = self._current if period == self._period + 1 else set()
            self._current, self._period = set(), period
