"""Puts the reads of a set with distinct elements in order. The points of all updates follow from those of the reads.

A read returns the whole set, so the lives of the elements (see `lives`) constrain each other only through the reads. A
history is linearizable exactly if its reads can be put in order, and given points, such that for every element:

1. The reads that have the element are consecutive.
2. It can be added after the read before those, and by the first of them. The latest such point is the best one, because
   it lets the most removes precede the add.
3. With that add, its life can last until the last read that has it, and end by the next read. The earliest end is the
   best one.
4. If no read has the element, its shortest life contains no read.

The conditions are *sound*, because the points of any valid order meet them. They are *complete*, because `place_calls`
turns points that meet them into a valid order.

`ReadOrder` appends one read at a time. It gives the read the earliest point that the conditions allow, because an
earlier point leaves more room for all later reads. The exception is a remove that overlaps the add of its element: it
may have to precede the add, so its start is tried as the read's point too. By induction, the reads of any valid order
can be appended in that order, at points no later than their own. Two more restrictions lose no valid order:

- Of reads with the same result, the one that started first comes first. It can share the point of any other.
- A read does not come before a concurrent one that lacks one of its elements, unless that element can be removed in
  time.

Without removes, these leave one choice at each step, which is the smallest read, so the time is linear in the size of
the history for a given number of clients. With removes, two concurrent reads may fit in either order, as in the
consecutive-ones problem. `ReadOrder` then backtracks, and remembers where it has been. Only the number of concurrent
*reads* can make that expensive, and not the number of updates or of unanswered calls.
"""

import bisect
import operator
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.check.elements.calls import NEVER, Call
from paxoskv.check.elements.lives import Life, Read, first_containing
from paxoskv.check.running.meter import Meter

_PENDING_PER_STATE: Final = 64
"""This many pending reads count as a state, so that the budget also limits time and memory."""
_NOTHING: Final[frozenset[Hashable]] = frozenset()


@dataclass(slots=True, eq=False)
class _Node:
    """A sequence of placed reads."""

    pending: tuple[int, ...]
    """The indexes of the reads that real time allows next, by start."""
    following: int
    """The index of the first read that is neither placed nor pending."""
    point: int
    """The point of the last placed read."""
    ready_at: int
    """The earliest point of the next read: by then, the elements that no remaining read has can be gone."""
    alive: frozenset[Hashable]
    """The elements that both a placed read and a remaining read have. By condition 1, the next read has them all."""
    leaving: frozenset[Hashable]
    """Those of `alive` whose read with the latest start is placed, so that only pending reads have them."""
    births: frozenset[tuple[Hashable, int]]
    """Those of `alive` that were added before an overlapping remove began, each with the point of its add."""
    read: Read | None = None
    parent: _Node | None = None


