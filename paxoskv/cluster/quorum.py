"""Quorum tests for a replica set. Nodes outside the set never count, and no node counts twice."""

from collections.abc import Container

from paxoskv.cluster.placement import ReplicaSet


def is_quorum(group: ReplicaSet, nodes: Container[int]) -> bool:
    """Whether `nodes` include a quorum of `group`."""
    return len([node for node in group.nodes if node in nodes]) >= group.quorum


class Tally:
    """The votes received so far for one request."""

    __slots__ = ("count", "group", "voters")

    def __init__(self, group: ReplicaSet) -> None:
        self.group = group
        self.voters = 0
        """Bit set, indexed by node id."""
        self.count = 0

    def add(self, node: int) -> bool:
        """Record a vote. Returns True only for the one vote that completes the quorum."""
        if self.voters >> node & 1 or node not in self.group.nodes:
            return False
        self.voters |= 1 << node
        self.count += 1
        return self.count == self.group.quorum

    def clear(self) -> None:
        """Discard all votes."""
        self.voters = self.count = 0

    def has_vote(self, node: int) -> bool:
        """Whether `node` has voted."""
        return self.voters >> node & 1 == 1

    def has_quorum(self) -> bool:
        """Whether a quorum has voted."""
        return self.count >= self.group.quorum

    def is_unanimous(self) -> bool:
        """Whether every replica has voted."""
        return self.count == len(self.group.nodes)

    def nodes(self) -> list[int]:
        """The replicas that have voted, in ascending order."""
        return [node for node in self.group.nodes if self.has_vote(node)]
