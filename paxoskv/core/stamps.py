"""Tells whether a key has changed between two reads, even if both have found it absent.

A key that exists has a version, and versions never repeat. An absent key has the version 0, also after it was set and
deleted again. Its *stamp* takes the version's place: two bounds on the versions of the key's changes, one for the past
and one for the future. If the past of a later read ends before the future of an earlier one begins, nothing lies between.

The bounds may be loose, because deleted keys are forgotten. A key may therefore seem to have changed although it has
not, but never the reverse.
"""

from msgspec import Struct

from paxoskv.core.guard_operations import Version
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result


class Stamp(Struct, frozen=True, gc=False, array_like=True):
    """What a read knows about the changes of an absent key."""

    epoch: Version
    """The cluster map under which the bounds hold."""
    past: Version
    """No deletion of the key so far has a higher version."""
    future: Version
    """If the key is set and deleted from now on, that deletion has a higher version."""


Seen = Version | Stamp
"""What a read has found: the version of a value, or the stamp of an absent key."""


class StampedGet(Operation):
    """A get that also returns the stamp of an absent key."""

    __slots__ = ("pins", "stamp")

    def __init__(self, key: bytes, deadline: float = float("inf"), pins: bool = False) -> None:
        super().__init__(GET, key, deadline=deadline)
        self.pins = pins
        """Whether the stamp must last for seconds, which may cost a write that changes nothing."""
        self.stamp: Stamp | None = None
        """Set before the result is delivered, if the key is absent. Nodes of release 0.6.0 give a gateway none."""

    def seen(self, result: Result) -> Seen | None:
        """Return what this get has found, given its result. None cannot be compared with a later read."""
        return result.version or self.stamp


def is_unchanged(earlier: Seen | None, later: Seen | None) -> bool:
    """Whether a key has certainly had one state from the end of one read to the start of a later one."""
    if isinstance(earlier, Stamp) and isinstance(later, Stamp):
        return earlier.epoch == later.epoch and later.past <= earlier.future
    return earlier is not None and earlier == later
