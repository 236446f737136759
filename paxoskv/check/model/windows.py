"""Represents the set of answered operations that a search has placed, in two integers.

Operations are numbered by their finish. Let `first` be the lowest number that is not placed. Real time lets an
operation come next only if it started by the finish of `first`. Those operations, from `first` on, are its *window*.
All placed operations with a higher number are in the window too, so a bit mask over the window completes the
description. Two operations share a bit only if no window has both, which keeps the mask as short as the largest window.
"""

import heapq
import math

from paxoskv.check.model.model import ModelOperation


class Windows:
    """The windows of one history. They are built when a search reaches them."""

    def __init__(self, answered: list[ModelOperation]) -> None:
        self.operations = sorted(answered, key=_finish_of)
        self.finishes = list(map(_finish_of, self.operations))
        self.bits = [0] * len(answered)
        """The bit of each operation, once it has entered a window."""
        self.members: list[list[int]] = []
        """The operations in each window that was built. The window after the last one is empty.

        They are sorted by the middle of their intervals, which is the best guess of when they took effect. A search
        that tries them in this order visits about a third fewer states than one that goes by their finish.
        """
        self._waiting = sorted(range(len(answered)), key=lambda index: self.operations[index].start, reverse=True)
        """The operations that have entered no window yet, with the next one last."""
        self._free_bits: list[int] = []
        """The bits that earlier windows used. If there is none, the members of a window use exactly the lowest bits."""
        self._enter([])

    def advance(self, first: int, mask: int) -> tuple[int, int]:
        """Move `first` past the placed operations, and clear their bits."""
        bits = self.bits
        while first < len(bits) and mask & bits[first]:
            mask ^= bits[first]
            first += 1
            if first == len(self.members):
                heapq.heappush(self._free_bits, bits[first - 1])
                self._enter([index for index in self.members[-1] if index != first - 1])
        return first, mask

    def _enter(self, members: list[int]) -> None:
        """Add the next window, given the operations that it keeps from the previous one."""
        waiting, first = self._waiting, len(self.members)
        while waiting and self.operations[waiting[-1]].start <= self.finishes[first]:
            self.bits[waiting[-1]] = heapq.heappop(self._free_bits) if self._free_bits else 1 << len(members)
            members.append(waiting.pop())
        members.sort(key=lambda index: self.operations[index].start + self.finishes[index])
        self.members.append(members)


def _finish_of(operation: ModelOperation) -> float:
    return math.inf if operation.finish is None else operation.finish
