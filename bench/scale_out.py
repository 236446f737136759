"""Capacity and disk use of sharded clusters, on real processes with 128 clients per node. Linux only.

It shows what sharding costs on three nodes, and how much each of nine nodes stores. The load generator loads all rows
at once, so on few cores it understates nine nodes. For scale-out, use `paxoskv compare --scenario more-nodes`.
"""

import statistics
from dataclasses import replace
from functools import partial
from typing import Final

from bench.clusters import Sharded, measure_writes, running, write_load
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.storage.directory import datafile
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft
from paxoskv.tools.local.launcher import STOP_S_MAX

_CLUSTERS: Final = {
    "3 nodes, unsharded": (3, Leaderless),
    "3 nodes": (3, Sharded),
    "9 nodes": (9, Sharded),
    "9 nodes, Raft": (9, Raft),
}
_RATIOS: Final = (
    ("9 nodes", "3 nodes"),
    ("9 nodes", "9 nodes, Raft"),
    ("3 nodes", "3 nodes, unsharded"),
)


def _write_rates(kind: type[Mode], nodes: int, keys: int, seconds: float) -> dict[str, float]:
    with running(kind(), nodes) as system:
        return measure_writes(system, keys, seconds)


def _database_bytes(nodes: int, keys: int) -> int:
    """Return the largest database. A small journal limit makes checkpoints write nearly everything to it."""
    with running(Sharded("--journal-bytes", "64k"), nodes) as system:
        system.drive(replace(write_load(nodes, keys, 1.5), value_size=500))
        for node in system.nodes.values():
            node.process.terminate()
        for node in system.nodes.values():
            node.wait(STOP_S_MAX)
        return max((system.folder(number) / "data" / datafile.FILE).stat().st_size for number in system.numbers())


def measure(quick: bool) -> Figures:
    """Measure the clusters alternately."""
    keys, seconds, rounds = (2000, 0.5, 1) if quick else (10_000, 3.0, 3)
    trials = {name: partial(_write_rates, kind, nodes, keys, seconds) for name, (nodes, kind) in _CLUSTERS.items()}
    runs = interleave(trials, rounds)
    series = {name: {unit: [run[unit] for run in found] for unit in found[0]} for name, found in runs.items()}
    figures = {name: {unit: {"value": statistics.median(row[unit])} for unit in row} for name, row in series.items()}
    for top, bottom in _RATIOS:
        figures[f"{top} / {bottom}"] = {
            unit: {"ratio": median_ratio(values, series[bottom][unit])} for unit, values in series[top].items()
        }
    figures["9 nodes / 3 nodes"]["database size"] = {"ratio": _database_bytes(9, keys) / _database_bytes(3, keys)}
    return figures


def present(figures: Figures) -> None:
    """Print the medians and ratios."""
    show(figures, "Medians", "value", 0)
    show(figures, "Ratios", "ratio", 2)


if __name__ == "__main__":
    command(__doc__, measure, present)()
