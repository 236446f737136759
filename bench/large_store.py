"""A store of 500,000 keys against one of 5 million, on three Paxos nodes with the default cache. Linux only.

It takes about 20 minutes and 4 GB of disk.
"""

import contextlib
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import click

from bench.measuring import Figures, command, interleave, show
from comparison.systems.paxoskv import CompiledLeaderless
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless
from paxoskv.tools.compare.system import Layout, node_folders

_MB: Final = 1e6
_LARGE_KEYS: Final = 5_000_000


@contextlib.contextmanager
def _running(cluster: Leaderless, activity: str) -> Iterator[None]:
    """Keep the cluster paused outside this block, so that its background work does not slow the other."""
    print(f"{cluster.folder(1).parent.name} keys: {activity}", file=sys.stderr)
    for number in cluster.numbers():
        cluster.resume(number)
    for number in cluster.numbers():
        cluster.wait_ready(number)
    yield
    for number in cluster.numbers():
        cluster.pause(number)


def _sample(cluster: Leaderless, load: Load) -> dict[str, float]:
    found = {}
    with _running(cluster, "measuring"):
        for each in (load, replace(load, read_ratio=1.0)):
            # A repeated seed would find its keys in the cache.
            result = cluster.drive(replace(each, seed=time.time_ns()))
            if result["errors"]:
                raise RuntimeError(f"calls failed: {result['errors']}")
            found |= {f"{each.mix} per s": result["ops_per_s"], f"p99 of {each.mix}, ms": result["p99_ms"]}
    return found


def _footprint(cluster: Leaderless) -> dict[str, float]:
    statuses = "".join(Path(f"/proc/{node.process.pid}/status").read_text() for node in cluster.nodes.values())
    return {
        "peak memory per node, MB": max(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses))) * 1024 / _MB,
        "disk per node, MB": sum(path.stat().st_size for path in cluster.folder(1).rglob("*")) / _MB,
    }


def _backup_s(cluster: Leaderless, keys: int) -> float:
    path, endpoints = cluster.folder(1).with_name("backup"), cluster.endpoints(cluster.numbers())
    began = time.monotonic()
    output = processes.output([*cluster.program, "backup", str(path), "--endpoints", endpoints])
    if f"{keys:,} keys" not in output:
        raise RuntimeError(f"the backup is incomplete: {output}")
    return time.monotonic() - began


def _restart_s(cluster: Leaderless) -> float:
    cluster.kill(1)
    began = time.monotonic()
    cluster.start_node(1)
    cluster.wait_ready(1)
    return time.monotonic() - began


def measure(quick: bool, compiled: bool = False, large_keys: int = _LARGE_KEYS) -> Figures:
    """Fill both stores, load them alternately, then back up and restart each."""
    sizes, seconds, rounds = ((500, 5000), 0.2, 1) if quick else ((500_000, large_keys), 5.0, 3)
    build = CompiledLeaderless if compiled else Leaderless
    print(f"paxoskv {build().install()['paxoskv']}", file=sys.stderr)
    figures: Figures = {}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        clusters = {f"{keys:,}": (build(), Load(256, seconds, keys=keys)) for keys in sizes}
        for name, (cluster, load) in clusters.items():
            stack.callback(cluster.stop)
            cluster.start(Layout(node_folders(folder / name, 3)))
            with _running(cluster, "filling"):
                cluster.drive(replace(load, fill=True, timeout_s=30.0))
        samples = interleave({name: partial(_sample, *each) for name, each in clusters.items()}, rounds)
        for name, (cluster, load) in clusters.items():
            found = {figure: statistics.median(each[figure] for each in samples[name]) for figure in samples[name][0]}
            with _running(cluster, "backing up and restarting"):
                found["backup, s"] = _backup_s(cluster, load.keys)
                found |= _footprint(cluster)
                found["restart after SIGKILL, s"] = _restart_s(cluster)
            for figure, value in found.items():
                figures.setdefault(figure, {})[name] = {"value": value}
    return figures


if __name__ == "__main__":
    main = command(__doc__, measure, lambda figures: show(figures, "By number of keys", "value"))
    main.params += [
        click.Option(["--compiled"], is_flag=True, help="Use the compiled build."),
        click.Option(["--large-keys"], type=click.IntRange(1), default=_LARGE_KEYS, help="Keys in the larger store."),
    ]
    main()
