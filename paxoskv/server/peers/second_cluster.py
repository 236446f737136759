"""Notices that this node's cluster was founded at the addresses of another one, which still runs.

That happens if all founders return with empty disks while the other members are cut off (`lifecycle.founding_check`).
It also happens if a cluster is rebuilt on purpose and an old node is left running. A node cannot tell which of the two
clusters is wanted, so it keeps serving, and both sides report the fault.
"""

from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.wire import peer_refusal
from paxoskv.wire.peer import PeerHello
from paxoskv.wire.peer_refusal import Incompatible

# More than twice the longest time between a node's connection attempts.
_REPORTED_S: Final = 10.0


def has_used_id(hello: PeerHello, node: int) -> bool:
    """Whether this id is, or has been, a member's in the sender's cluster. Raises ProtocolError."""
    try:
        return node in hello.nodes or (hello.map_epoch > 0 and node <= ClusterMap.decode(hello.cluster_map).last_id)
    except ValueError as error:
        raise ProtocolError(str(error)) from error


class SecondCluster:
    """Tracks the members of such a cluster that dial this node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._dialed_at: dict[int, float] = {}

    def check(self, hello: PeerHello, cluster_id: str) -> None:
        """Raise ProtocolError if the sender is one of them. `cluster_id` is this node's."""
        context = self._context
        is_namesake = hello.cluster == context.config.cluster and hello.cluster_id not in ("", cluster_id)
        # A sender with a member's id is more likely that member, started on the wrong directory.
        is_stranger = hello.node not in context.cluster_map.ids
        if cluster_id and is_namesake and is_stranger and has_used_id(hello, context.id):
            self._dialed_at[hello.node] = context.now()
            raise Incompatible(
                f"node {context.id} belongs to a second cluster with the same name: it has cluster id {cluster_id}, "
                f"and node {hello.node} has {hello.cluster_id}",
                peer_refusal.SECOND_CLUSTER,
                context.id,
            )

    def dialers(self) -> tuple[int, ...]:
        """List those that have dialed lately."""
        oldest = self._context.now() - _REPORTED_S
        return tuple(sorted([node for node, dialed_at in self._dialed_at.items() if dialed_at > oldest]))
