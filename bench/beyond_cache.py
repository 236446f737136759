"""A store seven times its cache, through the default client: with a cold page cache, and with one slow or hung disk.

Half of the calls are reads. The faulty disk is the Raft leader's. A slow disk needs strace and root. Linux only.
"""

import contextlib
import os
import shutil
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from bench.clusters import MODES, running, stall_disk
from bench.measuring import Figures, command, interleave, show
from paxoskv.storage.directory import datafile
from paxoskv.tools.compare.load import Load, Measurement
from paxoskv.tools.compare.modes import Mode

_DROP_INTERVAL_S: Final = 0.02
_SLOW_READ_US: Final = 5000

Condition = Callable[[Mode, int], contextlib.AbstractContextManager[object]]
"""Applies a condition to a cluster, or to one node of it."""


@contextlib.contextmanager
def _cold_page_cache(system: Mode, _: int) -> Iterator[None]:
    """Keep dropping every node's database from the page cache, as if it were much larger than memory."""
    stop = threading.Event()

    def drop() -> None:
        while not stop.wait(_DROP_INTERVAL_S):
            for number in system.numbers():
                with (system.folder(number) / "data" / datafile.FILE).open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    thread = threading.Thread(target=drop)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def _slow_reads(system: Mode, node: int) -> Iterator[None]:
    """Delay every read of the node's database threads. Tracing its event loop too would slow all of its work."""
    pid = system.nodes[node].process.pid
    threads = [f"--attach={thread}" for thread in os.listdir(f"/proc/{pid}/task") if _is_python_thread(pid, thread)]
    rules = ["--trace=pread64", f"--inject=pread64:delay_enter={_SLOW_READ_US}"]
    with subprocess.Popen(["strace", "--quiet=all", "--output=/dev/null", *rules, *threads]) as tracer:
        try:
            yield
        finally:
            is_tracing = tracer.poll() is None
            tracer.terminate()
    if not is_tracing:
        raise RuntimeError("strace could not attach to the node")


def _is_python_thread(pid: int, thread: str) -> bool:
    with open(f"/proc/{pid}/task/{thread}/comm") as name:
        return int(thread) != pid and not name.read().startswith(("iou", "libuv"))


@contextlib.contextmanager
def _hung_disk(system: Mode, node: int) -> Iterator[None]:
    stall_disk(system, node, True)
    try:
        yield
    finally:
        stall_disk(system, node, False)


def _sample(system: Mode, load: Load, condition: Condition) -> Measurement:
    node = system.require_leader() or 1
    # A repeated seed would find its keys in the cache.
    process = system.start_load(replace(load, seed=time.time_ns()))
    try:
        process.wait_measuring()
        with condition(system, node):
            found = process.result()
    finally:
        process.stop()
    time.sleep(load.seconds / 2)  # The node catches up.
    return found


def measure(quick: bool) -> Figures:
    """Fill a cluster of each mode, and apply the conditions in turn."""
    keys, cache, seconds, rounds = (3000, "1m", 0.3, 1) if quick else (150_000, "10m", 3.0, 3)
    load = Load(64, seconds, read_ratio=0.5, keys=keys, driver="client", warmup_s=seconds / 6)
    conditions: dict[str, Condition] = {
        "warm page cache": lambda system, node: contextlib.nullcontext(),
        "cold page cache": _cold_page_cache,
        "one disk hangs": _hung_disk,
    }
    if shutil.which("strace") and os.geteuid() == 0:
        conditions[f"one disk takes {_SLOW_READ_US / 1000:g} ms per read"] = _slow_reads
    figures: Figures = {}
    for mode, build in MODES.items():
        with running(build("--fault-injection", "--cache-bytes", cache)) as system:
            system.drive(Load(256, 0.1, keys=keys, fill=True, timeout_s=30.0))
            samples = interleave(
                {name: partial(_sample, system, load, each) for name, each in conditions.items()}, rounds
            )
        for name, found in samples.items():
            figures.setdefault(name, {})[mode] = {
                "per s": statistics.median(each["ops_per_s"] for each in found),
                "ms": max(max(each["max_ms"] or 0, each["slowest_failure_ms"]) for each in found),
                "errors": sum(sum(each["errors"].values()) for each in found),
            }
    return figures


def present(figures: Figures) -> None:
    """Print one table for each quantity."""
    show(figures, "Operations per second (median)", "per s", 0)
    show(figures, "Slowest call (ms)", "ms", 0)
    show(figures, "Errors", "errors", 0)


if __name__ == "__main__":
    command(__doc__, measure, present)()
