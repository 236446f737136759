"""When calls are given up. Those that end at about the same time share a timer, which is dear."""

import asyncio
from collections.abc import Callable
from typing import Final

_SHARED_S_MIN: Final = 0.5
_LATE_S_MAX: Final = 0.01
"""A call that waits for _SHARED_S_MIN or more may be given up so much later."""


def after(seconds: float, judge: Callable[..., object], *arguments: object) -> asyncio.TimerHandle:
    """Have `judge` called in so long, to give up what has not come; it may be called just after it was cancelled.

    A process that was stopped, as a suspended laptop is, finds its timers due before it looks at its sockets, where
    the answers are. So the loop turns twice more: what one turn reads is handed out behind what was waiting for it.
    """
    loop = asyncio.get_running_loop()
    return loop.call_later(seconds, loop.call_soon, loop.call_soon, judge, *arguments)


class Deadline:
    """One timer, and who waits until then."""

    __slots__ = ("_timer", "at", "judges")

    def __init__(self, now: float, seconds: float) -> None:
        self.at = now + seconds
        self.judges: dict[Callable[[], None], None] = {}
        """Empty once nobody waits, for good."""
        self._timer = after(seconds, _judge, self.judges)

    def cancel(self, judge: Callable[[], None]) -> None:
        """That call has ended."""
        judges = self.judges
        judges.pop(judge, None)
        if not judges:
            self._timer.cancel()


def _judge(judges: dict[Callable[[], None], None]) -> None:
    due = list(judges)
    judges.clear()
    for judge in due:
        judge()


class Deadlines:
    """Of calls that mostly have the same timeout."""

    def __init__(self) -> None:
        self._last: Deadline | None = None

    def add(self, now: float, seconds: float, judge: Callable[[], None]) -> Deadline:
        """Have `judge` called in so long from `now`, the loop's time, unless it is cancelled at the answer."""
        deadline = self._last
        if seconds < _SHARED_S_MIN:
            deadline = Deadline(now, seconds)
        elif deadline is None or not deadline.judges or not -_LATE_S_MAX <= now + seconds - deadline.at <= 0:
            deadline = self._last = Deadline(now, seconds + _LATE_S_MAX / 2)
        deadline.judges[judge] = None
        return deadline
