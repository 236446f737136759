"""How fast a replica catches up in Paxos mode: one of three nodes misses every key, and then returns."""

import asyncio
import contextlib
import signal
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import paxoskv
from bench.clusters import write_load
from bench.measuring import Figures, command, show
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import view_of
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import LoadProcess
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

_LOAD_KEYS: Final = 2000
_CATCH_UP_S_MAX: Final = 600


class _Return(NamedTuple):
    """The Unix times at which node 3 began to serve and had caught up, and all nodes' CPU time in between."""

    began: float
    ended: float
    cpu_s: float

    def figures(self, keys: int) -> dict[str, dict[str, float]]:
        return {
            "keys per s": {"value": keys / (self.ended - self.began)},
            "CPU µs per key": {"value": 1e6 * self.cpu_s / keys},
        }


@contextlib.contextmanager
def _cluster_without_node_3(keys: int) -> Iterator[LocalCluster]:
    """Write the keys while node 3 is down. The others then restart, so that no handoff queue holds any of them."""

    async def fill() -> None:
        async with paxoskv.connect(cluster.endpoints[:2], timeout=120) as kv:
            await kv.put_many((b"key%08d" % number, bytes(64)) for number in range(keys))

    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster(prepare(Path(folder), 3, free_base_port(3), "paxos", 3))
        try:
            cluster.start_all()
            asyncio.run(_wait_until_caught_up(cluster, 3, 0, without=3))  # Founding the cluster needs all nodes.
            cluster.stop(3)
            asyncio.run(fill())
            for node in (1, 2):
                cluster.stop(node)
                cluster.start(node)
                cluster.wait_ready(node)
            asyncio.run(_wait_until_caught_up(cluster, 2, keys, without=3))
            yield cluster
        finally:
            cluster.stop_all()


async def _wait_until_caught_up(cluster: LocalCluster, node: int, keys: int, without: int) -> None:
    async with asyncio.timeout(_CATCH_UP_S_MAX), paxoskv.connect(cluster.endpoints, timeout=30) as kv:
        while True:
            statuses = await kv.status()
            if statuses[node - 1].get("keys", 0) >= keys and check_stop(view_of(statuses), [without]).safe:
                return
            await asyncio.sleep(0.1)


def _bring_back(cluster: LocalCluster, keys: int) -> _Return:
    def cpu_s() -> float:
        return sum([processes.usage(each.process.pid).cpu_s for each in cluster.nodes.values()])

    cluster.start(3)
    cluster.wait_ready(3)
    began, used_s = time.time(), cpu_s()
    asyncio.run(_wait_until_caught_up(cluster, 3, keys, without=1))
    return _Return(began, time.time(), cpu_s() - used_s)


def measure(quick: bool) -> Figures:
    """Time the return until node 3 has every key and `health --without 1` approves."""
    keys, baseline_s = (10_000, 1.0) if quick else (150_000, 10.0)
    with _cluster_without_node_3(keys) as cluster:
        idle = _bring_back(cluster, keys)
        cluster.stop(3)
        restart = _bring_back(cluster, keys)
    with _cluster_without_node_3(keys) as cluster, contextlib.ExitStack() as stack:
        load = replace(write_load(3, _LOAD_KEYS, _CATCH_UP_S_MAX), timeline=True)
        bench = [*Mode.program, "bench", "--json", "--endpoints", ",".join(cluster.endpoints), *load.options()]
        running = LoadProcess(bench, load)
        stack.callback(running.stop)
        running.wait_measuring()
        loaded = _bring_back(cluster, keys + _LOAD_KEYS)
        time.sleep(baseline_s)
        running.process.send_signal(signal.SIGINT)
        result = running.result()

    def rate(start: float, end: float) -> float:
        first, last = (int((at - result["began_unix"]) * 1000 / result["timeline"]["bin_ms"]) for at in (start, end))
        return float(sum(result["timeline"]["ok"][first:last]) / (end - start))

    kept = rate(loaded.began, loaded.ended) / rate(loaded.ended, loaded.ended + baseline_s)
    return {
        "idle": idle.figures(keys),
        "idle, nothing missed": restart.figures(keys),
        "under load": {
            "keys per s": loaded.figures(keys)["keys per s"],
            "% of client throughput": {"value": 100 * kept},
            "client errors": {"value": sum(result["errors"].values())},
        },
    }


if __name__ == "__main__":
    command(__doc__, measure, lambda figures: show(figures, "Catching up", "value", 0))()
