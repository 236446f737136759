"""The interface through which a driver follows and changes an engine's cluster map."""

from typing import NamedTuple, Protocol

from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Engine


class MoveProgress(NamedTuple):
    """One node's part in a move."""

    durable_epoch: int
    """The epoch of the newest map on this node's disk."""
    synced: bool
    """Whether the node has all the data of its new ranges. A move may finish before it has."""
    copied_keys: int
    """Keys received so far in the current move."""
    fraction: float
    """Estimated part of the sync that is done, from 0 to 1."""
    purging: bool
    """Whether the node is still deleting slots that it has given away. Getting them back now would delay its votes."""


class ClusterEngine[MessageT](Engine[MessageT], Protocol):
    """An engine whose members can change while it runs.

    The engine stores its map, passes it to peers that are behind, copies the data of a move and finishes the move. The
    driver keeps connections to the members of `cluster_map`, and drops messages for nodes that it cannot reach.

    The map passed to the constructor is the one with which the node first started: epoch 0 for a founding member, or a
    chosen map that lists a new member. Recovery replaces it with the newest one stored.
    """

    @property
    def cluster_map(self) -> ClusterMap:
        """The newest map that this node knows to be chosen. The object changes only when the epoch does."""

    @property
    def handover(self) -> Handover:
        """Decides whom a move waits for. During a move, the driver tells it which nodes the peers reach."""

    def propose_map(self, successor: ClusterMap, now: float) -> None:
        """Try once to get a map chosen as the successor of `cluster_map`. A map of any other epoch is ignored.

        The caller watches `cluster_map`, and may repeat the call. Another node's proposal may win the epoch.
        """

    def offer_map(self, chosen: ClusterMap, now: float) -> None:
        """Deliver another node's `cluster_map`, for example from a handshake. An older one is ignored."""

    def required_majorities(self) -> tuple[tuple[int, ...], ...]:
        """Return the replica sets whose majorities are enough to serve every key now."""

    def move_progress(self) -> MoveProgress:
        """Return this node's progress in the current move."""
