"""Discrete-event scheduler in virtual time."""

import heapq
from collections.abc import Callable
from typing import Any

Action = Callable[..., object]


class Timeline:
    """The virtual clock and event queue of one run. Time advances only in `run`."""

    __slots__ = ("_due", "_order", "now", "steps")

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        """How many actions were run."""
        self._due: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._order = 0

    def after(self, seconds: float, action: Action, *arguments: Any) -> None:
        """Schedule `action(*arguments)` in `seconds`. Simultaneous actions run in the order they were scheduled.

        Passing the arguments separately avoids allocating a closure for each event.
        """
        self._order = order = self._order + 1
        heapq.heappush(self._due, (self.now + seconds, order, action, arguments))

    def run(self, until: float, enough: Callable[[], bool] | None = None) -> bool:
        """Run the actions due by `until`, stopping early if `enough()` is true after one of them.

        Returns True if it stopped early. Otherwise the clock advances to `until`.
        """
        due = self._due
        pop = heapq.heappop
        while due and due[0][0] <= until:
            self.now, _, action, arguments = pop(due)
            self.steps += 1
            action(*arguments)
            if enough is not None and enough():
                return True
        self.now = max(self.now, until)
        return False
