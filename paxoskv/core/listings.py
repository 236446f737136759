"""The keys that storage has returned for recent pages, so that hot ranges can be scanned without it."""

from bisect import bisect_left, bisect_right
from typing import Final

_BYTES_MAX: Final = 8 * 1024 * 1024
# Memory overhead of a key or a bound.
_KEY_BYTES: Final = 48


class Listings:
    """Sorted keys, and the ranges in which they are complete. It starts over when it outgrows its budget."""

    def __init__(self) -> None:
        self._keys: list[bytes] = []
        self._bounds: list[bytes] = []
        """Alternating starts and exclusive ends of disjoint ranges. The last range may have no end."""
        self._bytes = 0

    def add(self, start: bytes, end: bytes | None, keys: list[bytes]) -> None:
        """Record that these sorted keys are all the stored keys in [start, end)."""
        if end is not None and end <= start:
            return
        if self._bytes > _BYTES_MAX:
            self._keys, self._bounds, self._bytes = [], [], 0
        known, bounds = self._keys, self._bounds
        self._replace(known, bisect_left(known, start), len(known) if end is None else bisect_left(known, end), keys)
        low, high = bisect_left(bounds, start), len(bounds) if end is None else bisect_right(bounds, end)
        # An odd position is inside a range, which absorbs that bound.
        self._replace(bounds, low, high, ([] if low % 2 else [start]) + ([] if end is None or high % 2 else [end]))

    def _replace(self, items: list[bytes], low: int, high: int, new: list[bytes]) -> None:
        self._bytes += sum(map(len, new)) - sum(map(len, items[low:high])) + _KEY_BYTES * (len(new) - high + low)
        items[low:high] = new

    def first(self, start: bytes, end: bytes | None, count: int) -> list[bytes] | None:
        """Return the first `count` keys in [start, end), or all if there are fewer. Returns None if that is unknown."""
        position = bisect_right(self._bounds, start)
        if not position % 2:
            return None
        is_covered = position == len(self._bounds) or (end is not None and end <= self._bounds[position])
        stop = end if is_covered else self._bounds[position]
        index = bisect_left(self._keys, start)
        keys = self._keys[index : index + count]
        if stop is not None:
            del keys[bisect_left(keys, stop) :]
        return keys if is_covered or len(keys) == count else None
