"""What an idle node costs in sharded clusters of 3, 9 and 24 real processes. Linux only, and needs iproute2's `ss`.

The figures are means over the nodes. Traffic is what a node sends, without TCP/IP headers. Frames are counted as TCP
segments with data: on loopback, an idle node's frames travel in one each.

With --watchers, it measures three nodes while that many clients each watch a key that does not change.

With --keys, it fills three nodes and follows their CPU time for --minutes. The background passes over a large store
take many minutes and then rest for hours, so one short sample would say little.
"""

import contextlib
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from bench.clusters import Sharded, running
from bench.measuring import Figures, command, show
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless
from paxoskv.tools.local.launcher import own_python

_SETTLE_S: Final = 15.0
"""Lets the nodes meet, start to vote and store what they have learned of each other."""
_PERIODS: Final = 10
"""The number of rows into which --minutes is divided."""
# Runs in the build that is measured, since its client decides what an idle watch asks of the nodes.
_WATCHERS: Final = """
import asyncio, resource, sys
import paxoskv

async def main(endpoints, count):
    watches = []
    for number in range(int(count)):
        kv = await paxoskv.connect(endpoints)
        watches.append(kv.watch(f"idle/{number}"))
        await anext(watches[-1])
    print("watching", flush=True)
    await asyncio.to_thread(sys.stdin.read)

resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
asyncio.run(main(*sys.argv[1:]))
"""


def _cpu_ms(pid: int) -> float:
    """Sum the threads' run times. The 10 ms ticks of `processes.usage` are too coarse for an idle node."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e6


def _sockets(pids: list[int]) -> Counter[str]:
    """Count the TCP connections of these processes, and sum their counters."""
    totals: Counter[str] = Counter()
    listing = processes.output(["ss", "--tcp", "--numeric", "--info", "--processes", "--oneline"])
    for line in listing.splitlines():
        if (owner := re.search(r"pid=(\d+)", line)) and int(owner[1]) in pids:
            totals["connections"] += 1
            totals.update({name: int(count) for name, count in re.findall(r"(data_segs_out|bytes_sent):(\d+)", line)})
    return totals


@contextlib.contextmanager
def _watching(python: tuple[str, ...], endpoints: str, watchers: int) -> Iterator[None]:
    arguments, pipe = [*python, "-c", _WATCHERS, endpoints, str(watchers)], subprocess.PIPE
    with subprocess.Popen(arguments, stdin=pipe, stdout=pipe, env=processes.environment()) as clients:
        try:
            if clients.stdout is None or not clients.stdout.readline():
                raise click.ClickException("the watching clients did not start")
            yield
        finally:
            clients.kill()


def _measure_cluster(
    python: tuple[str, ...], nodes: int, watchers: int, settle_s: float, seconds: float
) -> dict[str, dict[str, float]]:
    class Build(Sharded):
        program = (*python, "-m", "paxoskv")

    with running(Build(), nodes) as system, _watching(python, system.endpoints(system.numbers()), watchers):
        pids = [node.process.pid for node in system.nodes.values()]
        time.sleep(settle_s)
        before, cpu_ms, began = _sockets(pids), {pid: _cpu_ms(pid) for pid in pids}, time.monotonic()
        time.sleep(seconds)
        after, used_ms = _sockets(pids), [_cpu_ms(pid) - cpu_ms[pid] for pid in pids]
        node_s = nodes * (time.monotonic() - began)
    return {
        "CPU ms per s": {"value": sum(used_ms) / node_s},
        "busiest node's": {"value": nodes * max(used_ms) / node_s},
        "connections": {"value": after["connections"] / nodes},
        "frames per s": {"value": (after["data_segs_out"] - before["data_segs_out"]) / node_s},
        "kB per s": {"value": (after["bytes_sent"] - before["bytes_sent"]) / 1000 / node_s},
    }


def _follow_filled_cluster(keys: int, minutes: float) -> Figures:
    figures: Figures = {}
    with running(Leaderless()) as system:
        system.drive(Load(256, 0.2, keys=keys, fill=True, timeout_s=30.0))
        pids = [node.process.pid for node in system.nodes.values()]
        first = last = time.monotonic(), sum(map(_cpu_ms, pids))
        for period in range(1, _PERIODS + 1):
            time.sleep(60 * minutes / _PERIODS)
            now = time.monotonic(), sum(map(_cpu_ms, pids))
            row = figures[f"until minute {minutes * period / _PERIODS:g}"] = {
                name: {"value": (now[1] - cpu_ms) / (now[0] - began) / len(pids)}
                for name, (began, cpu_ms) in {"CPU ms per s": last, "since the last write": first}.items()
            }
            print(f"{period} of {_PERIODS}: {row['CPU ms per s']['value']:.1f} CPU ms per s", file=sys.stderr)
            last = now
    return figures


def measure(quick: bool, watchers: int = 0, against: str | None = None, keys: int = 0, minutes: float = 240) -> Figures:
    """Measure one cluster of each size, or one filled cluster."""
    if keys:
        if watchers or against:
            raise click.UsageError("--keys cannot be combined with --watchers or --against")
        return _follow_filled_cluster(keys, 0.02 if quick else minutes)
    sizes, settle_s, seconds = ((3,), 1.0, 1.0) if quick else ((3, 9, 24), _SETTLE_S, 20.0)
    # Without -I, the other interpreter could import this checkout.
    builds = {"": tuple(own_python())} | ({", other build": (against, "-I")} if against else {})
    return {
        f"{nodes} nodes{name}": _measure_cluster(python, nodes, watchers, settle_s, seconds)
        for nodes in (sizes[:1] if watchers else sizes)
        for name, python in builds.items()
    }


def present(figures: Figures) -> None:
    """Print the cost of a node."""
    show(figures, "Per idle node", "value")


if __name__ == "__main__":
    main = command(__doc__, measure, present)
    click.option("--watchers", type=click.IntRange(0), default=0, help="Number of idle clients with a watch.")(main)
    click.option("--against", metavar="PYTHON", help="Also measure the build that is installed for PYTHON.")(main)
    click.option("--keys", type=click.IntRange(0), default=0, help="Number of keys to store first.")(main)
    click.option("--minutes", type=click.FloatRange(0.01), default=240, help="Duration with --keys.")(main)
    main()
