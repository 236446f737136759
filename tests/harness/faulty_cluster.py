"""Fails one of three real nodes while 64 tasks increment counters through one client, and records every result.

The fault hits the Raft leader, or the node that coordinates the most operations.
"""

import asyncio
import contextlib
import random
import signal
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import paxoskv
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.server.monitoring.survey import assess
from paxoskv.tools.local import proxy
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare

_TASKS: Final = 64
_CALLS_PER_PHASE: Final = 3
_SETUP_S_MAX: Final = 60.0


@dataclass
class Outcome:
    """The application's view of one run."""

    errors: list[str] = field(default_factory=list)
    results: dict[str, list[int]] = field(default_factory=dict)
    """By key, the value that each acknowledged increment returned."""
    final: dict[str, int] = field(default_factory=dict)


class FaultyCluster:
    """Three nodes, and the means to fail one of them."""

    def __init__(self, cluster: LocalCluster, links: proxy.Links) -> None:
        self._cluster = cluster
        self._links = links

    async def run(self, fault: str, keys: int, phase_s: float, timeout: float = 5.0) -> Outcome:
        """Increment fresh counters before, during and after a fault, then read them."""
        async with paxoskv.connect(self._cluster.endpoints, timeout=timeout) as kv:
            async with asyncio.timeout(_SETUP_S_MAX):
                before = await kv.status()
                while assess(before).tolerated_failures < 1 or not all(each["up"] for each in before):
                    await asyncio.sleep(0.05)
                    before = await kv.status()
            await kv.put("ready", "", timeout=_SETUP_S_MAX)
            load = _Increments(kv, keys)
            async with asyncio.TaskGroup() as group:
                for task in range(_TASKS):
                    group.create_task(load.run(task))
                await load.advance(phase_s)
                victim = _choose_victim(before, await kv.status())
                await self._set_fault(fault, victim, True)
                try:
                    await load.advance(phase_s)
                finally:
                    await self._set_fault(fault, victim, False)
                await load.advance(phase_s)
                load.stopping = True
        # Reading through the recovered node also flushes out any copies that it still holds.
        async with paxoskv.connect(self._cluster.endpoints[victim - 1], discover=False, timeout=_SETUP_S_MAX) as kv:
            entries = await asyncio.gather(*map(kv.get, load.outcome.results))
        load.outcome.final = {
            key: int(each.value or 0) for key, each in zip(load.outcome.results, entries, strict=True)
        }
        return load.outcome

    async def _set_fault(self, fault: str, node: int, active: bool) -> None:
        cluster = self._cluster
        if fault == "SIGKILL" and active:
            await asyncio.to_thread(cluster.kill, node)
        elif fault == "SIGKILL":
            await asyncio.to_thread(cluster.start, node)
            await asyncio.to_thread(cluster.wait_ready, node)
        elif fault == "SIGSTOP":
            cluster.signal(node, signal.SIGSTOP if active else signal.SIGCONT)
        elif fault == "hung disk":
            connection = await open_connection(*cluster.config.node(node).client, _SETUP_S_MAX, lambda *_: None)
            with contextlib.closing(connection):
                await connection.inject_fault("disk-stall", active)
        else:
            assert fault == "partition"
            # The hardest kind to detect: no connection breaks, and the node still answers the client's pings.
            assert self._links
            for pair, link in self._links.items():
                if node in pair:
                    (link.stall if active else link.resume)()


def _choose_victim(before: list[dict], after: list[dict]) -> int:
    ranks = {
        new["node"]: (
            new.get("raft", {}).get("role") == "leader",
            new["engine"]["operations"] - old["engine"]["operations"],
        )
        for old, new in zip(before, after, strict=True)
    }
    return max(ranks, key=ranks.__getitem__)


class _Increments:
    """Closed-loop tasks that share a client."""

    def __init__(self, kv: paxoskv.Client, keys: int) -> None:
        self.outcome = Outcome()
        self.stopping = False
        self._kv = kv
        self._keys = [uuid.uuid4().hex for _ in range(keys)]
        self._calls: Counter[int] = Counter()

    async def run(self, task: int) -> None:
        rng, outcome = random.Random(task), self.outcome
        while not self.stopping:
            key = rng.choice(self._keys)
            try:
                outcome.results.setdefault(key, []).append((await self._kv.incr(key)).value)
            except paxoskv.PaxosKVError as error:
                outcome.errors.append(f"{error.code}: {error}")
                await asyncio.sleep(0)
            self._calls[task] += 1

    async def advance(self, seconds: float) -> None:
        """Wait at least this long, and until every task has finished more calls. No task can skip a fault."""
        self._calls.clear()
        await asyncio.sleep(seconds)
        while any(self._calls[task] < _CALLS_PER_PHASE for task in range(_TASKS)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def faulty_cluster(folder: Path, mode: str, proxied: bool) -> AsyncIterator[FaultyCluster]:
    """Run three nodes. Only a proxied cluster can be partitioned."""
    config = prepare(folder, 3, free_base_port(3), mode)
    links = await proxy.between({number: node.peer for number, node in config.nodes.items()}, 0) if proxied else {}
    cluster = LocalCluster(
        config, ["--fault-injection"], {pair: f"127.0.0.1:{link.port}" for pair, link in links.items()}
    )
    try:
        await asyncio.to_thread(cluster.start_all)
        yield FaultyCluster(cluster, links)
    finally:
        await asyncio.to_thread(cluster.stop_all)
        for link in links.values():
            await link.stop()
