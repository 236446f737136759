"""Starts activities at fixed average rates, whether or not earlier ones have finished, and counts the outcomes."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import paxoskv

TRANSIENT: Final = (
    OSError,
    paxoskv.ConditionFailed,  # A transaction ran out of time among conflicts.
    paxoskv.Unavailable,
    paxoskv.NotReached,
    paxoskv.Overloaded,
    paxoskv.OutcomeUnknown,
    paxoskv.LockTimeout,
    paxoskv.LockLost,
    paxoskv.LockNotHeld,
)
"""Errors that a fault explains. Any other exception fails the run."""
_TICK_S: Final = 0.05
_IN_FLIGHT_MAX: Final = 64
_VIOLATIONS_MAX: Final = 20


class Activity(NamedTuple):
    """A short sequence of calls."""

    name: str
    per_s: float
    run: Callable[[], Awaitable[None]]


class Pacer:
    """Runs activities and keeps their outcomes."""

    def __init__(self, activities: Sequence[Activity], rng: random.Random, say: Callable[[str], None]) -> None:
        self.outcomes: dict[str, Counter[str]] = {activity.name: Counter() for activity in activities}
        """By activity, the count of "ok", of "skipped" because too many were in flight, and of each error class."""
        self.violations: list[str] = []
        self._activities = activities
        self._rng = rng
        self._say = say
        self._in_flight: Counter[str] = Counter()

    async def run(self, scale: float, stop: asyncio.Event) -> None:
        """Offer `scale` times the rates until `stop` is set, then wait for the activities in flight."""
        loop = asyncio.get_running_loop()
        due = {activity: loop.time() for activity in self._activities}
        async with asyncio.TaskGroup() as group:
            while not stop.is_set():
                for activity in due:
                    while due[activity] <= loop.time():
                        due[activity] += self._rng.expovariate(activity.per_s * scale)
                        if self._in_flight[activity.name] < _IN_FLIGHT_MAX:
                            self._in_flight[activity.name] += 1
                            group.create_task(self._run_once(activity))
                        else:
                            self.outcomes[activity.name]["skipped"] += 1
                await asyncio.sleep(_TICK_S)

    async def _run_once(self, activity: Activity) -> None:
        outcome = "ok"
        try:
            await activity.run()
        except Exception as error:
            outcome = type(error).__name__
            if not isinstance(error, TRANSIENT):
                self.record_violation(activity.name, error)
        self._in_flight[activity.name] -= 1
        self.outcomes[activity.name][outcome] += 1

    def record_violation(self, where: str, error: BaseException) -> None:
        """Note an error that fails the run. Only the first few are kept."""
        if len(self.violations) < _VIOLATIONS_MAX:
            self.violations.append(f"{where}: {type(error).__name__}: {error}")
            self._say(self.violations[-1])
