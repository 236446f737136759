"""The addresses at which a node tells clients to find the members.

The cluster map can be behind. At epoch 0 its addresses are those that this node read from cluster.toml at startup, and
later a member needs a quorum to publish a new one. So each member also announces its address in its peer handshakes.
"""

from msgspec.structs import replace

from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap


class ClientAddresses:
    """The announced client addresses that differ from the map's."""

    def __init__(self) -> None:
        self._moves: dict[int, tuple[str, str]] = {}
        """By node: its address in the map when it announced another one, and that other address."""

    def record(self, cluster_map: ClusterMap, node: int, announced: str) -> bool:
        """Take note of the address that a member has announced. Returns whether that changes what clients are told."""
        before = self.apply(cluster_map)
        self._moves.pop(node, None)
        for member in cluster_map.members:
            if member.id == node and member.client != announced and _can_be_dialed(announced):
                self._moves[node] = (member.client, announced)
        return self.apply(cluster_map) != before

    def apply(self, cluster_map: ClusterMap) -> ClusterMap:
        """Return the map with the announced addresses. One that the map has changed since an announcement is newer."""
        members = [
            replace(member, client=move[1])
            if (move := self._moves.get(member.id)) and move[0] == member.client
            else member
            for member in cluster_map.members
        ]
        return replace(cluster_map, members=tuple(members))


def _can_be_dialed(text: str) -> bool:
    try:
        return Address.parse(text).host not in ("0.0.0.0", "::")
    except ValueError:
        return False
