"""Ties the saved key filter to the database that it describes.

The filter is kept outside the database, which holds its seal: an incarnation, a length and a SHA-256 digest. Every open
starts a new incarnation, so a process that writes records without renewing the seal voids it, even if it knows nothing
of filters.
"""

import hashlib
from typing import Final

VOID: Final = ""
"""The seal that matches no filter."""


class Sealer:
    """Computes the seal of a filter that is written in parts."""

    def __init__(self) -> None:
        self.size = 0
        self._digest = hashlib.sha256()

    def add(self, part: bytes | memoryview) -> None:
        """Cover the next part."""
        self.size += len(part)
        self._digest.update(part)

    def seal(self, incarnation: int) -> str:
        """Return the seal that is valid while `incarnation` is the last one started or reserved."""
        return f"{incarnation} {self.size} {self._digest.hexdigest()}"


def sealed_size(seal: str, incarnation: int) -> int:
    """Return the length of the sealed filter, or 0 unless `incarnation`, the last to use the disk, sealed it (K3)."""
    fields = seal.split()
    return int(fields[1]) if fields and int(fields[0]) == incarnation else 0


def verify(seal: str, contents: bytes) -> Sealer | None:
    """Return a sealer that covers `contents`, or None if they are not what was sealed (K4)."""
    sealer = Sealer()
    sealer.add(contents)
    return sealer if seal and sealer.seal(int(seal.split()[0])) == seal else None
