"""A latency histogram for one event loop. prometheus_client's own takes locks and cannot count a batch at once."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
"""The inclusive upper bounds of all buckets except the last, which is unbounded."""


class Histogram:
    """Counts durations by bucket."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def observe(self, seconds: float, count: int = 1) -> None:
        """Add `count` equal durations."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += count
        self.sum_s += seconds * count


def quantile_ms(counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile by interpolating within its bucket. Return None if all buckets are empty."""
    rank, lower = fraction * sum(counts), 0.0
    if not rank:
        return None
    for upper, count in zip(BOUNDS_S, counts, strict=False):
        if rank <= count:
            return 1000 * (lower + (upper - lower) * rank / count)
        rank, lower = rank - count, upper
    return 1000 * lower
