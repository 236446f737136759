"""Peak memory of three nodes whose keys overfill the cache, against the sizing rule in docs/guides/tune.md. Linux only.

It takes about ten minutes and 1 GB of disk, and fails if a node exceeds the rule.
"""

import re
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from bench.measuring import Figures, command, show
from paxoskv.server.modes import MODES
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft
from paxoskv.tools.compare.system import Layout, node_folders

_MB: Final = 1_000_000
_CACHE_BYTES_PER_KEY: Final = 150
"""Gives about three times as many keys as fit into the cache."""
# A hash table doubles at certain sizes. In each mode, the larger cache is just above one, which is the worst case.
_CACHES_MB: Final = {Leaderless: (16, 175), Raft: (16, 130)}


def _peak_bytes(cluster: Mode, load: Load) -> int:
    """Fill the store, overwrite and read it, and return the highest peak of a node's resident memory."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.start(Layout(node_folders(Path(folder), 3)))
            for each in (replace(load, fill=True), replace(load, read_ratio=1.0, seed=1)):
                if errors := cluster.drive(each)["errors"]:
                    raise RuntimeError(f"calls failed: {errors}")
            statuses = "".join(Path(f"/proc/{node.process.pid}/status").read_text() for node in cluster.nodes.values())
        finally:
            cluster.stop()
    return max(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses))) * 1024


def measure(quick: bool) -> Figures:
    """Measure each mode with each cache size."""
    figures: Figures = {}
    for system, caches_mb in _CACHES_MB.items():
        for cache_mb in (1,) if quick else caches_mb:
            cache_bytes = cache_mb * _MB
            keys = cache_bytes // _CACHE_BYTES_PER_KEY
            label = f"{system.title}, {cache_mb} MB cache, {keys:,} keys"
            print(label, file=sys.stderr)
            load = Load(256, 0.2 if quick else 20.0, keys=keys, timeout_s=30.0)
            peak = _peak_bytes(system("--cache-bytes", str(cache_bytes)), load)
            rule = MODES[system.mode].memory_needed(cache_bytes, keys)
            figures[label] = {"peak": {"mb": peak / _MB}, "rule": {"mb": rule / _MB}}
    return figures


def present(figures: Figures) -> None:
    """Print the figures, and fail if any peak is above the rule."""
    show(figures, "Memory per node, MB", "mb", 0)
    if above := [label for label, row in figures.items() if row["peak"]["mb"] > row["rule"]["mb"]]:
        raise click.ClickException(f"the sizing rule is too low for: {'; '.join(above)}")


if __name__ == "__main__":
    command(__doc__, measure, present)()
