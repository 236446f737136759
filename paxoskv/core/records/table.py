"""The cache's hash table, which grows without a long pause.

A `dict` copies all its entries when it runs out of room, which takes about 100 ms per million entries. Replicas receive
the same inserts, so they would all pause at the same one, and no hedged request could help. A full cache runs out of
room again and again, because a deleted entry's place is reclaimed only by that copy.

A large table is therefore split into many dictionaries, each of which is copied in about a millisecond. A small table
stays whole, because choosing the part takes as long as the lookup itself.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final
from zlib import crc32

from paxoskv.core.limits import Capacity

_PARTS: Final = 256
# Few enough for the keys of a simulation to share parts. A prime, since a CRC's seed would only rename 2**n parts.
_SEEDED_PARTS: Final = 5


class RecordTable[ValueT]:
    """The operations of a `dict` that the engines use. Once the table is split, its order differs between processes."""

    def __init__(self, split_entries: int, part_count: int = _PARTS) -> None:
        self._split_entries = split_entries
        self._part_count = part_count
        self._whole: dict[bytes, ValueT] | None = {}
        """All entries, until the table is split."""
        self._parts: list[dict[bytes, ValueT]] = []
        self._count = 0

    @property
    def is_split(self) -> bool:
        """Whether the table consists of many dictionaries. It then keeps them for good."""
        return self._whole is None

    def _part_of(self, key: bytes) -> dict[bytes, ValueT]:
        # Python's hash is cached in the key, and users cannot aim keys at one part. A dictionary places an entry by the
        # hash's low bits, so the part is chosen by high ones.
        return self._parts[hash(key) >> 24 & (_PARTS - 1)]

    def get(self, key: bytes) -> ValueT | None:
        """Return the key's value, or None."""
        whole = self._whole
        return (self._part_of(key) if whole is None else whole).get(key)

    def __getitem__(self, key: bytes) -> ValueT:
        whole = self._whole
        return (self._part_of(key) if whole is None else whole)[key]

    def __contains__(self, key: bytes) -> bool:
        whole = self._whole
        return key in (self._part_of(key) if whole is None else whole)

    def has_all(self, keys: Sequence[bytes]) -> bool:
        """Whether every key has an entry."""
        if (whole := self._whole) is not None:
            return all(map(whole.__contains__, keys))
        for key in keys:  # noqa: SIM110 (a generator takes twice as long)
            if key not in self._part_of(key):
                return False
        return True

    def add(self, key: bytes, value: ValueT) -> None:
        """Add or replace an entry."""
        whole = self._whole
        part = self._part_of(key) if whole is None else whole
        before = len(part)
        part[key] = value
        self._count += len(part) - before
        if whole is not None and self._count > self._split_entries:
            self._whole, self._parts = None, [{} for _ in range(self._part_count)]
            for each, held in whole.items():
                self._part_of(each)[each] = held

    def pop(self, key: bytes) -> ValueT:
        """Remove an entry, and return its value. Raises KeyError."""
        whole = self._whole
        value = (self._part_of(key) if whole is None else whole).pop(key)
        self._count -= 1
        return value

    def __len__(self) -> int:
        return self._count

    def _all_parts(self) -> list[dict[bytes, ValueT]]:
        return self._parts if self._whole is None else [self._whole]

    def items(self) -> list[tuple[bytes, ValueT]]:
        """Return a copy of the entries. This and the next methods are too slow for a node with a large cache."""
        return [entry for part in self._all_parts() for entry in part.items()]

    def values(self) -> list[ValueT]:
        """Return a copy of the values."""
        return [value for part in self._all_parts() for value in part.values()]

    def keys(self) -> set[bytes]:
        """Return a copy of the keys."""
        return {key for part in self._all_parts() for key in part}

    def __iter__(self) -> Iterator[bytes]:
        return iter([key for part in self._all_parts() for key in part])


class _SeededTable[ValueT](RecordTable[ValueT]):
    """A table that is the same in every process. It is a subclass, so that a node's lookups need no further test."""

    def __init__(self, split_entries: int, seed: int) -> None:
        super().__init__(split_entries, _SEEDED_PARTS)
        self._seed = seed

    def _part_of(self, key: bytes) -> dict[bytes, ValueT]:
        return self._parts[crc32(key, self._seed) % _SEEDED_PARTS]


def new_table(capacity: Capacity) -> RecordTable[Any]:
    """Return an empty table."""
    if capacity.table_seed:
        return _SeededTable(capacity.split_entries, capacity.table_seed)
    return RecordTable(capacity.split_entries)
