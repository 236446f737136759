"""Limits how long one failed client can keep keys locked through the holds that it has queued (X17)."""

import math

from paxoskv.core.transaction import HOLD_MS_MAX


class Caller:
    """A client's connection. All holds that are granted while it sends nothing share the time of the longest hold."""

    __slots__ = ("holds_end_at",)

    def __init__(self) -> None:
        self.holds_end_at = math.inf

    def record_input(self) -> None:
        """Record that the client is running."""
        self.holds_end_at = math.inf

    def record_hold(self, now: float) -> None:
        """Record that keys are waiting for the client's next request."""
        self.holds_end_at = min(self.holds_end_at, now + HOLD_MS_MAX / 1000)

    def record_close(self) -> None:
        """Record that no request will come."""
        self.holds_end_at = -math.inf
