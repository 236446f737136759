"""Tracks the stored records that are not clients' keys, so that key counts can leave them out."""

from collections.abc import Iterable

from paxoskv.core.system_keys import SYSTEM_PREFIX


class ReservedKeys:
    """The system keys that have a record, and the empty key, under which an engine stores its metadata."""

    def __init__(self, stored: Iterable[bytes]) -> None:
        self._keys: set[bytes] = set()
        self.add(stored)

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, keys: Iterable[bytes]) -> None:
        """Account for records that were written. Clients' keys are ignored."""
        self._keys.update([key for key in keys if not key or key.startswith(SYSTEM_PREFIX)])

    def remove(self, keys: Iterable[bytes]) -> None:
        """Account for records that were deleted."""
        self._keys.difference_update(keys)
