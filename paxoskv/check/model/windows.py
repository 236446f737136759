"""Represents the set of answered operations that a search has placed, in two integers.

Operations are numbered by their finish. Let `first` be the lowest number that is not placed. Real time lets an
operation come next only if it started by the finish of `first`. Those operations, from `first` on, are its *window*.
All placed operations with a higher number are in the window too, so a bit mask over the window completes the
description. Operations that do not overlap may share a bit, which keeps the mask as short as the largest window.
"""

import bisect
import heapq
import math

from paxoskv.check.model.model import ModelOperation


class Windows:
    """The windows of one history. Each is built when a search reaches it."""

    def __init__(self, answered: list[ModelOperation]) -> None:
        self.operations = operations = sorted(answered, key=_finish_of)
        self.finishes = list(map(_finish_of, operations))
        self._by_start = sorted(range(len(operations)), key=lambda index: operations[index].start)
        self._starts = [operations[index].start for index in self._by_start]
        self._middles = [each.start + _finish_of(each) for each in operations]
        """Twice the middle of each operation's interval."""
        self.slots = self._assign_slots()
        """The position of each operation's bit."""
        self.members: dict[int, list[int]] = {len(operations): []}
        """By `first`, the operations in its window.

        They are sorted by the middle of their intervals, which is the best guess of when they took effect. A search
        that tries them in this order visits about a third fewer states than one that goes by their finish.
        """
        if operations:
            self._build(0, [], 0)

    def _assign_slots(self) -> list[int]:
        slots = [0] * len(self.operations)
        free: list[int] = []
        finished = 0
        for started, (index, start) in enumerate(zip(self._by_start, self._starts, strict=True)):
            while self.finishes[finished] < start:
                heapq.heappush(free, slots[finished])
                finished += 1
            # If no slot is free, the running operations have exactly the lowest ones.
            slots[index] = heapq.heappop(free) if free else started - finished
        return slots

    def place(self, first: int, mask: int, index: int) -> tuple[int, int]:
        """The `first` and the mask after placing one more operation of the window."""
        slots = self.slots
        if index != first:
            return first, mask | 1 << slots[index]
        following = first + 1
        while following < len(slots) and mask >> slots[following] & 1:
            mask ^= 1 << slots[following]
            following += 1
        if following not in self.members:
            self._build(following, self.members[first], self._count_started(first))
        return following, mask

    def _count_started(self, first: int) -> int:
        return bisect.bisect_right(self._starts, self.finishes[first])

    def _build(self, first: int, earlier: list[int], started: int) -> None:
        """Add a window, given an earlier one and the number of operations that had started by that one's end."""
        members = [index for index in earlier if index >= first] + self._by_start[started : self._count_started(first)]
        self.members[first] = sorted(members, key=self._middles.__getitem__)


def _finish_of(operation: ModelOperation) -> float:
    return math.inf if operation.finish is None else operation.finish
