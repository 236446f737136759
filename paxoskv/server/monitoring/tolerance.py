"""How many more nodes may fail, given that some links are broken.

One node that reaches a majority is enough to serve, but everything then depends on that node, and Raft may be unable to
elect it. Only a group whose members all reach each other is sure to keep serving, whichever of them fail. The answer is
therefore that of the best such group. It is a lower bound: the cluster may survive more, but never less.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final

from paxoskv.core.cluster.quorum import spare_votes

Link = tuple[int, int]

# Finding the best group is NP-hard. A search that is cut short returns a lower figure, which is still a lower bound.
_STEPS_MAX: Final = 200


def spare_nodes(nodes: Collection[int], replica_sets: Sequence[Sequence[int]]) -> int:
    """Return how many of `nodes` the weakest replica set can lose. Negative if it has no majority among them."""
    return min(spare_votes(each, nodes) for each in replica_sets)


def spare_connected_nodes(
    working: Collection[int], broken: Collection[Link], replica_sets: Sequence[Sequence[int]], is_moving: bool
) -> int:
    """Like `spare_nodes`, for the best fully connected group of `working`. Returns -1 if none has a quorum."""
    if broken and not is_moving:
        # Nodes that share no keys do not need each other. During a move, a write needs two replica sets at once.
        together = {(one, other) for each in replica_sets for one in each for other in each}
        broken = [link for link in broken if link in together]
    best, groups = -1, [frozenset(working)]
    for _ in range(_STEPS_MAX):
        if not groups:
            break
        group = groups.pop()
        if (spare := spare_nodes(group, replica_sets)) <= best:
            continue
        inside = [link for link in broken if group.issuperset(link)]
        if not inside:
            best = spare
            continue
        # Either the worst-connected node leaves the group, or all nodes that it cannot reach do.
        [(worst, _)] = Counter([node for link in inside for node in link]).most_common(1)
        cut_off = {node for link in inside if worst in link for node in link} - {worst}
        groups += [group - cut_off, group - {worst}]
    return best
