"""One trial: fill a new cluster, damage it under load, let it recover, and check what it serves.

Damage that no node has noticed must not pass for a recovery. A cluster has therefore *settled* only when each node has
made a whole pass of its scrub since the damage. All nodes are then stopped and started, which verifies every page, row
and journal record, until such a restart finds nothing more. Last, one node is killed and the keys are read again, so
that each answer needs the vote of a damaged node.
"""

import asyncio
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import paxoskv
from bench.damage import endings, faults, layout
from bench.damage.load import KEYS, Load
from bench.damage.nodes import Node
from paxoskv.core import features
from paxoskv.tools.local import launcher

ONE, SEVERAL = "one", "several"
RUNNING, STOPPED, KILLED = STATES = "running", "stopped", "killed"
_STATE_WEIGHTS: Final = (2, 1, 1)
_SIGNALS: Final = {STOPPED: signal.SIGTERM, KILLED: signal.SIGKILL}
_CACHE_SIZES: Final = ("128k", "256m")
"""The small cache holds a fifth of the store. With the large one, a running node has every damaged row in memory."""
_POLL_S: Final = 0.2
_SETUP_S_MAX: Final = 120.0
_LOAD_S_MAX: Final = 5.0
"""How long the load continues after the damage, if the cluster does not settle."""
_HOPELESS_READ_S: Final = 2.0
_RESTARTS_MAX: Final = 3
_PATIENCES_MAX: Final = 6
"""Bounds the wait for a cluster that keeps changing without settling."""

type Status = dict[str, Any]


@dataclass(slots=True)
class Damage:
    """What was done to one node, and what became of it."""

    node: int
    state: str
    kind: str
    file: str
    place: str
    keys: int
    ending: str = ""
    reason: str = ""


@dataclass(slots=True)
class Result:
    """The outcome of a trial."""

    kind: str
    seed: int
    cache: str = ""
    damage: list[Damage] = field(default_factory=list)
    all_vote: bool = False
    unserved_keys: int = len(KEYS)
    answers: int = 0
    wrong_answers: list[str] = field(default_factory=list)
    lost_writes: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    """Tracebacks, exits of undamaged nodes, and whatever has kept the trial from finishing."""
    seconds: float = 0.0

    @property
    def has_recovered(self) -> bool:
        """Whether the trial has reached the outcome of its kind."""
        return not self.unserved_keys and (self.all_vote or self.kind == SEVERAL)

    @property
    def violations(self) -> list[str]:
        """What must never happen, whether or not the cluster recovers."""
        return self.wrong_answers + self.lost_writes + self.errors