class ReadOrder:
    """The search for an order of `reads`, which are sorted by start. `lives` must pass the rules of `sets`."""

    def __init__(self, reads: Sequence[Read], lives: Mapping[Hashable, Life], meter: Meter) -> None:
        self.placed_max = 0
        """The most reads that were placed in one order."""
        self._reads = reads
        self._lives = lives
        self._meter = meter
        self._indexes = {read: index for index, read in enumerate(reads)}
        self._last_reads = first_containing(reversed(reads))
        self._last_in: dict[Read, list[Hashable]] = {}
        """For each read, the elements that no read with a later start has."""
        self._earliest_adds: dict[Hashable, int] = {}
        self._earliest_ends: dict[Hashable, int] = {}
        self._races: dict[Hashable, list[int]] = {}
        """For an element, the starts of the answered removes that may or may not precede its add."""
        for element, read in self._last_reads.items():
            life = lives[element]
            self._last_in.setdefault(read, []).append(element)
            end = self._earliest_ends[element] = life.earliest_end(max(life.add.start, read.call.start))[0]
            add = self._earliest_adds[element] = life.earliest_add(end)
            for remove in life.removes:
                if not remove.found and remove.call.finish < NEVER and add < remove.call.start <= life.add.finish:
                    self._races.setdefault(element, []).append(remove.call.start)
        meter.poll()
        self._by_due = sorted(self._last_reads, key=lambda element: lives[element].add.finish)
        self._dues = [lives[element].add.finish for element in self._by_due]
        self._unseen = _merge(
            [life.shortest()[:2] for element, life in lives.items() if element not in self._last_reads]
        )
        """The spans of time in which the set certainly had an element that no read has."""

    def find(self) -> list[tuple[Read, int]] | None:
        """The reads in a valid order, with their points, or None if there is none. Raises OutOfBudget."""
        visited: set[Hashable] = set()
        stack = [iter([_Node(*self._admit((), 0), -NEVER, -NEVER, _NOTHING, _NOTHING, frozenset())])]
        while stack:
            self._meter.poll()
            node = next(stack[-1], None)
            if node is None:
                stack.pop()
            elif not node.pending:
                return _path(node)
            elif (key := (node.pending, node.following, node.ready_at, node.births)) not in visited:
                visited.add(key)
                if len(stack) > self.placed_max:
                    self.placed_max = len(stack)
                else:  # Only backtracking counts against the budget.
                    self._meter.charge(1 + len(node.pending) // _PENDING_PER_STATE)
                stack.append(self._children(node))
        return None

    def _admit(self, pending: tuple[int, ...], following: int) -> tuple[tuple[int, ...], int]:
        """Extend `pending` with the reads that no remaining read precedes in real time."""
        reads, first = self._reads, following
        deadline = min([reads[index].call.finish for index in pending], default=NEVER)
        while following < len(reads) and reads[following].call.start <= deadline:
            deadline = min(deadline, reads[following].call.finish)
            following += 1
        return (*pending, *range(first, following)), following

    def _children(self, node: _Node) -> Iterator[_Node]:
        pending = [self._reads[index] for index in node.pending]
        deadline = min([read.call.finish for read in pending])
        earliest_of_equal = {read.elements: read for read in reversed(pending)}
        for read in sorted(earliest_of_equal.values(), key=lambda read: len(read.elements)):
            if not node.alive <= read.elements:
                continue
            new = read.elements - node.alive
            if new and not all(self._may_lack(other, new) for other in pending):
                continue
            earliest = max(node.ready_at, read.call.start, *map(self._earliest_adds.__getitem__, new))
            races = [(element, start) for element in new if element in self._races for start in self._races[element]]
            for point in sorted({earliest, *(start for _, start in races if start > earliest)}):
                point = self._skip_unseen(point)
                if point <= deadline and not self._misses_element(node, read, point):
                    births = node.births.union([(element, point) for element, start in races if start > point])
                    if child := self._place(node, read, point, births):
                        yield child

    def _may_lack(self, read: Read, present: frozenset[Hashable]) -> bool:
        """Whether those of the `present` elements that a later read lacks can be removed before it finishes."""
        return all(self._earliest_ends[element] <= read.call.finish for element in present - read.elements)

    def _skip_unseen(self, point: int) -> int:
        """The earliest point from `point` on that meets condition 4."""
        index = bisect.bisect_left(self._unseen, point, key=operator.itemgetter(0))
        return max(point, self._unseen[index - 1][1]) if index else point

    def _misses_element(self, node: _Node, read: Read, point: int) -> bool:
        """Whether the read lacks an element that was added before `point` and that a remaining read has."""
        due = self._by_due[bisect.bisect_left(self._dues, node.point) : bisect.bisect_left(self._dues, point)]
        return any(
            self._indexes[self._last_reads[element]] >= node.following
            or any(element in self._reads[index].elements for index in node.pending)
            for element in due
            if element not in read.elements
        )

    def _place(self, node: _Node, read: Read, point: int, births: frozenset[tuple[Hashable, int]]) -> _Node | None:
        """Append the read. Returns None if it is the last to have an element whose life cannot last until `point`."""
        others = tuple([index for index in node.pending if self._reads[index] is not read])
        gone = leaving = node.leaving.union(self._last_in.get(read, ()))
        for index in others if gone else ():
            gone -= self._reads[index].elements
        ready_at, added_at = point, dict(births)
        for element in gone:
            life = self._lives[element]
            end, _ = life.earliest_end(point)
            if life.earliest_add(end) > added_at.pop(element, min(life.add.finish, point)):
                return None
            ready_at = max(ready_at, end)
        alive = read.elements - gone if gone else read.elements
        position = self._admit(others, node.following)
        return _Node(*position, point, ready_at, alive, leaving - gone, frozenset(added_at.items()), read, node)


def _path(node: _Node) -> list[tuple[Read, int]]:
    path = []
    while node.read is not None and node.parent is not None:
        path.append((node.read, node.point))
        node = node.parent
    return path[::-1]


def _merge(spans: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """The union of open intervals, as sorted and disjoint ones."""
    merged: list[tuple[int, int]] = []
    for begin, end in sorted(span for span in spans if span[0] < span[1]):
        if merged and begin < merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((begin, end))
    return merged


def place_calls(path: list[tuple[Read, int]], lives: Mapping[Hashable, Life]) -> list[Call]:
    """A valid order of all calls, given the result of `ReadOrder.find`."""
    # Calls are sorted by point and then by slot. The reads have the odd slots, and the updates those between them.
    places = {read: (point, 2 * position + 1) for position, (read, point) in enumerate(path)}
    first_reads, last_reads = first_containing(places), first_containing(reversed(places))
    placed = [(place, read.call) for read, place in places.items()]
    for element, life in lives.items():
        if element in first_reads:
            (first_point, first_slot), (last_point, last_slot) = (
                places[first_reads[element]],
                places[last_reads[element]],
            )
            end, ender = life.earliest_end(last_point)
            begins, ends = (min(first_point, life.add.finish), first_slot - 1), (end, last_slot + 1)
        else:
            begin, end, ender = life.shortest()
            begins, ends = (begin, NEVER if begin < end else 0), (end, 0)
        idle = [each.call for each in life.removes if each.call is not ender and each.call.finish < NEVER]
        # The sort is stable, so updates of one element with equal places stay in this order.
        placed += [((call.start, 0), call) for call in idle if call.start <= begins[0]]
        placed += [(begins, life.add), (ends, ender)]
        placed += [((max(call.start, end), NEVER), call) for call in idle if call.start > begins[0]]
    placed.sort(key=operator.itemgetter(0))
    return [call for (point, _), call in placed if point < NEVER and call.operation is not None]
