"""Counts a search's effort against its budget, and gives its runner the chance to stop it."""

import time
from typing import Final

from paxoskv.check.key_value.normal import OutOfBudget, Tick
from paxoskv.check.running.stopping import TICK_S

_STATES_PER_TICK: Final = 64


class Meter:
    """Ticks by states and by time, because a state or a call into a model can take any time."""

    def __init__(self, budget: int, tick: Tick) -> None:
        self.states = 0
        self.budget = budget
        self._tick = tick
        self._reported = 0
        self._due = time.monotonic() + TICK_S

    def charge(self, states: int) -> None:
        """Count `states`. Raises OutOfBudget or Stopped."""
        self.states += states
        if self.states > self.budget:
            raise OutOfBudget
        if self.states - self._reported >= _STATES_PER_TICK:
            self._report()

    def poll(self) -> None:
        """Tick if that is due. Call this before using the result of any call into a model. Raises Stopped."""
        if time.monotonic() >= self._due:
            self._report()

    def _report(self) -> None:
        states, self._reported = self.states - self._reported, self.states
        self._due = time.monotonic() + TICK_S
        self._tick(states)
