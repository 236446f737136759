"""The speed of a move, and its cost to clients: one of three nodes is replaced, once idle and once under load."""

import asyncio
import contextlib
import signal
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import paxoskv
from bench.clusters import write_load
from bench.measuring import Figures, command, show
from paxoskv.client.admin import members
from paxoskv.tools.compare.load import LoadProcess
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


def _replace(cluster: LocalCluster, old: int, new: int) -> tuple[float, float]:
    """Replace a node. Return the Unix times at which its successor began to serve and the move ended."""

    async def wait() -> None:
        async with paxoskv.connect(cluster.endpoints[0]) as kv:
            while old in [member.id for member in (await members.list_members(kv)).members]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    cluster.join(new, "--replace", str(old))
    cluster.wait_ready(new)
    began = time.time()
    asyncio.run(wait())
    return began, time.time()


def measure(quick: bool) -> Figures:
    """Compare client throughput during a move with that before it, over long enough to include checkpoints."""
    keys, baseline_s = (10_000, 1.0) if quick else (150_000, 15.0)
    load = replace(write_load(3, keys, 300), timeline=True)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        cluster = LocalCluster(prepare(Path(folder), 3, free_base_port(5), "paxos", 3))
        cluster.start_all()
        stack.callback(cluster.stop_all)
        bench = [*Mode.program, "bench", "--json", "--endpoints", ",".join(cluster.endpoints), *load.options()]
        running = LoadProcess(bench, load)
        stack.callback(running.stop)
        running.wait_measuring()
        time.sleep(baseline_s)
        began, ended = _replace(cluster, 3, 4)
        running.process.send_signal(signal.SIGINT)
        result = running.result()
        idle_began, idle_ended = _replace(cluster, 2, 5)

    def rate(start: float, end: float) -> float:
        first, last = (int((at - result["began_unix"]) * 1000 / result["timeline"]["bin_ms"]) for at in (start, end))
        return float(sum(result["timeline"]["ok"][first:last]) / (end - start))

    kept = rate(began, ended) / rate(result["began_unix"], result["began_unix"] + baseline_s)
    return {
        "idle": {"keys per s": {"value": keys / (idle_ended - idle_began)}},
        "under load": {
            "keys per s": {"value": keys / (ended - began)},
            "% of client throughput": {"value": 100 * kept},
            "client errors": {"value": sum(result["errors"].values())},
        },
    }


if __name__ == "__main__":
    command(__doc__, measure, lambda figures: show(figures, "A move", "value", 0))()
