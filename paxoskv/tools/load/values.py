"""The values that a load writes."""

import itertools
import random
import time
from typing import Final

# Paxos mode neither sends nor journals a large value that a write leaves unchanged, so repeating one would measure that
# shortcut. It begins at 2 KiB. Smaller values are repeated, which costs the load nothing.
_DISTINCT_BYTES_MIN: Final = 1024
_STAMP_BYTES: Final = 8


class Values:
    """Random bytes of one size. Large values differ from write to write, even between runs with the same seed."""

    def __init__(self, size: int, rng: random.Random) -> None:
        self._value = rng.randbytes(size)
        self._tail = self._value[_STAMP_BYTES:] if size >= _DISTINCT_BYTES_MIN else None
        self._stamps = itertools.count(time.time_ns())

    def draw(self) -> bytes:
        """Return the value of the next write."""
        return self._value if self._tail is None else next(self._stamps).to_bytes(_STAMP_BYTES) + self._tail
