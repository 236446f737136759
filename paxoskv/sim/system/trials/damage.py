"""The trials of silent damage: one bad link or disk causes no wrong answer, and stops no other node."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import GET
from paxoskv.server import checkpointer, scrubber
from paxoskv.server.lifecycle.run import EXIT_FAILED_COMMIT
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.survey import view_of
from paxoskv.sim.system.clients import DATA_PREFIX, RecordedClient
from paxoskv.sim.system.disk import HIDDEN_KEYS, JOURNAL_RECORD, LOST_WRITE, PAGE_FAULTS
from paxoskv.sim.system.network import Transport, flip_bit
from paxoskv.sim.system.nodes import PEER_PORT, Server
from paxoskv.sim.system.trials.trial import Trial, TrialFailed
from paxoskv.sim.workload import Workload

_KEYS: Final = 10
_CALLS: Final = 60
_SCAN_SHARE: Final = 0.1
_TIMEOUT_S: Final = 5.0
# Time for every replica to receive the last write, and for broken links to reconnect.
_SETTLE_S: Final = 3.0
# A simulated store is scrubbed in one step.
_DETECTION_S: Final = scrubber.INTERVAL_S + scrubber.PAUSE_S
# In Paxos mode a checkpoint, and not the scrub, deals with a damaged journal record (J2).
_TRIM_S: Final = checkpointer.INTERVAL_S + checkpointer.REST_S + _SETTLE_S
_REJOIN_S: Final = 60.0
# These leave rows with valid checksums, so reading one shows nothing.
_SILENT_FAULTS: Final = (LOST_WRITE, HIDDEN_KEYS)


class _Callers:
    """One client for each node. Their calls go into the history, which is checked after the run."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._workload = Workload("register", _KEYS, 0.25, 0.0, trial.rng, DATA_PREFIX)
        self._clients: dict[Server, RecordedClient] = {}
        self.values: dict[bytes, bytes | None] = {}
        """The last value that a call has shown for each key."""

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[_Callers]:
        async with contextlib.AsyncExitStack() as stack:
            for server in self._trial.cluster.servers:
                kv = await stack.enter_async_context(self._trial.connect(server))
                self._clients[server] = RecordedClient(self._trial.world, f"to-{server.host.name}", kv, self._record)
            yield self

    def _record(self, key: bytes, value: bytes | None, version: int) -> None:
        self.values[key] = value
        self._workload.saw(key, value, version)

    async def write_all(self, server: Server) -> None:
        for key in self._workload.keys:
            if server.is_running:
                await self._clients[server].execute(self._workload.write(key), _TIMEOUT_S)

    async def read_all(self, server: Server) -> None:
        """Raises TrialFailed unless every read is answered."""
        client = self._clients[server]
        for key in self._workload.keys:
            if not await client.execute((GET, key, None, None), _TIMEOUT_S):
                raise TrialFailed("progress", f"{server.host.name} cannot read {key!r}: {client.last_error!r}")

    async def call_at_random(self, count: int, favourite: Server) -> None:
        """Make calls that may fail, through all running nodes but most often through `favourite`."""
        rng = self._trial.rng

        async def call_in_turn() -> None:
            for _ in range(count // 2):
                servers = [each for each in (*self._clients, favourite, favourite) if each.is_running]
                client = self._clients[rng.choice(servers)]
                if rng.random() < _SCAN_SHARE:
                    await client.scan(DATA_PREFIX, DATA_PREFIX + b"~", None, _TIMEOUT_S)
                else:
                    await client.execute(self._workload.draw(), _TIMEOUT_S)
                await asyncio.sleep(0.05 * rng.random())

        await asyncio.gather(call_in_turn(), call_in_turn())


async def flipped_bits(trial: Trial) -> None:
    """One node's peer connections flip bits in both directions, while a node restarts."""
    rng, servers = trial.rng, trial.cluster.servers
    victim, restarted, share = rng.choice(servers), rng.choice(servers), rng.choice((0.03, 0.06, 0.1))

    def damage(end: Transport, data: bytes) -> bytes:
        if victim.host.address not in end.route or rng.random() > share:
            return data
        trial.world.marks["bit flipped"] += 1
        return flip_bit(data, rng.randrange(8 * len(data)))

    async with _Callers(trial).connected() as callers:
        trial.log(f"flips a bit in {share:.0%} of the frames to and from {victim.host.name}")
        trial.network.damage[PEER_PORT] = damage
        await callers.call_at_random(_CALLS, victim)
        restarted.kill()
        restarted.start()
        await callers.call_at_random(_CALLS, victim)
        del trial.network.damage[PEER_PORT]
        await asyncio.sleep(2 * _SETTLE_S)
        await _check_survivors(trial, callers, servers)
    if not trial.world.marks["corrupt frame"]:
        raise TrialFailed("detection", "no node has logged a corrupt frame")


async def damaged_page(trial: Trial) -> None:
    """One page of one replica's disk is lost, misdirected or damaged."""
    rng, world, servers = trial.rng, trial.world, trial.cluster.servers
    victim = rng.choice(servers)
    drive, name = victim.drive, victim.host.name
    async with _Callers(trial).connected() as callers:
        # In Paxos mode, the victim then has the latest ballot of most keys, and could go on without asking anyone.
        for _ in range(2):
            await callers.write_all(victim)
        await callers.call_at_random(rng.choice((0, _KEYS)), victim)
        await _await_replication(trial, callers, victim)
        kinds = [*PAGE_FAULTS, *_SILENT_FAULTS, LOST_WRITE]
        kind = next(each for each in rng.sample(kinds, len(kinds)) if drive.damage_page(each, rng))
        trial.log(f"gives {name} a page fault: {kind}")
        world.marks[f"page fault: {kind}"] += 1
        limit_s = _TRIM_S if (kind, world.scenario.mode) == (JOURNAL_RECORD, "paxos") else _DETECTION_S
        deadline, history = world.scheduler.now + limit_s, dict(world.history.operations)
        if rng.random() < 0.6:  # Before any read has repaired a stale row.
            await callers.write_all(victim)
        await callers.call_at_random(rng.choice((0, _CALLS, _CALLS, _CALLS)), victim)
        if not await world.wait_until(
            lambda: not (victim.is_running and drive.shows_damage), deadline - world.scheduler.now, poll_s=0.5
        ):
            raise TrialFailed("detection", f"{name} still runs {limit_s:.0f} s after its fault ({kind})")
        await asyncio.sleep(_SETTLE_S)
        if not victim.is_running and (victim.exit_code != EXIT_FAILED_COMMIT or not drive.is_marked):
            raise TrialFailed("detection", f"{name} has exited with {victim.exit_code}, but not as damaged ({kind})")
        await _check_survivors(trial, callers, [each for each in servers if each is not victim or each.is_running])
        if not victim.is_running:
            await _rejoin(trial, victim)
            await _check_survivors(trial, callers, servers)
    if world.scenario.mode == "raft" and kind in _SILENT_FAULTS:
        # A Raft replica answers from its own rows until the scrub has exposed them.
        world.marks["answers after a silent page fault not checked"] += 1
        world.history.operations = history


async def _rejoin(trial: Trial, victim: Server) -> None:
    """Restart a marked node as a supervisor would, and wait until it has its keys under a new id (V6)."""
    cluster = trial.cluster
    victim.start()
    if not await trial.world.wait_until(
        lambda: not victim.drive.is_marked and victim.node is not None and cluster.map.move is None, _REJOIN_S
    ):
        raise TrialFailed("progress", f"{victim.host.name} has not rejoined after {_REJOIN_S:.0f} s")
    await asyncio.sleep(2 * _SETTLE_S)


async def _await_replication(trial: Trial, callers: _Callers, reader: Server) -> None:
    """Losing a write that another replica has never received would be two faults."""
    cluster, placement = trial.cluster, Placement(trial.cluster.map)
    await callers.read_all(reader)
    await asyncio.sleep(_SETTLE_S)
    for key, value in callers.values.items():
        for member in cluster.map.members:
            if member.id in placement.replicas(key).nodes and not trial.holds(cluster.server_of(member), key, value):
                raise TrialFailed("replication", f"node {member.id} lacks a write of {key!r} after {_SETTLE_S:.0f} s")


async def _check_survivors(trial: Trial, callers: _Callers, survivors: list[Server]) -> None:
    """Require that these nodes serve every key, and that `health` names exactly the others."""
    cluster = trial.cluster
    for server in survivors:
        if not server.is_running:
            raise TrialFailed("exit", f"{server.host.name} has an intact disk, but has exited with {server.exit_code}")
        await callers.read_all(server)
    async with trial.connect() as kv:
        health = judge(view_of(await trial.require("status", kv.status())))
    stopped = {member.id for member in cluster.map.members if cluster.server_of(member) not in survivors}
    named = {member.node for member in health.members if member.problem}
    for server in survivors:
        assert server.node is not None
        named.update(server.node.context.vitals.differing)
    if named != stopped:
        raise TrialFailed("detection", f"health names nodes {sorted(named)}, not {sorted(stopped)}: {health.summary}")
