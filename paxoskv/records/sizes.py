"""How large records are that are not in memory. Hints: nothing but the order and pace of work depends on them."""

from typing import Final
from zlib import crc32

LARGE_RECORD_BYTES: Final = 16 * 1024
# Some 6 MB, for a gigabyte of values and more.
_REMEMBERED_MAX: Final = 65_536
_SAMPLES_MAX: Final = 256


class _Mean:
    """A moving one, of sizes."""

    def __init__(self) -> None:
        self.value = 0.0
        self.samples = 0

    def add(self, size: int) -> None:
        self.samples = min(self.samples + 1, _SAMPLES_MAX)
        self.value += (size - self.value) / self.samples


class StoredSizes:
    """Large records are remembered as they leave memory."""

    def __init__(self, is_empty: bool) -> None:
        """`is_empty`: storage has no records."""
        self._large: dict[int, int] = {}
        """By the checksum of the key, which may be long."""
        self._has_all = is_empty
        self._loaded = _Mean()
        self._small = _Mean()

    @property
    def mean(self) -> int:
        """Of those that were loaded lately."""
        return int(self._loaded.value)

    def of(self, key: bytes) -> int | None:
        """What to expect of the key's record; None if it may be a large one that is not remembered."""
        if self._large and (size := self._large.get(crc32(key))):
            return size
        return int(self._small.value) if self._has_all else None

    def evicted(self, key: bytes, size: int) -> None:
        """A record of more than `LARGE_RECORD_BYTES` has left memory."""
        if len(self._large) < _REMEMBERED_MAX:
            self._large[crc32(key)] = size
        else:
            self._has_all = False

    def loaded(self, key: bytes, size: int) -> None:
        """Storage has brought a record."""
        self._loaded.add(size)
        if not (self._large and self._large.pop(crc32(key), 0)):
            self._small.add(size)