class Trial:
    """Runs one trial in an empty directory, on the ports of three nodes."""

    def __init__(self, kind: str, seed: int, folder: Path, base_port: int, patience_s: float) -> None:
        """A cluster whose state has not changed for `patience_s` will not recover."""
        self._rng = random.Random(f"{kind} {seed}")
        self._result = Result(kind, seed, self._rng.choice(_CACHE_SIZES))
        self._patience_s = patience_s
        config = launcher.prepare(folder, 3, base_port, "paxos")
        self._endpoints = [str(node.client) for node in config.nodes.values()]
        self._nodes = [Node(config, number, ["--cache-bytes", self._result.cache]) for number in config.nodes]
        self._damaged = self._rng.sample(self._nodes, 1 if kind == ONE else self._rng.choice((2, 3)))
        self._voters: list[Node] = []
        self._has_settled = False

    async def run(self) -> Result:
        """Run the trial. No process is left afterwards, even if it is cancelled."""
        result, began = self._result, time.monotonic()
        self._kv = paxoskv.connect(self._endpoints, discover=False)
        self._load = Load(self._kv, random.Random(self._rng.random()))
        try:
            await self._damage_under_load()
            await self._verify()
        except Exception as error:
            result.errors.append(f"the trial did not finish: {error!r}")
        finally:
            await asyncio.gather(*[node.stop(signal.SIGKILL) for node in self._nodes])
            await self._kv.close()
        result.answers, result.seconds = self._load.answers, time.monotonic() - began
        result.wrong_answers, result.lost_writes = self._load.wrong_answers, self._load.lost_writes
        self._read_logs()
        return result

    async def _damage_under_load(self) -> None:
        for node in self._nodes:
            node.start()
        await self._wait_for_all(lambda status: _votes(status) and {*features.ALL} <= {*status["features"]})
        await self._load.fill()
        await self._wait_for_all(lambda status: not status["dirty_keys"] and status["storage"]["checkpoints"])
        earlier = {node: layout.read_files(node.directory) for node in self._damaged}
        copies = {status["node"]: status["storage"]["checkpoints"] for status in await self._kv.status()}

        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._load.run(stop))
            # Only pages that have been written again can be left stale.
            await self._wait_for_all(lambda status: status["storage"]["checkpoints"] > copies[status["node"]])
            await asyncio.sleep(self._rng.random())
            await self._damage(earlier)
            timer = asyncio.get_running_loop().call_later(_LOAD_S_MAX, stop.set)
            await self._settle()
            timer.cancel()
            stop.set()

    async def _damage(self, earlier: dict[Node, dict[str, bytes]]) -> None:
        """Damage all chosen nodes at the same moment, so that none can be repaired before the next is hit."""
        rng, nodes = self._rng, self._damaged
        states, kinds = rng.choices(STATES, _STATE_WEIGHTS, k=len(nodes)), rng.choices(faults.KINDS, k=len(nodes))
        pairs = list(zip(nodes, states, strict=True))
        await asyncio.gather(*[node.stop(_SIGNALS[state]) for node, state in pairs if state != RUNNING])
        await asyncio.gather(*[node.freeze() for node, state in pairs if state == RUNNING])
        targets = []
        for (node, state), kind in zip(pairs, kinds, strict=True):
            files = layout.read_files(node.directory)
            parts = layout.find_parts(node.directory, files, state == RUNNING)
            targets.append(faults.Target(kind, parts, files, earlier[node]))
        for (node, state), kind, fault in zip(pairs, kinds, faults.draw_disjoint(targets, rng), strict=True):
            fault.apply(node.directory)
            self._result.damage.append(Damage(node.number, state, kind, fault.file, fault.place, len(fault.keys)))
        for node, state in pairs:
            if state == RUNNING:
                node.send(signal.SIGCONT)
            else:
                node.start()

    async def _verify(self) -> None:
        result = self._result
        result.unserved_keys = await self._read_back()
        for _ in range(_RESTARTS_MAX):
            if result.unserved_keys:
                return
            before = self._summarize_findings()
            async with asyncio.timeout(_SETUP_S_MAX):
                await asyncio.gather(*[node.stop(signal.SIGTERM) for node in self._nodes])
            for node in self._nodes:
                node.start()
            await self._settle()
            result.unserved_keys = await self._read_back()
            if self._summarize_findings() == before:
                break
        else:
            result.errors.append("every restart finds more damage")
        result.all_vote = self._has_settled and len(self._voters) == len(self._nodes)
        if result.all_vote and not result.unserved_keys:
            intact = [node for node in self._nodes if node not in self._damaged]
            await self._rng.choice(intact or self._nodes).stop(signal.SIGKILL)
            result.unserved_keys = await self._read_back()

    async def _read_back(self) -> int:
        # A generous timeout would only prolong the trials that have already waited in vain.
        return await self._load.read_back(self._patience_s if len(self._voters) > 1 else _HOPELESS_READ_S)

    def _summarize_findings(self) -> list[tuple[int, int]]:
        return [(node.failures, endings.count_findings(node.log_path.read_text())) for node in self._nodes]

    async def _wait_for_all(self, condition: Callable[[Status], object]) -> None:
        async with asyncio.timeout(_SETUP_S_MAX):
            while not all([each["up"] and condition(each) for each in await self._kv.status()]):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    async def _settle(self) -> None:
        """Wait until every node that can run has scrubbed its files and votes, or until nothing changes any more."""
        began = changed_at = time.monotonic()
        began_wall, state = time.time(), None
        # By node, the ends of the passes since this call. The first may have begun before it.
        passes: dict[Node, set[float]] = {node: set() for node in self._nodes}
        while time.monotonic() < min(changed_at + self._patience_s, began + _PATIENCES_MAX * self._patience_s):
            await asyncio.sleep(_POLL_S)
            statuses = dict(zip(self._nodes, await self._kv.status(timeout=2), strict=True))
            self._voters = []
            for node, status in statuses.items():
                if status["up"] and (status["scrubbed_at"] or 0) > began_wall:
                    passes[node].add(status["scrubbed_at"])
                    is_new = status["uptime_s"] < time.monotonic() - began
                    if (is_new or len(passes[node]) > 1) and _votes(status):
                        self._voters.append(node)
            # A node catches up until it has found and repaired all its blanks. Reads would do that for it.
            is_any_lagging = any([status["up"] and status["lagging_followers"] for status in statuses.values()])
            is_decided = all([node in self._voters or node.is_refused for node in self._nodes])
            self._has_settled = is_decided and not is_any_lagging
            if self._has_settled:
                return
            if (seen := [_describe_progress(status) for status in statuses.values()]) != state:
                state, changed_at = seen, time.monotonic()

    def _read_logs(self) -> None:
        result = self._result
        logs = {node: node.log_path.read_text() for node in self._nodes if node.log_path.exists()}
        for node, damage in zip(self._damaged, result.damage, strict=False):
            damage.ending, damage.reason = endings.read_ending(logs[node], node in self._voters, node.is_refused)
        for node, log in logs.items():
            if bug := endings.find_bug(log):
                result.errors.append(f"node {node.number} has logged a traceback: {bug}")
            elif node.failures and node not in self._damaged:
                result.errors.append(f"node {node.number} has exited, although it was not damaged")


def _votes(status: Status) -> bool:
    """Whether a node is one of three full members, has all its keys, and has no blank."""
    members = status["membership"]["members"]
    own = [member["state"] for member in members if member["id"] == status["node"]]
    is_member = own == ["active"] and not status["joining"] and bool(status["cluster_id"])
    return is_member and not status["lacks_keys"] and not status["engine"].get("blank_keys")


def _describe_progress(status: Status) -> object:
    if not status["up"]:
        return None
    members = [(each["id"], each["state"], each["progress"]) for each in status["membership"]["members"]]
    return status["node"], status["incarnation"], members, _votes(status), status["engine"].get("blank_keys")
