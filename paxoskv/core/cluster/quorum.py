"""All quorum arithmetic. Nodes outside a replica set never count, and no node counts twice."""

from collections.abc import Collection, Container


def majority(members: Collection[object]) -> int:
    """Return the size of a majority of `members`."""
    return len(members) // 2 + 1


def blocking_size(members: Collection[int]) -> int:
    """Return the fewest members that intersect every majority."""
    return len(members) - majority(members) + 1


def is_majority(members: Collection[int], nodes: Container[int]) -> bool:
    """Whether `nodes` include a majority of `members`."""
    return spare_votes(members, nodes) >= 0


def spare_votes(members: Collection[int], nodes: Container[int]) -> int:
    """Return how many members `nodes` can lose and still be a majority. Negative if they are not one."""
    return _count(members, nodes) - majority(members)


def _count(members: Collection[int], nodes: Container[int]) -> int:
    return len([node for node in members if node in nodes])


class ReplicaSet:
    """The replicas of a group of keys. During a move it is joint: a quorum is a majority of `old` and one of `new`."""

    __slots__ = ("is_joint", "new", "new_votes", "nodes", "old")

    def __init__(self, old: tuple[int, ...], new: tuple[int, ...] = (), new_votes: int = 0) -> None:
        self.old = old
        self.new = new or old
        self.new_votes = new_votes or majority(self.new)
        """How many of `new` a joint quorum includes. Raft mode needs less than a majority."""
        self.nodes = tuple(sorted({*old, *new}))
        self.is_joint = self.new != old


def is_quorum(group: ReplicaSet, nodes: Container[int]) -> bool:
    """Whether `nodes` include a quorum of `group`."""
    return is_majority(group.old, nodes) and (not group.is_joint or _count(group.new, nodes) >= group.new_votes)


class Tally:
    """The votes received so far for one request. During a move it needs a majority of both replica sets."""

    __slots__ = ("_is_complete", "count", "group", "voters")

    def __init__(self, group: ReplicaSet) -> None:
        self.group = group
        self.voters = 0
        """Bit set, indexed by node id."""
        self.count = 0
        self._is_complete = False

    def add(self, node: int) -> bool:
        """Record a vote. Returns True only for the one vote that completes the quorum."""
        if self.voters >> node & 1 or node not in self.group.nodes:
            return False
        self.voters |= 1 << node
        self.count += 1
        if self._is_complete:
            return False
        group = self.group
        self._is_complete = is_quorum(group, self.nodes()) if group.is_joint else self.count >= majority(group.old)
        return self._is_complete

    def clear(self) -> None:
        """Discard all votes."""
        self.voters = self.count = 0
        self._is_complete = False

    def has_vote(self, node: int) -> bool:
        """Whether `node` has voted."""
        return self.voters >> node & 1 == 1

    def has_quorum(self) -> bool:
        """Whether a quorum has voted."""
        return self._is_complete

    def is_unanimous(self) -> bool:
        """Whether every replica has voted."""
        return self.count == len(self.group.nodes)

    def nodes(self) -> list[int]:
        """The replicas that have voted, in ascending order."""
        return [node for node in self.group.nodes if self.has_vote(node)]
