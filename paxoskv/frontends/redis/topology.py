"""The cluster map as Redis Cluster clients expect it: one primary for each slot.

Any node serves any key, so the choice of primary affects only load and latency, and nodes need not agree on it.
"""

from collections.abc import Collection

from paxoskv.core.cluster.map import ClusterMap


def assign_primaries(cluster_map: ClusterMap, reachable: Collection[int]) -> dict[int, list[tuple[int, int]]]:
    """Return each primary's inclusive slot ranges. `reachable` lists members, and at least one.

    A range is split evenly among its reachable replicas. If there are none it goes to the other nodes, because clients
    refuse to start unless every slot is covered.
    """
    primaries: dict[int, list[tuple[int, int]]] = {}
    for each, end in cluster_map.in_force().spans():
        nodes = [node for node in each.new if node in reachable] or sorted(reachable)
        size = end - each.start
        for index, node in enumerate(nodes):
            first, stop = each.start + size * index // len(nodes), each.start + size * (index + 1) // len(nodes)
            if first < stop:
                primaries.setdefault(node, []).append((first, stop - 1))
    return primaries
