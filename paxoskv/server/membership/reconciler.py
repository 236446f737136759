"""Compares a node's configuration with the cluster map, and acts on the differences.

It begins the move for a cluster.toml with a raised file epoch, publishes the node's new addresses, and stops the node
once the cluster has removed it. It also keeps the node's `MoveWatch` up to date.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.core.errors import PaxosKVError
from paxoskv.server.context import NodeContext
from paxoskv.server.lifecycle.exits import Removed
from paxoskv.server.membership import move_plan
from paxoskv.server.membership.members import Members, placement
from paxoskv.server.peers.peers import Peers
from paxoskv.storage.contract import Storage

_LISTED: Final = "listed_nodes"
_INTERVAL_S: Final = 0.1
_RETRY_S: Final = 0.5


class Reconciler:
    """Reconciles one node. `release_clients` sends the node's clients to other nodes."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        peers: Peers,
        members: Members,
        release_clients: Callable[[], None],
    ) -> None:
        self._context = context
        self._storage = storage
        self._listed = {*storage.membership.nodes, *map(int, storage.metadata.get(_LISTED, "").split())}
        """The members that some cluster.toml of this node has listed."""
        self._peers = peers
        self._members = members
        self._release_clients = release_clients
        self._map_changed = asyncio.Event()
        self._move_may_have_begun = asyncio.Event()
        self._logged: dict[str, str] = {}

    def wake(self) -> None:
        """Report a new map."""
        self._map_changed.set()
        self._move_may_have_begun.set()

    async def run(self) -> None:
        """Reconcile after every change of the map, until the node is removed."""
        context = self._context
        self._warn_of_ignored_settings()
        context.spawn(self._watch_moves())
        while context.id in context.cluster_map.ids:
            self._map_changed.clear()
            self._record_listed_members()
            self._record_file_epoch()
            # Until it is admitted, a node of an edited file has only a provisional map, with every key on every node.
            is_applicant = self._storage.membership.joining and context.config.epoch > 1
            if not is_applicant and (zones := context.cluster_map.shared_zones()):
                self._warn("replicas share a zone", f"too few zones; several copies of a key are in {', '.join(zones)}")
            is_done = all([await self._apply_file(), await self._publish_addresses()])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if is_done else _RETRY_S):
                    await self._map_changed.wait()
        await self._leave()

    async def _watch_moves(self) -> None:
        while True:
            self._move_may_have_begun.clear()
            self._members.move_watch.update()
            if self._context.cluster_map.move is None:
                await self._move_may_have_begun.wait()
            else:
                await asyncio.sleep(_INTERVAL_S)

    def _record_listed_members(self) -> None:
        context = self._context
        if new := (context.config.nodes.keys() & context.cluster_map.ids) - self._listed:
            self._listed |= new
            context.spawn(self._storage.save_metadata({_LISTED: " ".join(map(str, sorted(self._listed)))}))

    def _record_file_epoch(self) -> None:
        """Refuse older files from now on. Until an edit has started its move, the previous file still works."""
        context = self._context
        applied = min(context.config.epoch, context.cluster_map.config_epoch)
        if applied > self._storage.membership.file_epoch:
            context.spawn(self._storage.remember(lambda membership: membership.with_file_epoch(applied)))

    def _warn(self, event: str, reason: str) -> None:
        if self._logged.get(event) != reason:
            self._logged[event] = reason
            self._context.log.warning(event, reason=reason)

    def _warn_of_ignored_settings(self) -> None:
        config, current = self._context.config, self._context.cluster_map
        replicas, zones = placement(current)
        differs = {
            "nodes": config.nodes.keys() != zones.keys(),
            "replicas": config.replicas not in (0, replicas),
            "zones": any(node.zone not in ("", zones.get(node.id, node.zone)) for node in config.nodes.values()),
        }
        if any(differs.values()) and config.epoch <= current.config_epoch and not config.is_copy:
            names = " and ".join([name for name in differs if differs[name]])
            self._warn("cluster.toml not applied", f"its {names} differ from the cluster's; see `paxoskv member list`")

    async def _apply_file(self) -> bool:
        """Begin the move that cluster.toml asks for, if any. Return False if it has to be tried again."""
        try:
            # This node's file may give its own route to a new node, and not the address that the node advertises.
            planner = await self._members.plan_file(self._context.config.as_change(), self._listed, must_match=False)
            await self._members.begin(planner)
        except PaxosKVError as error:
            self._warn("cluster.toml not applied", str(error))
            return False
        return True

    async def _publish_addresses(self) -> bool:
        """Record this node's addresses in the map. Return False if it has to be tried again."""
        own = self._context.config.node(self._context.id).as_member()
        try:
            await self._members.begin(lambda current: move_plan.with_addresses(current, own) if current.epoch else None)
        except PaxosKVError as error:
            self._warn("new address not published", str(error))
            return False
        return True

    async def _leave(self) -> None:
        """Stay until the remaining members no longer need this node to learn the map that removed it."""
        context = self._context
        epoch = context.cluster_map.epoch
        context.log.info("removed", effect="this node exits once the remaining members have stored the new cluster map")
        self._release_clients()
        while True:
            informed = [node for node in self._peers.links if self._members.progress_of(node).durable_epoch >= epoch]
            if context.cluster_map.tolerated_failures(informed) >= 0:
                context.request_exit(Removed())
                return
            await asyncio.sleep(_INTERVAL_S)
