"""Placement: each key's replicas and preferred coordinator under one cluster map."""

import zlib

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.slots import key_slot


def home_index(key: bytes, nodes: int) -> int:
    """Return the index of the key's preferred coordinator among `nodes` sorted nodes."""
    return zlib.crc32(key) % nodes


class Placement:
    """An index of a map by slot. Equal replica sets are the same object, so callers may group keys by identity."""

    def __init__(self, cluster_map: ClusterMap) -> None:
        self.map = cluster_map
        groups = {(each.old, each.new): ReplicaSet(each.old, each.new) for each in cluster_map.ranges}
        self.groups = list(groups.values())
        self._by_slot: list[ReplicaSet] = []
        """Empty if all slots have the same replicas."""
        if len(groups) > 1:
            for each, end in cluster_map.spans():
                self._by_slot += [groups[each.old, each.new]] * (end - each.start)

    def replicas(self, key: bytes) -> ReplicaSet:
        """Return the nodes that vote on the key."""
        return self._by_slot[key_slot(key)] if self._by_slot else self.groups[0]

    def home(self, key: bytes) -> int:
        """Return the key's preferred coordinator. All nodes compute the same one."""
        nodes = self.replicas(key).new
        return nodes[home_index(key, len(nodes))]
