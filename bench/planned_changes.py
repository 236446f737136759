"""The slowest write under a light load, during each planned change of a cluster of three nodes.

`grow` adds three nodes through cluster.toml, which in Paxos mode form a second shard, and `shrink` removes them.
`remove` and `replace` take the busiest node. `no change` shows the machine's own noise.
"""

import asyncio
import contextlib
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

import click

import paxoskv
from bench.clusters import MODES
from bench.measuring import Figures, command, show
from paxoskv.client.admin import members
from paxoskv.server import config
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.local.launcher import PEER_PORT_OFFSET, LocalCluster, NodeProcess, free_base_port, prepare

_WRITERS: Final = 4
_PAUSE_S: Final = 0.005
_VALUE: Final = bytes(100)
_FILL_KEYS: Final = 500
_CHANGE_S_MAX: Final = 120.0
_POLL_S: Final = 0.1
_FOUNDERS: Final = (1, 2, 3)
_SECOND_SHARD: Final = (4, 5, 6)
_ADDED: Final = 7
_SUCCESSOR: Final = 8


class _Sample(NamedTuple):
    """The writes during one change. The durations ascend, and include those of failed writes."""

    durations_ms: list[float]
    errors: int


class _Operator:
    """Makes each change as the manual describes it, and returns once the cluster has settled."""

    def __init__(self, cluster: LocalCluster, admin: paxoskv.Client) -> None:
        self._cluster = cluster
        self._admin = admin
        self._ids = set(_FOUNDERS)

    async def _run(self, *arguments: object) -> None:
        endpoints = ",".join(str(self._cluster.nodes[node].config.client) for node in sorted(self._ids))
        line = [*Mode.program, *map(str, arguments), "--endpoints", endpoints]
        done = await asyncio.to_thread(
            subprocess.run, line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_CHANGE_S_MAX
        )
        if done.returncode:
            raise click.ClickException(f"{' '.join(line)} failed: {done.stderr}")

    async def settle(self) -> None:
        """Wait until exactly the expected members are active, and all others have exited."""
        others = [each.process for node, each in self._cluster.nodes.items() if node not in self._ids]
        while True:
            with contextlib.suppress(paxoskv.PaxosKVError):
                found = await members.list_members(self._admin)
                active = {each.id for each in found.members if each.up and each.state == "active"}
                if not found.moving and active == self._ids and all(each.poll() is not None for each in others):
                    return
            await asyncio.sleep(_POLL_S)

    async def _find_busiest(self) -> int:
        """Return the Raft leader, or the node that clients prefer in the first shard."""
        leaders = [each["node"] for each in await self._admin.status() if each.get("raft", {}).get("role") == "leader"]
        return int(min(leaders or self._ids))

    async def restart(self) -> None:
        for node in _FOUNDERS:
            await asyncio.to_thread(self._cluster.stop, node)
            await asyncio.to_thread(self._cluster.start, node)
            await asyncio.to_thread(self._cluster.wait_ready, node)
            await self.settle()
            await asyncio.sleep(1)  # The node catches up, and the clients return to it.

    async def compact(self) -> None:
        await self._run("compact")

    async def back_up(self) -> None:
        await self._run("backup", self._cluster.config.path.with_name("backup"))

    async def grow(self) -> None:
        cluster, old = self._cluster, self._cluster.config
        host, first = old.node(1).client
        entries = [
            (node, f"{host}:{first + node - 1}", f"{host}:{first + node - 1 + PEER_PORT_OFFSET}", f"node-{node}")
            for node in _FOUNDERS + _SECOND_SHARD
        ]
        text = config.render(old.cluster, old.mode, entries, old.replicas or None, False)
        old.path.write_text(text.replace("epoch = 1", "epoch = 2"))
        cluster.config = config.load(old.path)
        for node in _SECOND_SHARD:
            await asyncio.to_thread(cluster.start, node)
            await asyncio.to_thread(cluster.wait_ready, node)
        await self._run("member", "apply", "--config", old.path)
        self._ids.update(_SECOND_SHARD)

    async def shrink(self) -> None:
        self._ids.difference_update(_SECOND_SHARD)
        await self._run("member", "remove", *_SECOND_SHARD, "--yes")

    async def add(self) -> None:
        self._ids.add(_ADDED)
        await asyncio.to_thread(self._cluster.join, _ADDED)

    async def remove(self) -> None:
        self._ids.remove(node := await self._find_busiest())
        await self._run("member", "remove", node, "--yes")

    async def replace(self) -> None:
        self._ids.remove(node := await self._find_busiest())
        self._ids.add(_SUCCESSOR)
        await asyncio.to_thread(self._cluster.join, _SUCCESSOR, "--replace", str(node))


