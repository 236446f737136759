"""Compare calls through `paxoskv gateway` with direct ones, on three local nodes in Paxos mode.

python -m bench.gateway [--quick] [--json out.json]

- Freeze: each node in turn is stopped for a second, while eight Redis connections through the gateway and eight tasks
  of one Python client each increment their own counter every 20 ms. Both meet the same freezes.
- CPU: the microseconds of the nodes, the gateway and redis-benchmark for one command, with 50 connections. The direct
  calls go to the node that the Python client prefers.
- Pipeline: one connection sends INCRs of one key, 256 at a time.
- Memory: the gateway's resident memory before its first call, with both APIs.

Each figure is the median of five interleaved rounds. This needs redis-benchmark.
"""

import asyncio
import csv
import resource
import shutil
import signal
import statistics
import subprocess
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import click

import paxoskv
import paxoskv.sync
from bench.clusters import running_with_gateway
from bench.measuring import Figures, command, interleave, median_ratio, show
from paxoskv.tools.compare.processes import usage
from paxoskv.tools.local.gateway import LocalGateway
from paxoskv.tools.local.launcher import LocalCluster

_CALLERS: Final = 8
_INTERVAL_S: Final = 0.02
_RANDOM_KEYS: Final = ("-r", "10000", "-d", "64", "-c", "50")
_LOADS: Final = {
    "CPU of a SET, us": ("cpu_us", "-t", "set", *_RANDOM_KEYS),
    "CPU of a GET, us": ("cpu_us", "-t", "get", *_RANDOM_KEYS),
    "CPU of a SET, 16 to a pipeline, us": ("cpu_us", "-t", "set", "-P", "16", *_RANDOM_KEYS),
    "CPU of a GET, 16 to a pipeline, us": ("cpu_us", "-t", "get", "-P", "16", *_RANDOM_KEYS),
    "Pipelined INCRs of one key per second": ("per_s", "-t", "incr", "-c", "1", "-P", "256"),
}
"""By row, the metric and the arguments of redis-benchmark."""


@dataclass
class _Tally:
    slowest_ms: float = 0.0
    calls: int = 0
    wrong: int = 0
    """Calls that failed, or whose result shows that an increment was lost or doubled."""


async def _count(increment: Callable[[], Awaitable[int | None]], tally: _Tally, stop: asyncio.Event) -> None:
    expected = 0
    while not stop.is_set():
        began = time.monotonic()
        found = await increment()
        tally.slowest_ms = max(tally.slowest_ms, 1000 * (time.monotonic() - began))
        tally.calls += 1
        tally.wrong += found != expected + 1
        expected = found or expected
        await asyncio.sleep(began + _INTERVAL_S - time.monotonic())


async def _count_by_redis(port: int, tally: _Tally, stop: asyncio.Event) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    request = f"INCR {uuid.uuid4()}\r\n".encode()

    async def increment() -> int | None:
        writer.write(request)
        reply = await reader.readline()
        return int(reply[1:]) if reply.startswith(b":") else None

    try:
        await _count(increment, tally, stop)
    finally:
        writer.close()


async def _increment(kv: paxoskv.Client, key: str) -> int | None:
    try:
        return (await kv.incr(key)).value
    except paxoskv.PaxosKVError:
        return None


async def _freeze_each_node(cluster: LocalCluster, port: int, freeze_s: float) -> tuple[_Tally, _Tally]:
    """Return what the Python client and the gateway's callers saw."""
    python, gateway, stop = _Tally(), _Tally(), asyncio.Event()
    async with paxoskv.connect(cluster.endpoints) as kv, asyncio.TaskGroup() as group:
        for _ in range(_CALLERS):
            group.create_task(_count(partial(_increment, kv, str(uuid.uuid4())), python, stop))
            group.create_task(_count_by_redis(port, gateway, stop))
        for node in cluster.nodes:
            await asyncio.sleep(2 * freeze_s)
            cluster.signal(node, signal.SIGSTOP)
            try:
                await asyncio.sleep(freeze_s)
            finally:
                cluster.signal(node, signal.SIGCONT)
        await asyncio.sleep(freeze_s)
        stop.set()
    return python, gateway


def _cpu_s(pids: list[int]) -> float:
    """Return the CPU time of these processes, and of all children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum([usage(pid).cpu_s for pid in pids]) + children.ru_utime + children.ru_stime


def _drive(port: int, pids: list[int], requests: int, metric: str, *arguments: str) -> float:
    before = _cpu_s(pids)
    options = ["-p", str(port), "--csv", "-n", str(requests), *arguments]
    done = subprocess.run(["redis-benchmark", *options], capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"redis-benchmark failed: {done.stderr.strip()}")
    rate = float(list(csv.reader(done.stdout.splitlines()))[-1][1])
    return rate if metric == "per_s" else 1e6 * (_cpu_s(pids) - before) / requests


def _preferred_port(cluster: LocalCluster) -> int:
    calls: list[paxoskv.Call] = []
    with paxoskv.sync.connect(cluster.endpoints, on_call=calls.append, timeout=30) as kv:
        kv.put("a", "")
    assert calls[-1].node is not None
    return int(calls[-1].node.rpartition(":")[2])


def _row(direct: list[float], through: list[float]) -> dict[str, dict[str, float]]:
    medians = {"direct": statistics.median(direct), "gateway": statistics.median(through)}
    return {name: {"value": each} for name, each in (medians | {"ratio": median_ratio(through, direct)}).items()}


def _resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize() / 2**20


def _compare(cluster: LocalCluster, gateway: LocalGateway, direct_port: int, quick: bool) -> Figures:
    assert gateway.child is not None
    rounds, requests, port = 1 if quick else 5, 512 if quick else 51_200, gateway.redis.port
    nodes = [node.process.pid for node in cluster.nodes.values()]
    figures: Figures = {"Idle memory, MiB": {"gateway": {"value": _resident_mib(gateway.child.process.pid)}}}
    seen = [asyncio.run(_freeze_each_node(cluster, port, 0.1 if quick else 1.0)) for _ in range(rounds)]
    figures["Slowest call in a freeze, ms"] = _row([a.slowest_ms for a, _ in seen], [b.slowest_ms for _, b in seen])
    for label, field in (("Calls in all freezes", "calls"), ("Failed or doubled", "wrong")):
        totals = [sum([getattr(pair[side], field) for pair in seen]) for side in (0, 1)]
        figures[label] = {"direct": {"value": totals[0]}, "gateway": {"value": totals[1]}}
    for label, load in _LOADS.items():
        ways = {
            "direct": partial(_drive, direct_port, nodes, requests, *load),
            "gateway": partial(_drive, port, [*nodes, gateway.child.process.pid], requests, *load),
        }
        found = interleave(ways, rounds)
        figures[label] = _row(found["direct"], found["gateway"])
    return figures


def measure(quick: bool) -> Figures:
    """Start a cluster and a gateway, and return all figures."""
    if shutil.which("redis-benchmark") is None:
        raise click.ClickException("redis-benchmark is not installed; on Debian: apt-get install redis-tools")
    with running_with_gateway() as (cluster, gateway):
        return _compare(cluster, gateway, _preferred_port(cluster), quick)


main = command(__doc__, measure, lambda figures: show(figures, "Through a gateway", "value", digits=2))

if __name__ == "__main__":
    main()
