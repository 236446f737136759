"""Which keys storage may have a record of."""

from array import array
from collections.abc import Iterable, Sequence
from random import Random
from typing import Final
from zlib import crc32

_WORDS_MIN: Final = 128
_KEYS_OF_A_WORD: Final = 2
# A prime, so that the choice does not go along with that of the word.
_PATTERNS_COUNT: Final = 4093


def _patterns() -> list[int]:
    """Words with up to six bits."""
    draw = Random(0).getrandbits
    return [
        1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6)
        for _ in range(_PATTERNS_COUNT)
    ]


_PATTERNS: Final = _patterns()


class BloomFilter:
    """Knows all keys that it was given, and takes few others for known: one of 1,000 for each layer that is full.

    Few they have to be, since a whole batch waits for the disk if one of its keys does. A layer is a Bloom filter with
    four bytes for a key, all of whose bits are in one word, so that one hash and one look suffice. When it is full, a
    larger one is added: a layer cannot grow, since nobody can tell where its keys would be.
    """

    def __init__(self, expected: int = 0) -> None:
        """The first layer has room for so many keys."""
        self.count = 0
        """About how many different keys it was given."""
        self._expected = expected
        self._layers: list[array[int]] = []
        self._room = 0

    def _grow(self) -> None:
        words = max(_WORDS_MIN, -(-max(self._expected, self._room) // _KEYS_OF_A_WORD))
        words += words % _PATTERNS_COUNT == 0
        self._layers.append(array("Q", [0]) * words)
        self._room += words * _KEYS_OF_A_WORD

    def add(self, keys: Iterable[bytes]) -> None:
        """Know these keys."""
        for key in keys:
            if key not in self:
                if self.count == self._room:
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
    """What is known of the keys in storage: those that it has listed, and what it was given meanwhile or since.

    A filter cannot forget. So where keys come and go, storage lists its keys again now and then, into a new one.
    """

    def __init__(self, stored: int, spare: int) -> None:
        """Storage has so many keys. Filters have room for `spare` more, and so many removed ones do not matter."""
        self._spare = spare
        self._known: BloomFilter | None = None
        self._next: BloomFilter | None = BloomFilter(stored + spare)
        self._removed = 0

    @property
    def wants_list(self) -> bool:
        """Until one that was begun since has ended."""
        return self._next is not None

    def listed(self, keys: Iterable[bytes], is_all: bool) -> None:
        """A part of that list."""
        assert self._next is not None
        self._next.add(keys)
        if is_all:
            self._known, self._next = self._next, None

    def saving(self, keys: Sequence[bytes], removed: int) -> None:
        """Storage is about to get records of these keys, and to remove so many others."""
        self._removed += removed
        if self._known is not None:
            self._known.add(keys)
        if self._next is not None:
            self._next.add(keys)

    def renew_if_stale(self) -> None:
        """Only while nothing is on its way to storage: that could be in neither the list nor the new filter."""
        known = self._known
        if known is not None and self._next is None and self._removed > max(self._spare, known.count // 2):
            self._next = BloomFilter(max(known.count - self._removed, 0) + self._spare)
            self._removed = 0

    def lacks(self, key: bytes) -> bool:
        """Storage certainly has no record of the key, nor is one on its way there."""
        return self._known is not None and key not in self._known
