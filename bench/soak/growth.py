"""The rule that decides whether a quantity grows.

The samples after the warm-up are split into four equal windows. A window's level is its lower quartile, which ignores
the peaks before checkpoints and during faults, and also the brief dips when connections are cut. A quantity grows if
the last window's level exceeds the first one's by more than its allowance.

By default, about 47,000 activities run between those windows, and each Paxos node coordinates a fifth of them. The
count of Python blocks therefore catches one object left behind by two of every three activities. Raft mode needs a
longer warm-up, because its tables that deduplicate writes take ten minutes to fill.
"""

import statistics
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from bench.soak.sampling import CLIENT, CLIENT_GAUGES, GAUGES, PAXOS_GAUGES, Sample

_WINDOWS: Final = 4
_WINDOW_SAMPLES_MIN: Final = 12
"""At one sample every ten seconds, a window then covers several checkpoints and is mostly free of faults."""


class Trend(NamedTuple):
    """The levels of one gauge in one process."""

    process: str
    gauge: str
    first: float
    last: float

    @property
    def is_growing(self) -> bool:
        """Whether the level rose by more than the gauge's allowance."""
        return self.last - self.first > GAUGES[self.gauge].allowance


def series(samples: Sequence[Sample], process: str, gauge: str) -> list[float]:
    """Return a gauge's values, without the samples that lack it."""
    return [sample["processes"][process][gauge] for sample in samples if gauge in sample["processes"][process]]


def find_trends(samples: Sequence[Sample], warm_up_s: float, restartable: Collection[str]) -> list[Trend]:
    """Return the trends, or none if the run was too short. Of a restartable process, only the disk is judged."""
    settled = [sample for sample in samples if sample["seconds"] >= warm_up_s]
    size = len(settled) // _WINDOWS
    if size < _WINDOW_SAMPLES_MIN:
        return []
    trends = []
    for name, gauge in GAUGES.items():
        for process in settled[0]["processes"]:
            first, last = series(settled[:size], process, name), series(settled[-size:], process, name)
            if len(first) > 1 and len(last) > 1 and (gauge.is_on_disk or process not in restartable):
                trends.append(Trend(process, name, _level(first), _level(last)))
    return trends


def required_trends(processes: Collection[str], restartable: Collection[str], mode: str) -> list[tuple[str, str]]:
    """Return each process and gauge that must have a trend, so that a failed measurement cannot pass as level."""
    return [
        (process, name)
        for process in processes
        for name, gauge in GAUGES.items()
        if (process != CLIENT or name in CLIENT_GAUGES)
        and (process not in restartable or gauge.is_on_disk)
        and (mode == "paxos" or name not in PAXOS_GAUGES)
    ]


def _level(values: Sequence[float]) -> float:
    return statistics.quantiles(values, n=4, method="inclusive")[0]
