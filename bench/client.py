"""Throughput of the asyncio client with 256 tasks: the cost of retryable writes, and the gap to `paxoskv bench`.

These are the `clients` and `throughput` scenarios of `paxoskv compare`. The client runs on asyncio's own event loop.
"""

import statistics
from dataclasses import replace
from functools import partial
from typing import Final

from bench.clusters import scenario_runner
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.scenarios.throughput import PublicClient, ServerCapacity

_LOAD: Final = Load(256, timeout_s=30.0, fill=True)
# Operation ids enlarge a key's register, so each client has its own keys.
_CLIENTS: Final = {
    "default": (PublicClient(smaller_counts=()), replace(_LOAD, prefix="default/")),
    "retry_writes=False": (PublicClient(smaller_counts=()), replace(_LOAD, prefix="no-retry/", retry_writes=False)),
    "paxoskv bench": (ServerCapacity(), _LOAD),
}
_RATIOS: Final = (
    ("default", "retry_writes=False"),
    ("default", "paxoskv bench"),
    ("retry_writes=False", "paxoskv bench"),
)


def measure(quick: bool) -> Figures:
    """Measure the three clients alternately on one cluster."""
    many, seconds, rounds = (1000, 0.5, 1) if quick else (10_000, 2.0, 4)
    pace = Pace(seconds, quick=True)  # Only the workload itself, without its read-only and other variants.
    figures: Figures = {}
    with scenario_runner() as run:
        for workload, keys in {"random keys": many, "hot key": 1}.items():
            clients = {
                name: partial(run, scenario, Leaderless(), pace, replace(load, keys=keys))
                for name, (scenario, load) in _CLIENTS.items()
            }
            runs = {
                name: [sample["ops_per_s"] for [sample] in found] for name, found in interleave(clients, rounds).items()
            }
            for name, rates in runs.items():
                figures.setdefault(name, {})[workload] = {"value": statistics.median(rates)}
            for top, bottom in _RATIOS:
                figures.setdefault(f"{top} / {bottom}", {})[workload] = {"ratio": median_ratio(runs[top], runs[bottom])}
    return figures


def present(figures: Figures) -> None:
    """Print the medians and ratios."""
    show(figures, "Writes per second", "value", 0)
    show(figures, "Ratios", "ratio", 2)


if __name__ == "__main__":
    command(__doc__, measure, present)()
