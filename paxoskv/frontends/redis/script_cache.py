"""The scripts that EVALSHA can name on this node."""

from collections import OrderedDict
from hashlib import sha1
from typing import Final

_SCRIPTS_MAX: Final = 10_000
_BYTES_MAX: Final = 32 * 1024 * 1024


def digest_of(source: bytes) -> bytes:
    """Return a script's SHA-1 in hexadecimal."""
    return sha1(source, usedforsecurity=False).hexdigest().encode()


class ScriptCache:
    """Sources by digest. When full, it evicts the least recently used; clients reload a script after NOSCRIPT."""

    def __init__(self) -> None:
        self._sources: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def add(self, source: bytes) -> None:
        digest = digest_of(source)
        self.remove(digest)
        self._sources[digest] = source
        self._bytes += len(source)
        while len(self._sources) > _SCRIPTS_MAX or self._bytes > _BYTES_MAX:
            self.remove(next(iter(self._sources)))

    def find(self, digest: bytes) -> bytes | None:
        digest = digest.lower()
        if digest in self._sources:
            self._sources.move_to_end(digest)
        return self._sources.get(digest)

    def remove(self, digest: bytes) -> None:
        self._bytes -= len(self._sources.pop(digest, b""))
