"""Turns request totals into the recent throughput and latency that the dashboard shows."""

from collections import deque
from typing import Final

from paxoskv.server.monitoring.histogram import quantile_ms
from paxoskv.server.monitoring.requests import RequestStats
from paxoskv.wire.vitals import Vitals

_SAMPLES: Final = 3


class LoadWindow:
    """A sliding window over the last few samples."""

    def __init__(self, requests: RequestStats, now: float) -> None:
        self._requests = requests
        self._samples = deque([(now, requests.bucket_totals())], maxlen=_SAMPLES)

    def update(self, vitals: Vitals, now: float) -> None:
        """Take a sample and store the window's figures in `vitals`."""
        totals = self._requests.bucket_totals()
        self._samples.append((now, totals))
        began_at, earlier = self._samples[0]
        counts = [new - old for new, old in zip(totals, earlier, strict=True)]
        vitals.requests_per_s = sum(counts) / (now - began_at)
        vitals.p50_ms, vitals.p99_ms = quantile_ms(counts, 0.5), quantile_ms(counts, 0.99)
