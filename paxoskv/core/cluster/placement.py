"""Placement: each key's replicas, home and preferred node under one cluster map.

A key's *home* is the replica that its hash selects. Nodes of all releases must agree on it. The *preferred node* is the
same for all keys of a replica set, so that a client's writes stay in one batch. It is only a hint for routing.
"""

import zlib
from collections import Counter

from paxoskv.core.cluster.layout import Nodes
from paxoskv.core.cluster.map import PREFERRED, ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.slots import key_slot


def home_index(key: bytes, nodes: int) -> int:
    """Return the index of the key's home among `nodes` sorted nodes."""
    return zlib.crc32(key) % nodes


def preferred_nodes(cluster_map: ClusterMap) -> dict[Nodes, int]:
    """Return the preferred node of each replica set. During a move these are the old sets, which have the data.

    Each set in turn takes the node, and then the zone, that the fewest sets have taken. Disjoint sets choose first, and
    ties go to the first zone by name. Adding or replacing a node therefore leaves the other rows' choices alone, unless
    they must change to rotate evenly over the zones.
    """
    sets = sorted({each.old for each in cluster_map.ranges})
    if len(sets) == 1:
        return {sets[0]: sets[0][0]}
    rows: list[Nodes] = []
    for nodes in sets:
        if all([set(nodes).isdisjoint(row) for row in rows]):
            rows.append(nodes)
    zones = {member.id: member.zone for member in cluster_map.members}
    chosen: dict[Nodes, int] = {}
    _choose_least_used(rows, zones, chosen)
    while _relieve_a_zone(chosen, zones):
        pass
    _choose_least_used([nodes for nodes in sets if nodes not in chosen], zones, chosen)
    return chosen


def _choose_least_used(sets: list[Nodes], zones: dict[int, str], chosen: dict[Nodes, int]) -> None:
    by_node = Counter(chosen.values())
    by_zone = Counter([zones[node] for node in chosen.values()])
    for nodes in sets:
        _, _, zone, best = min([(by_node[node], by_zone[zones[node]], zones[node], node) for node in nodes])
        chosen[nodes] = best
        by_node[best] += 1
        by_zone[zone] += 1


def _relieve_a_zone(chosen: dict[Nodes, int], zones: dict[int, str]) -> bool:
    """Shift one choice to a zone that has at least two fewer, along an augmenting path. Return False if none can be."""
    load = Counter([zones[node] for node in chosen.values()])
    for busy in sorted(load):
        shifts: dict[str, dict[Nodes, int]] = {busy: {}}
        queue = [busy]
        for zone in queue:
            if load[zone] < load[busy] - 1:
                chosen.update(shifts[zone])
                return True
            for row in [row for row, node in chosen.items() if zones[node] == zone]:
                for node in row:
                    if zones[node] not in shifts:
                        shifts[zones[node]] = shifts[zone] | {row: node}
                        queue.append(zones[node])
    return False


class Placement:
    """An index of a map by slot. Equal replica sets are the same object, so callers may group keys by identity."""

    def __init__(self, cluster_map: ClusterMap) -> None:
        self.map = cluster_map
        voting = cluster_map.in_force()
        groups = {(each.old, each.new): ReplicaSet(each.old, each.new) for each in voting.ranges}
        self.groups = list(groups.values())
        self.preferred = preferred_nodes(cluster_map) if cluster_map.routing == PREFERRED else {}
        """By a replica set's `old` nodes. Empty if the cluster spreads its keys."""
        self._by_slot: list[ReplicaSet] = []
        """Empty if all slots have the same replicas."""
        if len(groups) > 1:
            for each, end in voting.spans():
                self._by_slot += [groups[each.old, each.new]] * (end - each.start)

    def replicas(self, key: bytes) -> ReplicaSet:
        """Return the nodes that vote on the key."""
        return self._by_slot[key_slot(key)] if self._by_slot else self.groups[0]

    def home(self, key: bytes) -> int:
        """Return the replica that the key's hash selects. All nodes compute the same one."""
        nodes = self.replicas(key).new
        return nodes[home_index(key, len(nodes))]

    def coordinator(self, key: bytes) -> int:
        """Return the node to which the routing setting sends the key's writes."""
        return self.preferred[self.replicas(key).old] if self.preferred else self.home(key)
