"""Turns request totals into the recent throughput, error rate and latency that the dashboard shows."""

from collections import deque
from typing import Final

from paxoskv.core.errors import OutcomeUnknown, Overloaded, Unavailable
from paxoskv.server.monitoring.histogram import quantile_ms
from paxoskv.server.monitoring.requests import RequestStats
from paxoskv.wire.vitals import Vitals

_SAMPLES: Final = 3
# The results that the alert PaxoskvRequestsFailing counts.
_FAILURES: Final = (Overloaded.status, Unavailable.status, OutcomeUnknown.status)


class LoadWindow:
    """A sliding window over the last few samples."""

    def __init__(self, requests: RequestStats, now: float) -> None:
        self._requests = requests
        self._samples = deque([(now, requests.bucket_totals(), self._count_failures())], maxlen=_SAMPLES)

    def update(self, vitals: Vitals, now: float) -> None:
        """Take a sample and store the window's figures in `vitals`."""
        totals, failures = self._requests.bucket_totals(), self._count_failures()
        self._samples.append((now, totals, failures))
        began_at, earlier, earlier_failures = self._samples[0]
        counts = [new - old for new, old in zip(totals, earlier, strict=True)]
        vitals.requests_per_s = sum(counts) / (now - began_at)
        vitals.errors_per_s = (failures - earlier_failures) / (now - began_at)
        vitals.p50_ms, vitals.p99_ms = quantile_ms(counts, 0.5), quantile_ms(counts, 0.99)

    def _count_failures(self) -> int:
        return sum(count for (_, status), count in self._requests.counts.items() if status in _FAILURES)
