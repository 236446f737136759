"""Learns cluster maps from peers' handshakes and heartbeats, and pins this node's first map.

Engines pass maps only between connected members. A node that missed several changes may know none of the present
members, so every handshake carries the sender's map, which is installed before the sender's membership is checked.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.core.cluster.map import NODE_ID_MAX, ClusterMap
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.lifecycle.exits import Admitted, Relisted
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.server.membership.first_map import listed_members
from paxoskv.server.membership.node_lists import NodeLists
from paxoskv.storage.contract import Storage
from paxoskv.wire import peer, peer_refusal
from paxoskv.wire.members import ApplyFile
from paxoskv.wire.peer_refusal import Incompatible

# More than twice the longest pause between a node's connection attempts.
_APPLICANT_S_MAX: Final = 5.0


class MapExchange:
    """One node's side of the exchange."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        driver: Driver,
        cluster: ClusterState,
        on_pinned: Callable[[], None],
    ) -> None:
        self.first_map = context.cluster_map
        self._disk_names = {storage.uuid, storage.membership.disk} - {""}
        self._context = context
        self._storage = storage
        self._driver = driver
        self._cluster = cluster
        self._on_pinned = on_pinned
        self._is_pinning = False
        self._lists = NodeLists(context.id, storage.membership.nodes)
        self._applicants: dict[tuple[int, int, str], tuple[str, float]] = {}
        """By node id, file epoch and peer address: the disk, and when the node last connected."""

    def pin(self) -> None:
        """Start storing the first map (N2), unless this node is about to restart with another."""
        membership = self._storage.membership
        if not (membership.pinned or membership.joining or self._is_pinning or self._is_relisting()):
            self._is_pinning = True
            self._context.spawn(self._store_first_map())

    async def _store_first_map(self) -> None:
        await self._storage.remember(lambda membership: membership.pin(self.first_map.encode()))
        self._on_pinned()

    def applicants(self, file: ApplyFile, must_match: bool) -> dict[int, str]:
        """Return the disks of the file's new nodes that are running.

        A node of a cancelled edit may have the same id and file epoch, so the one at the file's address is preferred.
        """
        self._forget_applicants()
        peers = {node.id: node.peer for node in file.nodes}
        disks: dict[int, str] = {}
        for (node, epoch, address), (disk, _) in self._applicants.items():
            if epoch == file.epoch and (address == peers.get(node) or not (must_match or node in disks)):
                disks[node] = disk
        return disks

    def applicant_epochs(self) -> dict[tuple[int, str], int]:
        """Return the file epoch that each running applicant has reported last, by its id and peer address."""
        by_time = sorted(self._applicants.items(), key=lambda item: item[1][1])
        return {(node, address): epoch for (node, epoch, address), _ in by_time}

    def _forget_applicants(self) -> None:
        oldest = self._context.now() - _APPLICANT_S_MAX
        self._applicants = {key: seen for key, seen in self._applicants.items() if seen[1] > oldest}

    def record_hello(self, hello: peer.PeerHello) -> None:
        """Learn from a handshake with this cluster's name. Raises ProtocolError if the two cannot be peers yet."""
        context = self._context
        if not context.cluster_map.epoch:
            self._compare_lists(hello)
        if self._is_relisting():
            raise ProtocolError(f"node {context.id} is restarting with another node list")
        if hello.map_epoch > context.cluster_map.epoch:
            self._learn(hello, _decode(hello.cluster_map))
        if hello.joining and not self._storage.membership.joining and hello.node > context.cluster_map.last_id:
            self._forget_applicants()
            if len(self._applicants) <= NODE_ID_MAX:
                self._applicants[hello.node, hello.epoch, hello.address] = (hello.storage_uuid, context.now())
            raise Incompatible(
                f"node {hello.node} is not a member yet; start all new nodes of its cluster.toml, which needs a raised "
                "epoch, and run `paxoskv member apply` with that file",
                peer_refusal.NOT_ADMITTED,
                hello.node,
            )

    def record_heartbeat(self, heartbeat: peer.Heartbeat) -> None:
        """Learn from an accepted peer. Raises ProtocolError."""
        if heartbeat.cluster_map:
            self._offer(_decode(heartbeat.cluster_map))

    def _compare_lists(self, hello: peer.PeerHello) -> None:
        membership = self._storage.membership
        is_trusted = self._has_cluster_id(hello) or self._storage.peers.get(hello.node) == hello.storage_uuid
        # A joining node pins when it becomes a voter, which may be at any moment.
        is_pinned = membership.pinned or membership.joining or self._is_pinning
        if self._lists.should_take(hello, is_trusted, is_pinned):
            members = listed_members(self._context.config, hello.nodes)
            # The edit that gave this node its list may still have to be applied, as a move.
            first = ClusterMap.initial(members, config_epoch=max(membership.file_epoch - 1, 1))
            self._context.request_exit(Relisted(first, hello.node))

    def _is_relisting(self) -> bool:
        """Whether this node is leaving its list. It must then neither pin that list nor store a map of it (N6)."""
        stopping = self._context.exit
        return stopping.done() and isinstance(stopping.result(), Relisted)

    def _has_cluster_id(self, hello: peer.PeerHello) -> bool:
        return bool(self._cluster.id) and self._cluster.id == hello.cluster_id

    def _learn(self, hello: peer.PeerHello, chosen: ClusterMap) -> None:
        own, membership = self._context.id, self._storage.membership
        members = {member.id: member for member in chosen.members}
        has_own_disk = own in members and members[own].disk in self._disk_names
        if not has_own_disk and not self._has_cluster_id(hello):
            raise Incompatible(
                f"the cluster of node {hello.node} does not know the data directory of node {own}, which has a "
                "different disk or is not a member",
                peer_refusal.DIFFERENT_DISK,
                own,
            )
        if hello.nodes == membership.nodes:
            self._offer(chosen)
        elif membership.joining and has_own_disk and own not in hello.nodes:
            self._context.request_exit(Admitted(chosen, hello))

    def _offer(self, chosen: ClusterMap) -> None:
        self._driver.engine.offer_map(chosen, self._context.now())
        self._driver.wake()


def _decode(encoded: bytes) -> ClusterMap:
    try:
        return ClusterMap.decode(encoded)
    except ValueError as error:
        raise ProtocolError(str(error)) from error
