"""The keys and prefixes that are being watched."""

from collections import Counter
from collections.abc import Sequence

Interest = tuple[bytes, bool]
"""A key, and whether it is a prefix."""


class Interests:
    """A set of interests. Matching a key takes one lookup, plus one for each distinct prefix length."""

    def __init__(self) -> None:
        # Dictionaries keep the order deterministic.
        self._keys: dict[bytes, None] = {}
        self._prefixes: dict[bytes, None] = {}
        self._lengths: Counter[int] = Counter()

    @property
    def is_empty(self) -> bool:
        """Whether nothing is watched."""
        return not self._keys and not self._prefixes

    def all(self) -> list[Interest]:
        """Return every interest."""
        return [(key, False) for key in self._keys] + [(prefix, True) for prefix in self._prefixes]

    def update(self, interest: Interest, is_watched: bool) -> None:
        """Add or remove an interest."""
        key, is_prefix = interest
        table = self._prefixes if is_prefix else self._keys
        if is_watched == (key in table):
            return
        if is_watched:
            table[key] = None
        else:
            del table[key]
        if is_prefix:
            self._lengths += Counter({len(key): 1 if is_watched else -1})

    def select(self, keys: Sequence[bytes]) -> list[Interest]:
        """Return the watched keys among these, each once."""
        found = list(filter(self._keys.__contains__, keys))
        for length in self._lengths:
            found += [key for key in keys if key[:length] in self._prefixes]
        return [(key, False) for key in dict.fromkeys(found)]

    def covering(self, key: bytes) -> list[Interest]:
        """Return the interests that include the key."""
        prefixes = [key[:length] for length in self._lengths if length <= len(key) and key[:length] in self._prefixes]
        return [(key, False)] * (key in self._keys) + [(prefix, True) for prefix in prefixes]