async def _write_until(done: asyncio.Event, kv: paxoskv.Client, keys: int) -> _Sample:
    durations_ms: list[float] = []
    failures: list[paxoskv.PaxosKVError] = []

    async def write() -> None:
        while not done.is_set():
            began = time.perf_counter()
            try:
                await kv.put(f"key/{random.randrange(keys)}", _VALUE)
            except paxoskv.PaxosKVError as error:
                failures.append(error)
            durations_ms.append(1000 * (time.perf_counter() - began))
            await asyncio.sleep(_PAUSE_S)

    await asyncio.gather(*[write() for _ in range(_WRITERS)])
    return _Sample(sorted(durations_ms), len(failures))


async def _make_changes(cluster: LocalCluster, keys: int, upgrades: bool, label: str) -> dict[str, _Sample]:
    samples = {}
    async with paxoskv.connect(cluster.endpoints) as kv, paxoskv.connect(cluster.endpoints) as admin:
        operator = _Operator(cluster, admin)
        await asyncio.wait_for(operator.settle(), _CHANGE_S_MAX)
        for start in range(0, keys, _FILL_KEYS):
            await kv.put_many({f"key/{number}": _VALUE for number in range(start, min(start + _FILL_KEYS, keys))})
        changes: dict[str, Callable[[], Awaitable[None]]] = {
            **({"upgrade": operator.restart} if upgrades else {}),
            "no change": lambda: asyncio.sleep(2),
            "restart": operator.restart,
            "compact": operator.compact,
            "backup": operator.back_up,
            "grow": operator.grow,
            "shrink": operator.shrink,
            "add": operator.add,
            "remove": operator.remove,
            "replace": operator.replace,
        }
        for name, change in changes.items():
            began, done = time.monotonic(), asyncio.Event()
            async with asyncio.timeout(_CHANGE_S_MAX), asyncio.TaskGroup() as group:
                writing = group.create_task(_write_until(done, kv, keys))
                await asyncio.sleep(_POLL_S)
                await change()
                await operator.settle()
                await asyncio.sleep(0.5)
                done.set()
            sample = samples[name] = writing.result()
            outcome = f"slowest write {sample.durations_ms[-1]:.0f} ms, {sample.errors} errors"
            print(f"{label}, {name}: {time.monotonic() - began:.1f} s, {outcome}", file=sys.stderr)
    return samples


def _run_round(mode: str, keys: int, old_python: str | None, label: str) -> dict[str, _Sample]:
    print(f"{label}: starting a cluster with {keys:,} keys", file=sys.stderr)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        file = prepare(Path(folder), len(_FOUNDERS), free_base_port(_SUCCESSOR), mode, 3 if mode == "paxos" else None)
        cluster = LocalCluster(file)
        stack.callback(cluster.stop_all)
        for node in _FOUNDERS:
            if old_python is None:
                cluster.start(node)
            else:
                # Without -I, the other Python would import this checkout.
                line = [old_python, "-I", "-m", "paxoskv", "serve", "--stop-with-stdin"]
                line += ["--config", str(file.path), "--node", str(node)]
                cluster.nodes[node] = NodeProcess(file.node(node), line, Path(folder, f"node-{node}.log"), False)
        for node in _FOUNDERS:
            cluster.wait_ready(node)
        return asyncio.run(_make_changes(cluster, keys, old_python is not None, label))


def _summarize(samples: list[_Sample]) -> dict[str, float]:
    rounds = [each.durations_ms for each in samples]
    return {
        "slowest ms": statistics.median(each[-1] for each in rounds),
        "worst ms": max(each[-1] for each in rounds),
        "p99 ms": statistics.median(each[len(each) * 99 // 100] for each in rounds),
        "writes": sum(map(len, rounds)),
        "errors": sum(each.errors for each in samples),
    }


def measure(quick: bool, rounds: int, keys: int, mode: tuple[str, ...], upgrade_from: str | None) -> Figures:
    """Return the figures by change and mode. Each round has a new cluster in each mode."""
    found: dict[str, dict[str, list[_Sample]]] = {}
    rounds, keys = (1, _FILL_KEYS) if quick else (rounds, keys)
    for number in range(1, rounds + 1):
        for each in mode or MODES:
            for name, sample in _run_round(each, keys, upgrade_from, f"round {number} of {rounds}, {each}").items():
                found.setdefault(name, {}).setdefault(each, []).append(sample)
    return {name: {each: _summarize(samples) for each, samples in row.items()} for name, row in found.items()}


def _present(figures: Figures) -> None:
    show(figures, "Slowest write in ms, median of the rounds", "slowest ms", 0)
    show(figures, "Slowest write in ms, worst round", "worst ms", 0)
    show(figures, "Failed writes", "errors", 0)


if __name__ == "__main__":
    main = command(__doc__, measure, _present)
    main.params += [
        click.Option(["--rounds"], type=click.IntRange(1), default=3, show_default=True, help="Number of rounds."),
        click.Option(["--keys"], type=click.IntRange(1), default=20_000, show_default=True, help="Number of keys."),
        click.Option(["--mode"], type=click.Choice(list(MODES)), multiple=True, help="Measure only this mode."),
        click.Option(
            ["--upgrade-from"],
            type=click.Path(exists=True, dir_okay=False),
            help="Python with an earlier release installed. Adds a rolling upgrade from that release.",
        ),
    ]
    main()
