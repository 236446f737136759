"""A Bloom filter of the stored keys, which saves disk reads for new keys.

A key that the filter lacks is taken to have no record, so the filter must never lack a stored key. That also holds for
the saved filter, which is an image followed by the hashes of the keys added since. The journal cannot supply those
keys, because a checkpoint may write a record whose journal row is then lost. docs/internals/storage.md has the rules.
"""

from array import array
from collections.abc import Iterable, Sequence
from random import Random
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

_WORDS_MIN: Final = 128
_KEYS_PER_WORD: Final = 2
_WORD_BYTES: Final = 8
# Prime, so that the bit pattern is independent of the word index.
_PATTERNS_COUNT: Final = 4093
# A new image is saved once the hashes after it would exceed this fraction of the filter's capacity. So saving costs at
# most 68 bytes per new key, and a start adds at most a sixteenth of the keys one by one.
_LOG_DIVISOR: Final = 16
# A filter with less than this fraction of its spare room in keys is not saved, because listing them is quick.
_SAVE_DIVISOR: Final = 64


def _patterns() -> list[int]:
    """Return 64-bit patterns with up to six bits set."""
    draw = Random(0).getrandbits
    return [
        1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6) | 1 << draw(6)
        for _ in range(_PATTERNS_COUNT)
    ]


