"""Which keys storage may have a record of."""

from array import array
from collections.abc import Iterable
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


class KeyFilter:
    """Knows all keys that it was given, and takes few others for known: one of 1,000 for each layer that is full.

    Few they have to be, since a whole batch waits for the disk if one of its keys does. A layer is a Bloom filter with
    four bytes for a key, all of whose bits are in one word, so that one hash and one look suffice. When it is full, a
    larger one is added: a layer cannot grow, since nobody can tell where its keys would be.
    """

    def __init__(self) -> None:
        self._layers: list[array[int]] = []
        self._left = 0
        """For so many keys the last one has room."""

    def expect(self, count: int) -> None:
        """Have room for so many keys more."""
        if self._left < count:
            words = max(_WORDS_MIN, -(-count // _KEYS_OF_A_WORD), sum(map(len, self._layers)))
            words += words % _PATTERNS_COUNT == 0
            self._layers.append(array("Q", [0]) * words)
            self._left = words * _KEYS_OF_A_WORD

    def add(self, keys: Iterable[bytes]) -> None:
        """Know these keys."""
        for key in keys:
            if key not in self:
                if not self._left:
                    self.expect(1)
                self._left -= 1
                layer, hashed = self._layers[-1], crc32(key)
                layer[hashed % len(layer)] |= _PATTERNS[hashed % _PATTERNS_COUNT]

    def __contains__(self, key: bytes) -> bool:
        hashed = crc32(key)
        pattern = _PATTERNS[hashed % _PATTERNS_COUNT]
        for layer in self._layers:  # noqa: SIM110 (a generator takes twice as long)
            if layer[hashed % len(layer)] & pattern == pattern:
                return True
        return False
