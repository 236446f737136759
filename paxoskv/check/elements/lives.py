"""The calls that concern one element of a set.

An element that is added once has one *life*: it is in the set from the point of its add to the point of the first
remove after that, or for ever. That remove *ends* the life. Every other answered remove changes nothing, so its point
must be before or after the life.
"""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass

from paxoskv.check.elements.calls import NEVER, NO_CALL, Call


@dataclass(slots=True, eq=False)
class Read:
    """An answered read."""

    call: Call
    elements: frozenset[Hashable]


@dataclass(slots=True, eq=False)
class Remove:
    """A remove that did not fail."""

    call: Call
    found: bool | None
    """Whether it reported that the element was in the set. None if it has no such result."""


@dataclass(slots=True, eq=False)
class Life:
    """The updates of one element."""

    add: Call = NO_CALL
    removes: tuple[Remove, ...] = ()

    def finders(self) -> list[Call]:
        """The removes that reported that the element was in the set."""
        return [each.call for each in self.removes if each.found]

    def earliest_end(self, present_at: int) -> tuple[int, Call]:
        """The earliest point at which the life can end if it lasts until `present_at`, and the remove that ends it."""
        if not self.removes:
            return NEVER, NO_CALL
        able = self.finders() or [each.call for each in self.removes if each.found is None]
        call = min((each for each in able if each.finish >= present_at), key=lambda each: each.start, default=NO_CALL)
        return max(call.start, present_at), call

    def earliest_add(self, end: int) -> int:
        """The earliest point of the add if the life lasts until `end`, or NEVER if it cannot last so long.

        A remove that finished before `end` must precede the add, which it cannot if it found the element.
        """
        point = self.add.start
        for remove in self.removes:
            if remove.call.finish < end:
                point = max(point, NEVER if remove.found else remove.call.start)
        return point if point <= self.add.finish else NEVER

    def shortest(self) -> tuple[int, int, Call]:
        """The points at which the shortest possible life begins and ends, and the remove that ends it.

        Either the two points are equal, or every possible life includes the time between them.
        """
        end, remove = self.earliest_end(self.add.start)
        if self.add.finish == NEVER and not self.finders():
            return NEVER, NEVER, NO_CALL  # Nothing shows that the unanswered add ran.
        return min(end, self.add.finish), end, remove


def first_containing(reads: Iterable[Read]) -> dict[Hashable, Read]:
    """For each element that some read has, the first such read."""
    found: dict[Hashable, Read] = {}
    for read in reads:
        found.update(dict.fromkeys(read.elements.difference(found), read))
    return found
