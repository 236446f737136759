"""Size estimates for records on disk. They affect only the order and pace of work."""

from typing import Final
from zlib import crc32

LARGE_RECORD_BYTES: Final = 16 * 1024
# About 6 MB of size entries, which cover at least a gigabyte of values.
_REMEMBERED_MAX: Final = 65_536
_SAMPLES_MAX: Final = 256


class _Mean:
    """A moving average."""

    def __init__(self) -> None:
        self.value = 0.0
        self.samples = 0

    def add(self, size: int) -> None:
        self.samples = min(self.samples + 1, _SAMPLES_MAX)
        self.value += (size - self.value) / self.samples


class StoredSizes:
    """Remembers the sizes of large records when they are evicted."""

    def __init__(self, is_empty: bool) -> None:
        """`is_empty`: storage has no records."""
        self._large: dict[int, int] = {}
        """Sizes by key checksum, because keys may be long."""
        self._has_all = is_empty
        self._loaded = _Mean()
        self._small = _Mean()

    @property
    def mean(self) -> int:
        """Mean size of recently loaded records."""
        return int(self._loaded.value)

    def of(self, key: bytes) -> int | None:
        """Estimate the key's record size, or return None if it may be a large one that is not tracked."""
        if self._large and (size := self._large.get(crc32(key))):
            return size
        return int(self._small.value) if self._has_all else None

    def evicted(self, key: bytes, size: int) -> None:
        """Record the eviction of a record larger than `LARGE_RECORD_BYTES`."""
        if len(self._large) < _REMEMBERED_MAX:
            self._large[crc32(key)] = size
        else:
            self._has_all = False

    def loaded(self, key: bytes, size: int) -> None:
        """Record the size of a loaded record."""
        self._loaded.add(size)
        if not (self._large and self._large.pop(crc32(key), 0)):
            self._small.add(size)
