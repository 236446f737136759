"""Limits the rate at which all clients together begin calls."""

import asyncio
import time


class Pace:
    """Hands out evenly spaced turns in order of arrival. Unused turns are not saved, so no burst follows an outage."""

    def __init__(self, rate: float = 0.0) -> None:
        """`rate` is in calls per second, or 0 for no limit."""
        self.is_limited = rate > 0
        self._interval_s = 1 / rate if rate else 0.0
        self._next_at = 0.0

    async def wait(self, until: float) -> bool:
        """Wait for the next turn and return True, or return False at the monotonic time `until`."""
        now = time.monotonic()
        turn_at = max(now, self._next_at)
        self._next_at = turn_at + self._interval_s
        if turn_at > now:
            await asyncio.sleep(min(turn_at, until) - now)
        return turn_at < until
