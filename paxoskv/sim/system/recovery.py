"""The end of a run: once faults stop, service must return, by itself or through a documented command.

Faults destroy a disk only if every replica set keeps a majority, so the cluster must always recover.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from paxoskv.client.admin.members import abort_move
from paxoskv.client.client import Client
from paxoskv.core import operations
from paxoskv.core.cluster.handover import awaited_replicas
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import PaxosKVError, Unavailable
from paxoskv.server import checkpointer
from paxoskv.server.lifecycle import node_files
from paxoskv.sim.history.transaction import Action
from paxoskv.sim.system.blanks import Blanks, report_unreadable_rows
from paxoskv.sim.system.clients import RecordedClient
from paxoskv.sim.system.commands import Operator
from paxoskv.sim.system.expiry import Expirer
from paxoskv.sim.system.gateways import GatewayServer
from paxoskv.sim.system.leases import Leases
from paxoskv.sim.system.lockers import LOCK_KEY, LOCK_TTL_S_MAX, Lockers, Quitter, check_order
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.pipelines import Pipelines
from paxoskv.sim.system.spikes import Spikes
from paxoskv.sim.system.transactions import fencing
from paxoskv.sim.system.transactions.clients import TransactionClient
from paxoskv.sim.system.transactions.workload import TransactionWorkload
from paxoskv.sim.system.watchers import Watcher
from paxoskv.sim.system.world import new_client
from paxoskv.transactions.layer import TransactionLayer

_SERVICE_S: Final = 30.0
# A move waits 10 s for an unreachable node that gains slots, and a minute for a reachable one.
_MOVE_S: Final = 90.0
# The row of a record that has been dropped is deleted only by a periodic checkpoint (J1).
_REPAIR_S: Final = checkpointer.INTERVAL_S + checkpointer.REST_S + _SERVICE_S
_STUCK_MOVE_S: Final = 3.0
_CALL_S: Final = 5.0
_IDLE_POLL_S: Final = 0.01
_CHANGES_MAX: Final = 12


class Stalled(Exception):
    """The cluster has not recovered."""


class Recovery:
    """Acts as an operator who follows the manual, and then checks the cluster as a client."""

    def __init__(self, cluster: Cluster, operator: Operator) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._operator = operator
        self._final: dict[bytes, tuple[bytes | None, int]] = {}

    async def repair_membership(self) -> None:
        """Wait for moves to end, abort one that needs a lost node, and replace lost members. Raises Stalled."""
        cluster, world = self._cluster, self._world
        for _ in range(_CHANGES_MAX):
            current, lost = cluster.map, cluster.lost_members()
            if not (current.move or lost):
                return
            if current.move is None:
                world.marks["recovered by replacement"] += 1
                if world.scenario.nodes == 1 == lost[0]:
                    # Unless it has heard the members and asks to rejoin, the only founder has founded another cluster.
                    founder = cluster.server_of(next(each for each in current.members if each.id == 1))
                    if node_files.TICKET not in founder.drive.files:
                        founder.kill()
                cluster.add_joiner(replaces=lost[0])
                remedy = f"`serve --join --replace {lost[0]}`"
            elif self._move_needs_lost_node() and not await self._map_changes(_STUCK_MOVE_S):
                world.marks["recovered by abort"] += 1
                # The only reachable node may still be draining for a restart, which outlasts the default timeout.
                self._operator.run("abort", abort_move, timeout=_SERVICE_S)
                remedy = "`member abort`"
            else:
                remedy = "waiting"
            if cluster.map is current and not await self._map_changes(_MOVE_S):
                raise Stalled(f"the map stays at epoch {current.epoch}, with {current.move}, after {remedy}")
        raise Stalled(f"the map keeps changing, and has reached epoch {cluster.map.epoch}")

    def _move_needs_lost_node(self) -> bool:
        current, lost = self._cluster.map, self._cluster.lost_members()
        present = set(current.ids).difference(lost)
        has_lost_joiner = current.move is not None and any([node in lost for node in current.move.joining])
        awaits_lost = any([awaited_replicas(current, each, present, current.ids) for each in current.ranges])
        return has_lost_joiner or awaits_lost or not all([is_majority(each.new, present) for each in current.ranges])

    async def _map_changes(self, seconds: float) -> bool:
        current = self._cluster.map
        return await self._world.wait_until(lambda: self._cluster.map is not current, seconds)

    async def check_service(self) -> None:
        """Write through every member, and read every key. Raises Stalled."""
        cluster = self._cluster
        for member in cluster.map.members:

            async def write(kv: Client, key: bytes = b"probe/%d" % member.id) -> None:
                await self._execute(kv, operations.INCR, key, 1)

            await self._repeat(f"a write through node {member.id}", write, member.id)
        await self._repeat("reading all keys", self._read_all)

    async def check_blanks(self, blanks: Blanks) -> None:
        """Report the unreadable rows that nothing has read, and wait until all repairs are stored. Raises Stalled."""

        def is_repaired() -> bool:
            for server in self._cluster.surviving():
                report_unreadable_rows(server)
            return not blanks.remaining()

        if not await self._world.wait_until(is_repaired, _REPAIR_S, poll_s=0.5):
            raise Stalled(f"(H9) blanks remain after {_REPAIR_S:.0f} s: {blanks.remaining()}")
        await self._repeat("reading all keys", self._read_all)

    async def check_other_keys(self, lost: Sequence[bytes]) -> None:
        """Read the keys that are not `lost`. Raises Stalled.

        Nothing is required if a change of members waits for a lost key, or a transaction's outcome may be in one.
        """
        cluster, scenario = self._cluster, self._world.scenario

        async def read_others(kv: Client) -> None:
            for key in [key for key in self._world.history.keys if key not in lost]:
                await self._execute(kv, operations.GET, key)

        if not (cluster.map.move or cluster.lost_members() or scenario.has_transactions):
            await self._repeat("reading the keys that are not lost", read_others)

    async def check_gateways(self, gateways: Sequence[GatewayServer]) -> None:
        """Check that each gateway serves a write, finishes its operations, and stops when asked. Raises Stalled."""
        for gateway in gateways:
            await self._check_gateway(gateway)
        await self._repeat("reading all keys", self._read_all)

    async def _check_gateway(self, gateway: GatewayServer) -> None:
        async def write(_: Client) -> None:
            if not set(gateway.endpoints).intersection(self._cluster.endpoints()):
                gateway.kill()  # Its endpoints have all left, so the operator gives it new ones.
            gateway.start()  # A graceful stop may have outlasted the faults.
            reply = b"no reply"
            with contextlib.suppress(OSError):
                async with asyncio.timeout(_CALL_S):
                    reader, writer = await asyncio.open_connection(*gateway.redis_address)
                    with contextlib.closing(writer):
                        writer.write(b"INCR probe/gateway\r\n")
                        reply = await reader.readline()
            if not reply.startswith(b":"):
                raise Unavailable(repr(reply))

        world, name = self._world, gateway.host.name
        await self._repeat(f"a write through {name}", write)
        if not await world.wait_until(lambda: not gateway.in_flight, _SERVICE_S):
            raise Stalled(f"{name} still has {gateway.in_flight} operations after {_SERVICE_S:.0f} s without clients")
        gateway.request_stop()
        if not await world.wait_until(lambda: not gateway.is_running, _SERVICE_S):
            raise Stalled(f"{name} does not stop")

    async def check_pipelines(self, pipelines: Pipelines) -> None:
        """Read the final values of the pipelined commands' keys. Raises Stalled."""
        await self._repeat("reading the keys of the pipelines", pipelines.read_all)

    async def check_transactions(self, workload: TransactionWorkload) -> None:
        """Check that reads alone remove all guards (X16), and commit a transaction. Raises Stalled."""
        world = self._world
        keys = [*workload.keys, *(fencing.KEYS if world.scenario.fencers else ())]
        await self._repeat("removing all guards", partial(self._check_unguarded, keys))

        async def commit(kv: Client) -> None:
            actions = [Action("append", key, world.history.new_token()) for key in rng.sample(workload.keys, count)]
            await TransactionClient(world, "director", kv, workload).atomic(actions, _CALL_S)

        rng, count = world.new_rng("last transactions"), min(2, len(workload.keys))
        node = rng.choice(self._cluster.map.ids)
        await self._repeat(f"a transaction through node {node}", commit, node)
        await self._repeat("reading all keys", self._read_all)
        if world.scenario.fencers:
            await self._repeat("reading the fenced keys", partial(fencing.check_fenced, world))
        await self._wait_for_idle_layers()

    async def _check_unguarded(self, keys: Sequence[bytes], kv: Client) -> None:
        """Read the keys twice. Raises Unavailable if the second pass meets a guard."""
        for _ in range(2):
            await self._wait_for_idle_layers()
            before = [layer.counters["locked_reads"] for layer in self._layers().values()]
            for key in keys:
                await kv.get(key, timeout=_CALL_S)
            if before == [layer.counters["locked_reads"] for layer in self._layers().values()]:
                return
        raise Unavailable("a key keeps its guard, although it was read and no node works on it")

    def _layers(self) -> dict[str, TransactionLayer]:
        return {each.host.name: each.node.driver.transactions for each in self._cluster.surviving() if each.node}

    async def _wait_for_idle_layers(self) -> None:
        def busy() -> dict[str, dict[str, int]]:
            layers = self._layers().items()
            return {name: each.status() for name, each in layers if each.in_flight or not each.is_bypassed([])}

        if not await self._world.wait_until(lambda: not busy(), _SERVICE_S, _IDLE_POLL_S):
            raise Stalled(f"transaction layers still have work after {_SERVICE_S:.0f} s without clients: {busy()}")

    async def check_coordination(
        self, lockers: Lockers, expirers: Sequence[Expirer], watchers: Sequence[Watcher]
    ) -> None:
        """Check TTLs, that the lock can be taken, and that each watcher has the final state. Raises Stalled."""
        world = self._world

        async def take_lock(kv: Client) -> None:
            earlier_tokens = list(lockers.last_tokens)
            async with kv.lock(LOCK_KEY, timeout=2 * LOCK_TTL_S_MAX) as lock:
                lockers.record_acquisition("director", lock, earlier_tokens)

        if not await world.wait_until(lambda: self._is_time_known() or not world.trusts_clocks, _SERVICE_S):
            raise Stalled("a member does not learn the time, although a majority of the clocks is right")
        for expirer in expirers:
            await self._repeat("reading the keys with a TTL", expirer.check_all)
        if world.scenario.lockers and world.trusts_clocks:
            await self._repeat("taking the lock", take_lock)
            await self._repeat("serving waiters in order", lambda kv: check_order(self._cluster.endpoints(), kv))
        for watcher in watchers:
            await self._check_watcher(watcher)

    async def check_quitter(self, quitter: Quitter) -> None:
        """Check that a client removes what its cancelled and failed calls have left. Raises Stalled."""
        # A client whose endpoints have all left may not have learned of the other members.
        if set(self._cluster.first_endpoints).intersection(self._cluster.endpoints()):
            await self._repeat("freeing an abandoned lock", quitter.check_free)

    async def check_leases(self, leases: Leases) -> None:
        """Check the keys of leases, before and after the holder's exit. Raises Stalled."""
        is_reachable = bool(set(self._cluster.first_endpoints).intersection(self._cluster.endpoints()))
        await leases.check(self._repeat, is_reachable)

    async def check_spikes(self, spikes: Spikes) -> None:
        """Check that service is normal soon after one more spike, and the outcomes of all. Raises Stalled."""
        await self._repeat("a spike", spikes.check_recovery)
        await self._repeat("listing the keys of the spikes", spikes.check_outcomes)

    def _is_time_known(self) -> bool:
        return all([server.node and server.node.context.clocks.knows_time() for server in self._cluster.surviving()])

    async def _check_watcher(self, watcher: Watcher) -> None:
        # A write with an unknown outcome may still take effect, so the final state is read again.
        for _ in range(int(_SERVICE_S)):
            if await self._world.wait_until(lambda: not watcher.stale_keys(self._final), 1.0):
                return
            if not set(self._cluster.first_endpoints).intersection(self._cluster.endpoints()):
                # A watcher whose endpoints have all left may not have learned of the other members.
                self._world.marks["watchers not checked"] = 1
                return
            await self._repeat("reading all keys", self._read_all)
        self._world.fail("watch", f"{watcher.name} lacks the last value of {watcher.stale_keys(self._final)}")

    async def _read_all(self, kv: Client) -> None:
        for key in list(self._world.history.keys):
            await self._execute(kv, operations.GET, key)

    async def _execute(self, kv: Client, kind: int, key: bytes, argument: int | None = None) -> None:
        def record(key: bytes, value: bytes | None, version: int) -> None:
            self._final[key] = value, version

        client = RecordedClient(self._world, "director", kv, record)
        if not await client.execute((kind, key, argument, None), _CALL_S):
            assert client.last_error is not None
            raise client.last_error

    async def _repeat(self, what: str, action: Callable[[Client], Awaitable[None]], node: int = 0) -> None:
        """Try an action through one member, or through any, until it succeeds. Raises Stalled."""
        cluster, world = self._cluster, self._world
        deadline = world.scheduler.now + _SERVICE_S
        while members := [member for member in cluster.map.members if node in (0, member.id)]:
            epoch = cluster.map.epoch
            try:
                async with new_client([member.client for member in members], discover=False) as kv:
                    await action(kv)
                return
            except PaxosKVError as error:
                if world.scheduler.now > deadline:
                    exits = [
                        f"; {each.host.name} has exited: {each.exit_reason}"
                        for each in cluster.surviving()
                        if each.exit_reason
                    ]
                    raise Stalled(f"{what} still fails after {_SERVICE_S:.0f} s: {error}{''.join(exits)}") from None
            await asyncio.sleep(0.2)
            if cluster.map.epoch != epoch:  # A change that was still pending has begun.
                await self.repair_membership()
                deadline = world.scheduler.now + _SERVICE_S
