"""A Bloom filter of the stored keys, which saves disk reads for new keys."""

from array import array
from collections.abc import Iterable, Sequence
from random import Random
from typing import Final
from zlib import crc32

_WORDS_MIN: Final = 128
_KEYS_PER_WORD: Final = 2
# Prime, so that the bit pattern is independent of the word index.
_PATTERNS_COUNT: Final = 4093


def _patterns() -> list[int]:
    """Return 64-bit patterns with up to six bits set."""
    draw = Random(0).getrandbits
    return [
        1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6)
        for _ in range(_PATTERNS_COUNT)
    ]


_PATTERNS: Final = _patterns()


class BloomFilter:
    """A growable, blocked Bloom filter with a false positive rate of 1 in 1,000 per full layer.

    The rate must be low, because one false positive makes a whole batch wait for the disk. A layer uses four bytes per
    key and keeps a key's bits in one word, so a lookup takes one hash and one access. A full layer cannot be rehashed,
    so a larger one is added.
    """

    def __init__(self, expected: int = 0) -> None:
        """Size the first layer for `expected` keys."""
        self.count = 0
        """Approximate number of distinct keys added."""
        self._expected = expected
        self._layers: list[array[int]] = []
        self._capacity = 0

    def _grow(self) -> None:
        words = max(_WORDS_MIN, -(-max(self._expected, self._capacity) // _KEYS_PER_WORD))
        words += words % _PATTERNS_COUNT == 0
        self._layers.append(array("Q", [0]) * words)
        self._capacity += words * _KEYS_PER_WORD

    def add(self, keys: Iterable[bytes]) -> None:
        """Add keys to the filter."""
        for key in keys:
            if key not in self:
                if self.count == self._capacity:
                    self._grow()
                self.count += 1
                layer, hashed = self._layers[-1], crc32(key)
                layer[hashed % len(layer)] |= _PATTERNS[hashed % _PATTERNS_COUNT]

    def __contains__(self, key: bytes) -> bool:
        hashed = crc32(key)
        pattern = _PATTERNS[hashed % _PATTERNS_COUNT]
        for layer in self._layers:  # noqa: SIM110 (a generator takes twice as long)
            if layer[hashed % len(layer)] & pattern == pattern:
                return True
        return False


class StoredKeys:
    """Tracks which keys may be in storage: those it has listed, and those written since the listing began.

    A Bloom filter cannot delete, so after many deletions it is rebuilt from a new listing.
    """

    def __init__(self, stored: int, spare: int) -> None:
        """Size the filter for `stored` + `spare` keys. Up to `spare` deletions never cause a rebuild."""
        self._spare = spare
        self._known: BloomFilter | None = None
        self._next: BloomFilter | None = BloomFilter(stored + spare)
        self._removed = 0

    @property
    def wants_list(self) -> bool:
        """Whether a new filter is waiting for a complete key listing."""
        return self._next is not None

    def listed(self, keys: Iterable[bytes], is_all: bool) -> None:
        """Add part of the listing. `is_all` marks the last part."""
        assert self._next is not None
        self._next.add(keys)
        if is_all:
            self._known, self._next = self._next, None

    def saving(self, keys: Sequence[bytes], removed: int) -> None:
        """Record that storage is about to write `keys` and delete `removed` other records."""
        self._removed += removed
        if self._known is not None:
            self._known.add(keys)
        if self._next is not None:
            self._next.add(keys)

    def renew_if_stale(self) -> None:
        """Start a rebuild after many deletions. No write may be in flight, or the new filter could miss its keys."""
        known = self._known
        if known is not None and self._next is None and self._removed > max(self._spare, known.count // 2):
            self._next = BloomFilter(max(known.count - self._removed, 0) + self._spare)
            self._removed = 0

    @property
    def estimated_count(self) -> int:
        """Approximate number of stored keys, or 0 before the first listing."""
        return 0 if self._known is None else max(self._known.count - self._removed, 0)

    def lacks(self, key: bytes) -> bool:
        """Whether the key is certainly neither stored nor being written."""
        return self._known is not None and key not in self._known
