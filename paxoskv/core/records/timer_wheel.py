"""A memory-bounded timer wheel of keys."""

from heapq import heappop, heappush
from math import ceil
from typing import Final

# Overhead per key: two dictionary slots, and the object header once its record is evicted.
ENTRY_BYTES: Final = 128
_SHRINK_AT: Final = frozenset((0, 4, 16, 64, 256, 1024, 4096))
_NEVER: Final = float("inf")


class TimerWheel:
    """Times are seconds, rounded up to multiples of `slot_s`, so that keys fall due in batches."""

    def __init__(self, slot_s: float, bytes_max: int) -> None:
        self._slot_s = slot_s
        self._bytes_left = bytes_max
        self._slots: dict[int, dict[bytes, None]] = {}
        self._order: list[int] = []
        """Heap of slot numbers."""
        self._slot_of: dict[bytes, dict[bytes, None]] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._slot_of

    def add(self, key: bytes, moment: float, force: bool = False) -> None:
        """Schedule or reschedule a key. When the wheel is full, a new key is dropped unless `force`."""
        number = ceil(moment / self._slot_s)
        slot, before = self._slots.get(number), self._slot_of.get(key)
        if before is not None:
            if before is slot:
                return
            del before[key]
            if len(before) in _SHRINK_AT:
                _shrink(before)
        elif self._bytes_left > 0 or force:
            self._bytes_left -= ENTRY_BYTES + len(key)
        else:
            return
        if slot is None:
            slot = self._slots[number] = {}
            heappush(self._order, number)
        slot[key] = None
        self._slot_of[key] = slot

    def take(self, now: float, count: int) -> list[bytes]:
        """Remove and return up to `count` due keys, earliest first."""
        keys: list[bytes] = []
        while len(keys) < count and self.deadline() <= now:
            slot = self._slots[self._order[0]]
            for _ in range(min(count - len(keys), len(slot))):
                key = slot.popitem()[0]
                del self._slot_of[key]
                self._bytes_left += ENTRY_BYTES + len(key)
                keys.append(key)
            if not slot:
                del self._slots[heappop(self._order)]
        return keys

    def deadline(self) -> float:
        """Return the earliest time at which a key may be due."""
        return self._order[0] * self._slot_s if self._order else _NEVER


def _shrink(slot: dict[bytes, None]) -> None:
    """Release a slot's unused capacity. Keys that are rescheduled repeatedly would otherwise inflate every slot."""
    keys = dict.fromkeys(list(slot))
    slot.clear()
    slot.update(keys)
