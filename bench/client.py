"""Throughput of the asyncio client with 256 tasks: the cost of retryable writes, and the gap to `paxoskv bench`."""

import asyncio
import random
import statistics
import time
from functools import partial
from typing import Final

import paxoskv
from bench.measuring import Figures, command, interleave, median_ratio, show
from bench.scale_out import local_cluster, result_of, write_load
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.wire.net import loops

_TASKS: Final = 256
_VALUE: Final = bytes(64)
_RATIOS: Final = (
    ("default", "retry_writes=False"),
    ("default", "paxoskv bench"),
    ("retry_writes=False", "paxoskv bench"),
)


async def _put(cluster: LocalCluster, keys: int, seconds: float, retry_writes: bool) -> float:
    names = [b"%d/%d/%d" % (retry_writes, keys, number) for number in range(keys)]
    rng = random.Random(0)
    async with paxoskv.connect(cluster.endpoints, retry_writes=retry_writes, timeout=30) as kv:
        await kv.put_many(dict.fromkeys(names, _VALUE))  # The load generator also writes its keys first.
        began = time.monotonic()

        async def write() -> int:
            count = 0
            while time.monotonic() < began + seconds:
                await kv.put(rng.choice(names), _VALUE)
                count += 1
            return count

        return sum(await asyncio.gather(*[write() for _ in range(_TASKS)])) / (time.monotonic() - began)


def _generate(cluster: LocalCluster, keys: int, seconds: float) -> float:
    with write_load(cluster, keys, seconds, "--clients", str(_TASKS)) as load:
        return result_of(load)["ops_per_s"]


def measure(quick: bool) -> Figures:
    """Measure the three clients in turns on one cluster. All use the same event loop implementation."""
    many, seconds, rounds = (1000, 0.5, 1) if quick else (10_000, 2.0, 4)
    figures: Figures = {}
    with local_cluster(3, "paxos", None) as cluster:
        for workload, keys in {"random keys": many, "hot key": 1}.items():
            clients = {
                "default": partial(loops.run, partial(_put, cluster, keys, seconds, True)),
                "retry_writes=False": partial(loops.run, partial(_put, cluster, keys, seconds, False)),
                "paxoskv bench": partial(_generate, cluster, keys, seconds),
            }
            runs = interleave(clients, rounds)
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
