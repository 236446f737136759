"""Turns request totals into the recent throughput, error rate and latency that the dashboard shows."""

from collections import deque
from typing import Final, NamedTuple

from paxoskv.core.errors import OutcomeUnknown, Overloaded, Unavailable
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.histogram import quantile_ms
from paxoskv.wire.vitals import Vitals

_SAMPLES: Final = 3
# The results that the alert PaxoskvRequestsFailing counts.
_FAILURES: Final = (Overloaded.status, Unavailable.status, OutcomeUnknown.status)


class _Totals(NamedTuple):
    at: float
    requests: int
    """Including refusals, which have no duration and are therefore in no bucket."""
    failures: int
    buckets: list[int]


class LoadWindow:
    """A sliding window over the last few samples."""

    def __init__(self, requests: RequestStats, now: float) -> None:
        self._requests = requests
        self._samples = deque([self._read_totals(now)], maxlen=_SAMPLES)

    def update(self, vitals: Vitals, now: float) -> None:
        """Take a sample and store the window's figures in `vitals`."""
        self._samples.append(self._read_totals(now))
        first, last = self._samples[0], self._samples[-1]
        vitals.requests_per_s = (last.requests - first.requests) / (now - first.at)
        vitals.errors_per_s = (last.failures - first.failures) / (now - first.at)
        counts = [new - old for new, old in zip(last.buckets, first.buckets, strict=True)]
        vitals.p50_ms, vitals.p99_ms = quantile_ms(counts, 0.5), quantile_ms(counts, 0.99)

    def _read_totals(self, now: float) -> _Totals:
        counts = self._requests.counts
        failures = sum(count for (_, status), count in counts.items() if status in _FAILURES)
        return _Totals(now, counts.total(), failures, self._requests.bucket_totals())
