"""Decides when the engine needs its next tick.

Asking every component for its deadline costs more than the rest of a small iteration. A busy engine therefore ticks
whether or not it needs to, and asks only after each tick.
"""

from typing import Final

from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context

_NEVER: Final = float("inf")


class TickSchedule:
    """Combines the components' deadlines with their requests through `Context.wake_by`."""

    def __init__(self, context: Context, components: list[Component]) -> None:
        self._context = context
        self._components = components
        self._tick_at = _NEVER
        """When the next tick is due, apart from requests through `Context.wake_by`."""
        self._polled_at = -_NEVER
        """When the components were asked for their deadlines, if they have been since the last tick."""

    def reset(self) -> None:
        """Forget all deadlines, because a tick begins."""
        self._tick_at = self._context.wake_at = _NEVER
        self._polled_at = -_NEVER

    def deadline(self) -> float | None:
        """Return when the next tick is due, or None if the engine is idle."""
        context = self._context
        latest = context.now + context.timing.tick_s
        if self._tick_at > latest:
            is_busy = 0 < context.now - self._polled_at < context.timing.tick_s
            self._tick_at = latest if is_busy else self._poll_components()
        soonest = self._tick_at if self._tick_at < context.wake_at else context.wake_at
        return None if soonest == _NEVER else soonest

    def _poll_components(self) -> float:
        """Return when timeouts must next be checked."""
        now = self._polled_at = self._context.now
        soonest = min([component.deadline() for component in self._components])
        if any([component.waiting for component in self._components]):
            soonest = min(soonest, now + self._context.timing.tick_s)
        return max(soonest, now)
