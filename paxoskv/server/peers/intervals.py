"""Intervals of time, and the range that a majority of them support (`cluster_time`). Times are in milliseconds."""

from collections.abc import Collection
from math import inf
from typing import Final, NamedTuple

TOLERANCE_MS: Final = 2000
"""Clocks agree if they differ by at most this."""
DRIFT_MAX: Final = 0.1
"""The assumed limit on the rate error of a wrong monotonic clock. By default, chrony slews at up to 8.3%."""
WIDENING: Final = DRIFT_MAX / (1 - DRIFT_MAX)
"""How far each end of an interval moves per millisecond of its age."""


class Interval(NamedTuple):
    """Bounds on the offset of some clock from this node's monotonic clock."""

    low: float
    high: float

    @property
    def width(self) -> float:
        """The uncertainty."""
        return self.high - self.low

    @property
    def is_narrow(self) -> bool:
        """Whether all times in the interval agree."""
        return self.width <= TOLERANCE_MS

    def clamp(self, offset: float) -> float:
        """Return the nearest offset in the interval."""
        return min(max(offset, self.low), self.high)

    def distance(self, offset: float) -> float:
        """Return how far the interval is ahead of `offset`, at least. Negative if it is behind."""
        return self.clamp(offset) - offset

    def aged(self, age_ms: float) -> Interval:
        """Widen the interval by as much as the monotonic clock can have drifted in this time."""
        drift = age_ms * WIDENING
        return Interval(self.low - drift, self.high + drift)

    def narrowed(self, other: Interval) -> Interval:
        """Return the intersection, or this interval if the other one contradicts it."""
        low, high = max(self.low, other.low), min(self.high, other.high)
        return Interval(low, high) if low <= high else self


UNBOUNDED: Final = Interval(-inf, inf)


def span(intervals: Collection[Interval]) -> Interval:
    """Return the smallest interval that contains all of these, of which there must be at least one."""
    return Interval(min([each.low for each in intervals]), max([each.high for each in intervals]))


def supported_range(clocks: Collection[Interval], quorum: int) -> Interval:
    """Return the range from the latest time that `quorum` clocks have reached to the earliest they have not passed.

    It contains the true time if fewer than `quorum` clocks are wrong, and is unbounded without that many clocks.
    """
    if len(clocks) < quorum:
        return UNBOUNDED
    return Interval(sorted([each.low for each in clocks])[-quorum], sorted([each.high for each in clocks])[quorum - 1])
