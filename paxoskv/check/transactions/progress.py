"""Reports the progress of a check of transactions, and stops it at its time limit."""

import math
import time
from collections.abc import Iterable, Iterator
from typing import Final

from paxoskv.check.key_value.normal import Tick

_STEPS_PER_TICK: Final = 2048


class TimedOut(Exception):
    """The time limit has passed."""


class Progress:
    """Counts steps of about a microsecond or more, and looks at the clock every few thousand."""

    def __init__(self, timeout: float | None = None, tick: Tick | None = None) -> None:
        self._deadline = time.perf_counter() + (math.inf if timeout is None else timeout)
        self._tick = tick
        self._unreported = 0

    def advance(self, steps: int = 1) -> None:
        """Count work. Raises TimedOut."""
        self._unreported += steps
        if self._unreported >= _STEPS_PER_TICK:
            self.report(0)

    def report(self, steps: int) -> None:
        """Count work, and look at the clock now. Raises TimedOut."""
        if self._tick is not None:
            self._tick(self._unreported + steps)
        self._unreported = 0
        if time.perf_counter() >= self._deadline:
            raise TimedOut

    def over[Item](self, items: Iterable[Item]) -> Iterator[Item]:
        """Count each item as a step."""
        for item in items:
            self.advance()
            yield item
