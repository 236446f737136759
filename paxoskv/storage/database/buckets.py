"""Bucket sums: totals that are fine enough to tell which rows are as they were written (H12).

The totals show that some row is stale or lost, but not which. So each row also counts in four buckets, one in each of
four tables, chosen by its key. A stale row spoils all four of its buckets. An intact row shares them with other rows in
each table, so a few hundred bad rows are unlikely to spoil all four. A row with one bucket that adds up is current.

Like the totals, the sums change by the new rows minus the old rows as read, so a difference never disappears.
"""

import binascii
import sys
from array import array
from collections.abc import Iterable, Sequence
from typing import Final

TABLES: Final = 4
COUNT: Final = TABLES * 1024
_MASK: Final = 0xFFFFFFFF


def buckets_of(guard: int) -> tuple[int, int, int, int]:
    """Return the buckets of the key that has this checksum. Its 32 bits are too few for four separate fields."""
    return guard & 1023, 1024 + (guard >> 10 & 1023), 2048 + (guard >> 20 & 1023), 3072 + guard % 1021


def sum_of_keys(guards: Iterable[int]) -> int:
    """Add up keys by their checksums. They are squared, because the CRCs of similar keys often have equal sums."""
    return sum([guard * guard for guard in guards])


def _little_endian(words: array[int]) -> array[int]:
    if sys.byteorder == "big":
        words.byteswap()
    return words


class Buckets:
    """The sums of some rows."""

    def __init__(self, keys: int = 0, sums: array[int] | None = None) -> None:
        self.keys = keys
        """The rows' `sum_of_keys`. With their count, it shows whether a list of keys is complete."""
        self._sums = array("Q", bytes(8 * COUNT) if sums is None else sums)
        """Only the lower 32 bits count. The upper ones take the carries of 2**32 changes, so that none needs a mask."""

    @classmethod
    def decode(cls, text: str) -> Buckets:
        """Parse the result of `encode`, ignoring any further fields."""
        keys, sums, *_ = text.split()
        return cls(int(keys), _little_endian(array("I", binascii.a2b_base64(sums))))

    def encode(self) -> str:
        """Return the sums as text. Its length is constant, so that SQLite overwrites it in place."""
        packed = _little_endian(array("I", self._sums.tobytes())[sys.byteorder == "big" :: 2])
        return f"{self.keys:+032} {binascii.b2a_base64(packed, newline=False).decode()}"

    def copy(self) -> Buckets:
        """Return sums that can be changed separately."""
        return Buckets(self.keys, self._sums)

    def add_rows(self, guards: Sequence[int], crcs: Iterable[int]) -> None:
        """Count further rows."""
        self.keys += sum_of_keys(guards)
        self.add_changes(guards, crcs)

    def add_changes(self, guards: Iterable[int], changes: Iterable[int]) -> None:
        """Add to the checksums of these keys' rows."""
        sums = self._sums
        for guard, change in zip(guards, changes, strict=True):
            # An odd factor keeps every change visible, and keeps equal changes of two rows from cancelling out.
            weight = change * (guard | 1) & _MASK
            # This is `buckets_of`, inlined because it runs for every checkpointed record.
            sums[guard & 1023] += weight
            sums[1024 + (guard >> 10 & 1023)] += weight
            sums[2048 + (guard >> 20 & 1023)] += weight
            sums[3072 + guard % 1021] += weight

    def differences(self, other: Buckets) -> set[int]:
        """Return the buckets whose sums differ."""
        return {index for index in range(COUNT) if (self._sums[index] - other._sums[index]) & _MASK}

    def differs_only_by(self, other: Buckets, guards: Iterable[int]) -> bool:
        """Whether rows with these keys, and any checksums, can make up the whole difference.

        A bucket with only one of the keys shows that row's share, which is then taken out of its other buckets.
        """
        rest = [(own - theirs) & _MASK for own, theirs in zip(self._sums, other._sums, strict=True)]
        members: list[set[int]] = [set() for _ in range(COUNT)]
        for guard in guards:
            for index in buckets_of(guard):
                members[index].add(guard)
        due = list(range(COUNT))
        while due:
            if len(members[single := due.pop()]) == 1:
                [guard], share = members[single], rest[single]
                for index in buckets_of(guard):
                    rest[index] = (rest[index] - share) & _MASK
                    members[index].remove(guard)
                    due.append(index)
        return not any(rest)
