"""Capacity and disk use of sharded clusters, on real processes with 128 clients per node. Linux only.

Capacity is writes per CPU second of the busiest node. Wall-clock throughput scales only with a core for each node.
"""

import contextlib
import json
import os
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.storage import datafile
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, own_python, prepare

_CLUSTERS: Final = {
    "3 nodes, unsharded": (3, "paxos", None),
    "3 nodes": (3, "paxos", 3),
    "9 nodes": (9, "paxos", 3),
    "9 nodes, Raft": (9, "raft", None),
}
_RATIOS: Final = (
    ("9 nodes", "3 nodes"),
    ("9 nodes", "9 nodes, Raft"),
    ("3 nodes", "3 nodes, unsharded"),
)


@contextlib.contextmanager
def local_cluster(nodes: int, mode: str, replicas: int | None, *options: str) -> Iterator[LocalCluster]:
    """Run a cluster in a temporary directory."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster(prepare(Path(folder), nodes, free_base_port(9), mode, replicas), options)
        cluster.start_all()
        try:
            yield cluster
        finally:
            cluster.stop_all()


@contextlib.contextmanager
def write_load(cluster: LocalCluster, keys: int, seconds: float, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start `paxoskv bench`, and enter the block when its measurement begins."""
    arguments = [*own_python(), "-m", "paxoskv", "bench", "--endpoints", ",".join(cluster.endpoints), "--json"]
    arguments += ["--clients", str(128 * len(cluster.config.nodes)), "--keys", str(keys), "--duration", str(seconds)]
    arguments += ["--timeline", "--timeout", "30", *options]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            if not any("measuring" in line for line in process.stderr or ()):
                raise RuntimeError(f"the load generator failed: {process.communicate()[0]}")
            yield process
        finally:
            process.kill()


def result_of(load: subprocess.Popen[str]) -> Any:
    """Wait for a load generator and return its JSON result."""
    return json.loads(load.communicate()[0])


def _cpu_seconds(cluster: LocalCluster) -> list[float]:
    stats = [Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2] for node in cluster.nodes.values()]
    return [sum(map(int, stat.split()[11:13])) / os.sysconf("SC_CLK_TCK") for stat in stats]


def _throughput(cluster: LocalCluster, keys: int, seconds: float) -> dict[str, float]:
    with write_load(cluster, keys, seconds) as load:
        before = _cpu_seconds(cluster)
        result = result_of(load)
    busiest = max(end - start for start, end in zip(before, _cpu_seconds(cluster), strict=True))
    return {"writes per CPU s": result["operations"] / busiest, "writes per s": result["ops_per_s"]}


def _database_bytes(nodes: int, keys: int) -> int:
    """Return the largest database. A small journal limit makes checkpoints write nearly everything to it."""
    with local_cluster(nodes, "paxos", 3, "--journal-bytes", "64k") as cluster:
        with write_load(cluster, keys, 1.5, "--value-size", "500") as load:
            result_of(load)
        cluster.stop_all()
        return max((node.data / datafile.FILE).stat().st_size for node in cluster.config.nodes.values())


def measure(quick: bool) -> Figures:
    """Measure all clusters in turns."""
    keys, seconds, rounds = (2000, 0.5, 1) if quick else (10_000, 3.0, 3)
    with contextlib.ExitStack() as stack:
        clusters = {name: stack.enter_context(local_cluster(*shape)) for name, shape in _CLUSTERS.items()}
        runs = interleave({name: partial(_throughput, each, keys, seconds) for name, each in clusters.items()}, rounds)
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
