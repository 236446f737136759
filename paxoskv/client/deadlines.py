"""Request timeouts. Timers are expensive, so calls with nearly equal deadlines share one."""

import asyncio
from collections.abc import Callable
from typing import Final

_SHARED_S_MIN: Final = 0.025
_LATE_S_MAX: Final = 0.01
"""Maximum extra delay of a shared timer. Timeouts below _SHARED_S_MIN are exact."""


def after(seconds: float, callback: Callable[..., object], *arguments: object) -> asyncio.TimerHandle:
    """Schedule a timeout callback. It may still run just after being cancelled.

    A process that resumes from suspension runs due timers before it reads its sockets. Deferring the callback by two
    loop iterations lets replies that have already arrived win.
    """
    loop = asyncio.get_running_loop()
    return loop.call_later(seconds, loop.call_soon, loop.call_soon, callback, *arguments)


class Deadline:
    """One timer and the callbacks that share it."""

    __slots__ = ("_timer", "at", "callbacks")

    def __init__(self, now: float, seconds: float) -> None:
        self.at = now + seconds
        self.callbacks: dict[Callable[[], None], None] = {}
        """Once this is empty, the deadline is not reused."""
        self._timer = after(seconds, _expire, self.callbacks)

    def cancel(self, callback: Callable[[], None]) -> None:
        """Remove a callback, and cancel the timer if it was the last."""
        callbacks = self.callbacks
        callbacks.pop(callback, None)
        if not callbacks:
            self._timer.cancel()


def _expire(callbacks: dict[Callable[[], None], None]) -> None:
    due = list(callbacks)
    callbacks.clear()
    for callback in due:
        callback()


class Deadlines:
    """Assigns shared timers to calls, most of which have the same timeout."""

    def __init__(self) -> None:
        self._last: Deadline | None = None

    def add(self, now: float, seconds: float, callback: Callable[[], None]) -> Deadline:
        """Run `callback` at `now + seconds` in loop time, unless it is cancelled first."""
        deadline = self._last
        if seconds < _SHARED_S_MIN:
            deadline = Deadline(now, seconds)
        elif deadline is None or not deadline.callbacks or not -_LATE_S_MAX <= now + seconds - deadline.at <= 0:
            deadline = self._last = Deadline(now, seconds + _LATE_S_MAX / 2)
        deadline.callbacks[callback] = None
        return deadline
