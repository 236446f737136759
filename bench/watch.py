"""The delay from a write to its watch event, and the write throughput that idle watches cost. Linux only."""

import asyncio
import contextlib
import statistics
import time
from functools import partial

import paxoskv
from bench.clusters import MODES, measure_writes, running
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.compare.modes import Mode


async def _relative_delay(cluster: Mode, writes: int) -> float:
    """Return the median time from the start of a write to its event, in write latencies."""
    latencies, delays, endpoints = [], [], cluster.endpoints(cluster.numbers())
    async with paxoskv.connect(endpoints) as writer, paxoskv.connect(endpoints) as watcher:
        await writer.put("watched/first", "v")
        async with contextlib.aclosing(watcher.watch(prefix="watched/")) as events:
            await anext(events)
            for number in range(writes):
                start = time.perf_counter()
                await writer.put(f"watched/{number % 30}", "v")
                latencies.append(time.perf_counter() - start)
                await anext(events)
                delays.append(time.perf_counter() - start)
    return statistics.median(delays) / statistics.median(latencies)


async def _throughput_with(cluster: Mode, watches: int, seconds: float) -> dict[str, float]:
    async with paxoskv.connect(cluster.endpoints(cluster.numbers())) as kv:
        streams = [kv.watch(f"idle/{number}") for number in range(watches)]
        await asyncio.gather(*map(anext, streams))
        waiting = [asyncio.ensure_future(anext(stream)) for stream in streams]
        try:
            await asyncio.sleep(seconds / 3)
            return await asyncio.to_thread(measure_writes, cluster, 10_000, seconds)
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)


def _run(cluster: Mode, watches: int, seconds: float) -> dict[str, float]:
    return asyncio.run(_throughput_with(cluster, watches, seconds))


def measure(quick: bool) -> Figures:
    """Measure three nodes in each mode."""
    watches, seconds, rounds = (100, 0.5, 1) if quick else (10_000, 2.0, 3)
    figures: Figures = {}
    for mode, kind in MODES.items():
        with running(kind()) as cluster:
            delay = asyncio.run(_relative_delay(cluster, 100 * rounds))
            runs = interleave({str(count): partial(_run, cluster, count, seconds) for count in (watches, 0)}, rounds)
        watched, plain = ([run["writes per s"] for run in runs[str(count)]] for count in (watches, 0))
        figures[mode] = {
            "event delay / write latency": {"ratio": delay},
            "writes with / without watches": {"ratio": median_ratio(watched, plain)},
        }
    return figures


def present(figures: Figures) -> None:
    """Print the ratios."""
    show(figures, "Ratios", "ratio", 2)


if __name__ == "__main__":
    command(__doc__, measure, present)()
