"""Tells whether a key has changed between two reads, even if both have found it absent.

A key that exists has a version, and versions never repeat. An absent key has the version 0, also after it was set and
deleted again. Its *stamp* takes the version's place: two bounds on the versions of the key's changes, one for the past
and one for the future. If a later read's past ends before an earlier read's future begins, nothing lies between.

The bounds may be loose, because deleted keys are forgotten. A key may therefore seem to have changed although it has
not, but never the reverse. The rules are S1 to S5 in docs/internals/protocol.md, and L21 and L22 in raft.md.
"""

from typing import Final

import msgspec

from paxoskv.core.guard_operations import Version
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.core.results import Stamp as Stamp  # msgspec cannot decode a class of a compiled module.
from paxoskv.core.slots import key_slot

Seen = Version | Stamp
"""What a read has found: the version of a value, or the stamp of an absent key."""

encode: Final = msgspec.msgpack.Encoder().encode
_DECODER: Final = msgspec.msgpack.Decoder(Stamp)


def try_decode(encoded: bytes) -> Stamp | None:
    """Decode an untrusted stamp, or return None if it is malformed."""
    try:
        return _DECODER.decode(encoded)
    except msgspec.DecodeError, RecursionError:
        return None


class StampedGet(Operation):
    """A get that also returns the stamp of an absent key."""

    __slots__ = ("pins", "stamp")

    def __init__(self, key: bytes, deadline: float = float("inf"), pins: bool = False) -> None:
        super().__init__(GET, key, deadline=deadline)
        self.pins = pins
        """Whether the stamp must last for seconds, which may cost a write that changes nothing."""
        self.stamp: Stamp | None = None
        """Set before the result is delivered, if the key is absent or has a guard. It is meaningless after an error.
        A gateway gets none until all nodes have `features.CHECKED_READS`."""

    def seen(self, result: Result) -> Seen | None:
        """Return what this get has found, given its result. None cannot be compared with a later read."""
        return result.version or self.stamp


def is_unchanged(earlier: Seen | None, later: Seen | None) -> bool:
    """Whether a key has certainly had one state from the end of one read to the start of a later one."""
    if isinstance(earlier, Stamp) and isinstance(later, Stamp):
        if later.is_exact:  # S4
            return earlier == later
        return earlier.epoch == later.epoch and later.past <= earlier.future
    return earlier is not None and earlier == later


class Forgotten:
    """Upper bounds on the versions of the tombstones that a replica no longer has.

    There is one for each slot, so that a key's stamp seldom suffers from the deletion of another key. It also keeps
    apart the keys of different shards, whose versions are unrelated. The bounds are kept only in memory.
    """

    def __init__(self) -> None:
        self._by_slot: dict[int, int] = {}
        self._of_all = 0

    def add(self, key: bytes, version: int) -> None:
        """Record that the key's tombstone is gone."""
        slot = key_slot(key)
        if version > self._by_slot.get(slot, 0):
            self._by_slot[slot] = version

    def add_all(self, version: int) -> None:
        """Record that any key may have lost a tombstone up to this version, for example before a restart."""
        self._of_all = max(self._of_all, version)

    def bound(self, key: bytes) -> int:
        """Return a version that none of the key's forgotten tombstones exceeds."""
        return max(self._of_all, self._by_slot.get(key_slot(key), 0))