_PATTERNS: Final = _patterns()
# Identifies the encoding, the patterns and the machine's byte order. Change the text when the hashing changes.
_SCHEME: Final = crc32(array("Q", _PATTERNS).tobytes(), crc32(b"blocked filter 1"))
_IMAGE_HEAD: Final = Struct(">IQQ")
"""The scheme, the expected number of keys and the count. The last two determine the sizes of the layers."""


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
        self.capacity = 0
        """Number of keys that fit into the current layers."""
        self._expected = expected
        self._layers: list[array[int]] = []

    def _grow(self) -> None:
        words = max(_WORDS_MIN, -(-max(self._expected, self.capacity) // _KEYS_PER_WORD))
        words += words % _PATTERNS_COUNT == 0
        self._layers.append(array("Q", [0]) * words)
        self.capacity += words * _KEYS_PER_WORD

    def add(self, keys: Iterable[bytes]) -> list[int]:
        """Add keys to the filter, and return the hashes of those that it lacked."""
        lacking = list(map(crc32, keys))
        for layer in self._layers:
            size = len(layer)
            lacking = [
                hashed
                for hashed in lacking
                if layer[hashed % size] & (pattern := _PATTERNS[hashed % _PATTERNS_COUNT]) != pattern
            ]
        self._insert(lacking)
        return lacking

    def _insert(self, hashes: Sequence[int]) -> None:
        done = 0
        while done < len(hashes):
            if self.count == self.capacity:
                self._grow()
            layer = self._layers[-1]
            size = len(layer)
            part = hashes[done : done + self.capacity - self.count]
            for hashed in part:
                layer[hashed % size] |= _PATTERNS[hashed % _PATTERNS_COUNT]
            done += len(part)
            self.count += len(part)

    def __contains__(self, key: bytes) -> bool:
        hashed = crc32(key)
        pattern = _PATTERNS[hashed % _PATTERNS_COUNT]
        for layer in self._layers:  # noqa: SIM110 (a generator takes twice as long)
            if layer[hashed % len(layer)] & pattern == pattern:
                return True
        return False

    def image(self) -> list[memoryview]:
        """Return the parts of the filter's encoding. They are not copies, so they are valid until the next `add`."""
        head = _IMAGE_HEAD.pack(_SCHEME, self._expected, self.count)
        return [memoryview(head), *[memoryview(layer).cast("B") for layer in self._layers]]


def decode(saved: bytes) -> tuple[BloomFilter, int] | None:
    """Return the filter in an intact image and the hashes after it, and their number. None if its scheme differs."""
    scheme, expected, count = _IMAGE_HEAD.unpack_from(saved)
    if scheme != _SCHEME:
        return None
    found = BloomFilter(expected)
    rest = memoryview(saved)[_IMAGE_HEAD.size :]
    while found.capacity < count:
        found._grow()
        layer = found._layers[-1]
        size = len(layer) * _WORD_BYTES
        memoryview(layer).cast("B")[:] = rest[:size]
        rest = rest[size:]
    found.count = count
    hashes = array("I", bytes(rest))
    found._insert(hashes.tolist())
    return found, len(hashes)


class FilterUpdate(NamedTuple):
    """A change to the saved filter."""

    parts: list[memoryview]
    replaces: bool
    """Whether the parts replace the saved filter. Otherwise they are appended to it."""


class StoredKeys:
    """Tracks which keys may be in storage: those restored or listed, and those of every checkpoint since.

    A Bloom filter cannot delete, so after many deletions it is rebuilt from a new listing.
    """

    def __init__(self, stored: int, spare: int) -> None:
        """Size the filter for `stored` + `spare` keys. Up to `spare` deletions never cause a rebuild."""
        self._stored_at_start = stored
        self._spare = spare
        self._known: BloomFilter | None = None
        self._next: BloomFilter | None = BloomFilter(stored + spare)
        self._removed = 0
        self._saved: BloomFilter | None = None
        """The filter of which storage has a copy that a restart would accept."""
        self._logged = 0
        """Number of hashes after the saved image."""
        self._unsaved = array("I")
        """Hashes added to `_known` since the last update."""
        self._is_sealed = False
        """Whether this incarnation has made an update, without which a restart rejects the saved filter."""
        self._save_from = spare // _SAVE_DIVISOR
        """The count at which a filter that has no copy is saved."""

    def restore(self, saved: bytes) -> None:
        """Start from the filter that storage has verified, before any checkpoint. It replaces the listing."""
        if (decoded := decode(saved)) is not None:
            known, self._logged = decoded
            self._known, self._saved, self._next = known, known, None
            self._removed = max(known.count - self._stored_at_start, 0)

    @property
    def is_usable(self) -> bool:
        """Whether there is a filter. Until then, every uncached key must be looked up."""
        return self._known is not None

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
            self._save_from = self._spare // _SAVE_DIVISOR

    def saving(self, keys: Sequence[bytes]) -> None:
        """Add keys that the current checkpoint will write or delete."""
        if self._known is not None:
            hashes = self._known.add(keys)
            if self._saved is not None:
                self._unsaved.extend(hashes)
        if self._next is not None:
            self._next.add(keys)

    def removing(self, count: int) -> None:
        """Record that storage is about to delete this many records."""
        self._removed += count

    @property
    def wants_image(self) -> bool:
        """Whether the next update will replace the saved filter."""
        known = self._known
        if known is None:
            return False
        if self._saved is None:
            return known.count > self._save_from
        # A rebuilt filter has other false positives, for which it reports no hashes (K2).
        return known is not self._saved or self._logged + len(self._unsaved) > known.capacity // _LOG_DIVISOR

    def take_update(self) -> FilterUpdate | None:
        """Return what must be durable before the checkpoint's first slice is written (K1), if anything."""
        replaces = self.wants_image
        hashes, self._unsaved = self._unsaved, array("I")
        if replaces:
            assert self._known is not None
            self._saved, self._logged, self._is_sealed = self._known, 0, True
            return FilterUpdate(self._known.image(), True)
        if self._saved is None or (self._is_sealed and not hashes):
            return None
        self._logged += len(hashes)
        self._is_sealed = True
        return FilterUpdate([memoryview(hashes.tobytes())], False)

    def update_failed(self) -> None:
        """Record that storage has discarded the saved filter. A new image is tried after many more keys."""
        assert self._saved is not None
        self._save_from = self._saved.count + self._saved.capacity // _LOG_DIVISOR
        self._saved = None

    def renew_if_stale(self) -> None:
        """Start a rebuild after many deletions. No checkpoint may be running, or the new filter could miss its keys."""
        known = self._known
        if known is not None and self._next is None and self._removed > max(self._spare, known.count // 2):
            self._next = BloomFilter(max(known.count - self._removed, 0) + self._spare)
            self._removed = 0

    @property
    def estimated_count(self) -> int:
        """Approximate number of stored keys, or 0 while there is no filter."""
        return 0 if self._known is None else max(self._known.count - self._removed, 0)

    def lacks(self, key: bytes) -> bool:
        """Whether the key is certainly neither stored nor being written."""
        return self._known is not None and key not in self._known
