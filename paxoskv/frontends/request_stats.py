"""Counts and times client requests. The host calls this once per batch, and only if HTTP is enabled."""

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from paxoskv.core.operations import GET, KIND_NAMES, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.runtime.histogram import Histogram

_ALWAYS_EXPORTED: Final = (KIND_NAMES[GET], KIND_NAMES[PUT])


class RequestStats:
    """Totals since the node started."""

    def __init__(self) -> None:
        self.counts = Counter({(name, OK): 0 for name in _ALWAYS_EXPORTED})
        """By operation name and result status."""
        self.latency = defaultdict(Histogram, {name: Histogram() for name in _ALWAYS_EXPORTED})
        self._started_at: dict[Operation, float] = {}

    def record_start(self, operations: Sequence[Operation]) -> None:
        """Start timing operations. Each must later be passed to `record_results`."""
        self._started_at.update(dict.fromkeys(operations, time.monotonic()))

    def record_wait(self, operation: Operation, seconds: float) -> None:
        """Add to a started operation's duration the time for which it had waited in its connection."""
        if operation in self._started_at:
            self._started_at[operation] -= seconds

    def record_results(self, answers: Sequence[tuple[Operation, Result]]) -> None:
        """Count results. Operations that were not started here, such as the node's own, are ignored."""
        now, pop = time.monotonic(), self._started_at.pop
        groups = Counter(
            [
                (pop(each, None), "scan" if type(each) is ScanOperation else KIND_NAMES[each.kind], result.status)
                for each, result in answers
            ]
        )
        for (started_at, name, status), count in groups.items():
            if started_at is not None:
                self.counts[name, status] += count
                self.latency[name].observe(now - started_at, count)

    def record(self, name: str, status: int, seconds: float | None = None) -> None:
        """Count a request that is not one operation. An immediate refusal has no duration: it would flatter latency."""
        self.counts[name, status] += 1
        if seconds is not None:
            self.latency[name].observe(seconds)

    def bucket_totals(self) -> list[int]:
        """Return the latency buckets, summed over all operations."""
        return [sum(column) for column in zip(*[each.counts for each in self.latency.values()], strict=True)]
