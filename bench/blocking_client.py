"""Throughput and CPU cost of the blocking client, with 1, 16 and 64 threads on one client and three local nodes.

One thread does its own I/O. Several queue their calls for the client's background thread.
"""

import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import paxoskv.sync
from bench.clusters import running
from bench.measuring import Figures, command, interleave, show
from paxoskv.tools.compare.modes import Leaderless

_THREADS: Final = (1, 16, 64)
_KEYS: Final = [b"key/%d" % number for number in range(2000)]
_VALUE: Final = bytes(64)


def _run(call: Callable[[bytes], object], threads: int, seconds: float) -> dict[str, float]:
    began, cpu_began = time.perf_counter(), time.process_time()

    def work(thread: int) -> int:
        keys, count = _KEYS[thread::threads], 0
        while not count or time.perf_counter() < began + seconds:
            call(keys[count % len(keys)])
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        calls = sum(pool.map(work, range(threads)))
    return {
        "calls_per_s": calls / (time.perf_counter() - began),
        "cpu_us": 1e6 * (time.process_time() - cpu_began) / calls,
    }


def measure(quick: bool) -> Figures:
    """Measure puts and gets alternately on one cluster."""
    seconds, rounds = (0.2, 1) if quick else (1.0, 3)
    figures: Figures = {}
    with running(Leaderless()) as system, paxoskv.sync.connect(system.endpoints([1, 2, 3]), timeout=30) as kv:
        kv.put_many(dict.fromkeys(_KEYS, _VALUE))
        calls: dict[str, Callable[[bytes], object]] = {"put": lambda key: kv.put(key, _VALUE), "get": kv.get}
        for threads in _THREADS:
            runs = {name: partial(_run, call, threads, seconds) for name, call in calls.items()}
            for name, samples in interleave(runs, rounds).items():
                medians = {metric: statistics.median(each[metric] for each in samples) for metric in samples[0]}
                figures.setdefault(name, {})[str(threads)] = medians
    return figures


def present(figures: Figures) -> None:
    """Print the medians by the number of threads."""
    show(figures, "Calls per second, by threads", "calls_per_s", 0)
    show(figures, "Client CPU per call (µs), by threads", "cpu_us", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
