"""Rows that fail their checksum, on running and stopped Paxos nodes. Each must cost one key on one replica (H10).

No node may mark its directory for them, and no check of safety makes an exception. Most runs leave each key a majority
of replicas whose rows are intact, so that all of the service must return. The others may lose keys for good.
"""

import asyncio
from typing import Final

from paxoskv.core.slots import key_slot
from paxoskv.sim.blank_limit import is_repairable
from paxoskv.sim.system.nodes import Cluster, Server

_PAGE_ROWS: Final = (1, 1, 2, 8)
_REPORTED_SHARE: Final = 0.3
_READABLE_SHARE: Final = 0.3
_CRASH_SHARE: Final = 0.15
_SHARED_PAGE_SHARE: Final = 0.3
_CRASH_DELAY_S_MAX: Final = 0.05


class Blanks:
    """Damages rows during the fault phase, and knows which keys are still repairable."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._rng = cluster.world.new_rng("blanks")

    async def damage_rows(self) -> None:
        """Damage a few adjacent rows of one node or two, as often as the scenario says."""
        scenario, rng = self._world.scenario, self._rng
        for _ in range(scenario.blanks):
            await asyncio.sleep(2 * rng.random() * scenario.duration_s / (scenario.blanks + 1))
            server, other = rng.choices(self._cluster.surviving() or self._cluster.servers, k=2)
            if keys := sorted(filter(None, server.drive.database.records)):
                page = keys[rng.randrange(len(keys)) :][: rng.choice(_PAGE_ROWS)]
                self._damage(server, page)
                if rng.random() < _SHARED_PAGE_SHARE:
                    self._damage(other, page)

    def _damage(self, server: Server, page: list[bytes]) -> None:
        world, rng = self._world, self._rng
        keys = [key for key in page if self._may_damage(server, key)]
        if not keys:
            return
        world.log("nemesis", f"makes the rows {keys} of {server.host.name} unreadable")
        world.marks["rows unreadable"] += len(keys)
        server.drive.make_unreadable(keys, until_crash=rng.random() < _READABLE_SHARE)
        if rng.random() < _REPORTED_SHARE:
            report_unreadable_rows(server)
        if rng.random() < _CRASH_SHARE:
            world.scheduler.at(world.scheduler.now + _CRASH_DELAY_S_MAX * rng.random(), lambda: self._restart(server))

    def _restart(self, server: Server) -> None:
        if server.is_running and not self._world.is_calm:
            server.kill()
            server.start()

    def _may_damage(self, server: Server, key: bytes) -> bool:
        database = server.drive.database
        if not database.allows_blanks or key not in database.records or key in database.unreadable:
            return False
        return bool(self._world.scenario.excess_blanks) or self._is_repairable(key, server)

    def _is_repairable(self, key: bytes, also_blank: Server | None = None) -> bool:
        cluster = self._cluster
        servers = {member.id: cluster.server_of(member) for member in cluster.map.members}
        blank_nodes = [node for node, each in servers.items() if each is also_blank or each.drive.has_blank(key)]
        return is_repairable(cluster.map, key, blank_nodes + cluster.lost_members())

    def lost_keys(self) -> list[bytes]:
        """Return the blank keys that have too few intact replicas for a repair."""
        keys = {key for server in self._cluster.surviving() for key in server.drive.blank_keys()}
        return sorted([key for key in keys if not self._is_repairable(key)])

    def remaining(self) -> dict[str, list[bytes]]:
        """Return, by machine, the keys that are blank on one of their replicas."""
        cluster, found = self._cluster, {}
        for member in cluster.map.members:
            server = cluster.server_of(member)
            keys = [key for key in server.drive.blank_keys() if member.id in cluster.map.range_of(key_slot(key)).nodes]
            if keys:
                found[server.host.name] = keys
        return found


def report_unreadable_rows(server: Server) -> None:
    """Tell a running node of its unreadable rows, as its next scrub would."""
    storage = server.drive.database.user
    if server.node is not None and storage is not None:
        for key in sorted(server.drive.database.unreadable):
            server.node.context.loop.call_soon(storage.on_damaged_row, key)
