"""A heuristic for placing deletes."""

import heapq

from paxoskv.check.key_value.gaps.configuration import Unnumbered
from paxoskv.check.key_value.gaps.layout import Layout


class Plan:
    """Schedules the deletes of one component as late as possible. The walk verifies the result.

    A slot is a gap in which the plan places a delete. Each gap in which the key can be absent takes at most one.
    """

    def __init__(self, layout: Layout, low: int, high: int, members: list[Unnumbered]) -> None:
        self._low = low
        self._slots: set[int] = set()
        absent_gaps = [gap for gap in range(low, high + 1) if layout.can_be_absent(gap)]
        self._last_absent_gap: list[int] = []
        """Indexed by `gap - low`: the last gap up to that one in which the key can be absent, or -1."""
        latest = -1
        absent_gap_set = set(absent_gaps)
        for gap in range(low, high + 1):
            if gap in absent_gap_set:
                latest = gap
            self._last_absent_gap.append(latest)
        # Fill the slots backwards, each with the delete whose interval starts last.
        waiting: list[int] = []
        deletes = sorted(
            (operation for operation in members if operation.is_delete), key=lambda operation: operation.high
        )
        for gap in reversed(absent_gaps):
            while deletes and deletes[-1].high >= gap:
                heapq.heappush(waiting, -deletes.pop().low)
            if waiting and -heapq.heappop(waiting) <= gap:
                self._slots.add(gap)
        following = high
        self._next_slot: list[int] = []
        """Indexed by `high - gap`: the first slot at or after that gap, or else `high`."""
        for gap in range(high, low - 1, -1):
            if gap in self._slots:
                following = gap
            self._next_slot.append(following)

    def next_slot(self, gap: int) -> int:
        """The first planned slot at or after `gap`, or else the last gap."""
        return self._next_slot[-1 - (gap - self._low)]

    def is_slot(self, gap: int) -> bool:
        """Whether the plan places a delete in `gap`.

        Unless the walk is ahead of plan, skipping this slot leaves too few gaps for the remaining deletes.
        """
        return gap in self._slots

    def last_absent_gap(self, high: int) -> int:
        """The last gap up to `high` in which the key can be absent."""
        return self._last_absent_gap[high - self._low]

    def credit(self, gap: int, credit: int, deleted: int) -> int:
        """The number of deletes ahead of plan after placing `deleted` of them in `gap`."""
        return max(0, credit + deleted - (gap in self._slots))
