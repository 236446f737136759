"""The operator: membership changes through the code of `paxoskv member` and `serve --join`, and edits of cluster.toml.

Commands overlap with faults and with each other, and many are interrupted. Any of them may fail with an error.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from paxoskv.client.admin import members
from paxoskv.client.client import Client
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import PaxosKVError
from paxoskv.sim.system.faults import can_spare_a_member
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.world import new_client
from paxoskv.wire.members import ApplyFile, MapChange, Remove, Replace, SetReplicas, SetRouting

_INTERRUPTED_SHARE: Final = 0.5
# A command sends its request after about 15 batches of its event loop.
_INTERRUPT_BATCHES_MAX: Final = 40
_CRASH_SHARE: Final = 0.3
_JOINT_LOSS_SHARE: Final = 0.5
_SERVERS_MAX: Final = 9


class Operator:
    """Has a method for each kind of command, with the arguments of a `faults.Nemesis` method."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._host = cluster.world.add_host("operator")
        self._commands: list[ProcessLoop] = []

    def run(self, name: str, action: Callable[[Client], Awaitable[object]], **options: float) -> ProcessLoop:
        """Start a command in a process of its own. The options are those of its client."""
        world, endpoints = self._world, self._cluster.endpoints()

        async def main(loop: ProcessLoop) -> None:
            world.log("operator", f"runs {name}")
            try:
                async with new_client(endpoints, **options) as kv:
                    await action(kv)
            except PaxosKVError as error:
                world.marks["command refused"] += 1
                world.log("operator", f"{name} fails: {error}")
            else:
                world.marks["command completed"] += 1
                world.log("operator", f"{name} succeeds")

        self._commands.append(world.start_process(self._host, main))
        return self._commands[-1]

    def stop_commands(self) -> None:
        """Kill the commands that are still running."""
        for loop in self._commands:
            loop.kill()

    def _run_or_interrupt(self, rng: random.Random, name: str, action: Callable[[Client], Awaitable[object]]) -> None:
        loop = self.run(name, action)

        def interrupt() -> None:
            self._world.marks["command interrupted"] += 1
            self._world.log("operator", f"interrupts {name}")
            loop.kill()

        if rng.random() < _INTERRUPTED_SHARE:
            loop.after_batches(rng.randint(1, _INTERRUPT_BATCHES_MAX), interrupt)

    def _change(self, rng: random.Random, change: MapChange) -> None:
        self._run_or_interrupt(rng, repr(change), lambda kv: change_members(self._cluster, kv, change))

    def _pick_member(self, rng: random.Random) -> int:
        return rng.choice(self._cluster.lost_members() or self._cluster.map.ids)

    def _has_spare_machine(self) -> bool:
        return len(self._cluster.servers) < _SERVERS_MAX

    async def join(self, rng: random.Random, seconds: float) -> None:
        """Add a node."""
        if self._has_spare_machine():
            self._cluster.add_joiner()

    async def lose_joiner(self, rng: random.Random, seconds: float) -> None:
        """Add a node, and lose it permanently just after it was admitted or, in some runs, once its move is joint.

        A node that has copied its slots is spared, since the final map may already depend on it. Sometimes
        the members crash at the same moment, when they may have chosen the move and not yet stored their new map.
        """
        cluster = self._cluster
        if not self._has_spare_machine():
            return
        server = cluster.add_joiner()
        await self._world.wait_until(lambda: server.client_address in cluster.endpoints(), 60, poll_s=0.002)
        if self._world.new_rng("joiner loss").random() < _JOINT_LOSS_SHARE:
            # No quorum depends on the node while its move is staged (M16). Its sync can then end within milliseconds.
            await self._world.wait_until(lambda: not cluster.map.is_staged, 15, poll_s=0.0005)
        await asyncio.sleep(rng.choice((0, 0, 0.02)) * rng.random())
        database = server.drive.database
        has_copied = bool(database.trimmed or database.journal)
        if server.node is not None:
            has_copied = server.node.driver.engine.move_progress().synced
        if (move := cluster.map.move) and server in cluster.surviving() and not has_copied:
            self._world.marks["joiner lost"] += 1
            self._world.log("operator", f"loses {server.host.name}, in a move that adds {move.joining}")
            cluster.lose(server, cuts_power=rng.random() < 0.5)
            if rng.random() < _CRASH_SHARE:
                self._world.log("operator", "restarts all members")
                for member in [each for each in cluster.surviving() if each.is_running]:
                    member.kill()
                    member.start()

    async def remove(self, rng: random.Random, seconds: float) -> None:
        """Remove a member, preferably a lost one."""
        self._change(rng, Remove((self._pick_member(rng),)))

    async def replace(self, rng: random.Random, seconds: float) -> None:
        """Replace a member with `--replace`, or with `--standby` and `member replace`."""
        node = self._pick_member(rng)
        if not self._has_spare_machine():
            return
        if rng.random() < 0.5:
            self._cluster.add_joiner(replaces=node)
        else:
            standby = self._cluster.add_joiner(standby=True)
            await asyncio.sleep(0.1)
            self._change(rng, Replace(node, standby.peer_address))

    async def rejoin(self, rng: random.Random, seconds: float) -> None:
        """Wipe a founder's disk and start it with `--rejoin`."""
        cluster = self._cluster
        old = rng.choice(cluster.surviving() or cluster.servers)
        if can_spare_a_member(cluster) and old.startup.file is not None:
            cluster.lose(old, cuts_power=False)
            new = cluster.add_server(old.host)
            new.startup = replace(old.startup, rejoin=True, checks_founding=True)
            new.start()

    async def set_replicas(self, rng: random.Random, seconds: float) -> None:
        """Change the replication factor. In Raft mode, any but 0 is refused."""
        self._change(rng, SetReplicas(rng.choice((0, 1, 2, 3, 3))))

    async def route_spread(self, rng: random.Random, seconds: float) -> None:
        """Spread the keys by hash."""
        await self._world.wait_until(self._cluster.has_formed, seconds)
        self._change(rng, SetRouting("spread"))

    async def route_preferred(self, rng: random.Random, seconds: float) -> None:
        """Go back to the default routing."""
        self._change(rng, SetRouting("preferred"))

    async def abort(self, rng: random.Random, seconds: float) -> None:
        """Abort a move, waiting for one if necessary."""
        await self._world.wait_until(lambda: self._cluster.map.move, seconds, poll_s=0.01)
        self._run_or_interrupt(rng, "abort", members.abort_move)

    async def edit_file(self, rng: random.Random, seconds: float) -> None:
        """Add a node to cluster.toml, in place of a lost member if there is one. Restart the others, or apply it."""
        cluster = self._cluster
        if not (self._has_spare_machine() and cluster.has_formed()):
            return
        listed = {each.id: cluster.server_of(each) for each in cluster.map.members if not cluster.is_lost(each)}
        if len({server.host for server in listed.values()}) < len(listed):
            return
        restarting, new = [each for each in listed.values() if each.startup.file is not None], cluster.add_server()
        number = max(cluster.map.last_id, *cluster.file.nodes) + 1
        cluster.file = cluster.write_file({**listed, number: new}, cluster.file.epoch + 1)
        self._world.log("operator", f"lists the nodes {[*cluster.file.nodes]} in cluster.toml")
        new.start()
        groups = rng.choice(([restarting], [[server] for server in restarting], []))
        if not groups:
            self._change(rng, cluster.file.as_change())
        for group in groups:
            for server in group:
                server.request_stop()
            await self._world.wait_until(lambda: not any([each.is_running for each in group]), 30)  # noqa: B023
            for server in group:
                server.start()
            await asyncio.sleep(seconds / 8)

    async def transfer_leader(self, rng: random.Random, seconds: float) -> None:
        """Move Raft's leadership to another member."""
        target = self._pick_member(rng)
        for server in self._cluster.servers:
            if (node := server.node) is not None and node.driver.engine.leader_hint == node.context.id:
                node.context.loop.call_soon(node.command, "raft-transfer", target)


async def change_members(cluster: Cluster, kv: Client, change: MapChange) -> None:
    """Do what `paxoskv member` does. If that succeeds, check that a map since its start has the requested state."""
    epoch = cluster.map.epoch
    await members.finish_change(kv, change, await members.begin_change(kv, change))
    if not any([_has_end_state(each, change) for each in cluster.maps_since(epoch)]):
        cluster.world.fail("member", f"{change!r} has succeeded, but no map since epoch {epoch} has its result")


def _has_end_state(cluster_map: ClusterMap, change: MapChange) -> bool:
    if isinstance(change, SetReplicas):
        return cluster_map.replicas == change.replicas
    if isinstance(change, SetRouting):
        return cluster_map.routing == change.routing
    if isinstance(change, ApplyFile):
        return cluster_map.move is None and cluster_map.ids == tuple([node.id for node in change.nodes])
    if isinstance(change, Remove):
        return set(cluster_map.ids).isdisjoint(change.nodes)
    joining = cluster_map.move.joining if cluster_map.move else ()
    peers = [member.peer for member in cluster_map.members if member.id not in joining]
    return change.node not in cluster_map.ids and change.standby in peers
