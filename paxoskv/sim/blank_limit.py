"""How many blanks a key survives. Both simulators keep to this limit wherever they require a key to be available."""

from collections.abc import Collection

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.slots import key_slot


def is_repairable(cluster_map: ClusterMap, key: bytes, blank_nodes: Collection[int]) -> bool:
    """Whether a majority of the key's replicas has no blank, both before and after any move in progress."""
    replicas = cluster_map.range_of(key_slot(key))
    intact = set(replicas.nodes).difference(blank_nodes)
    return is_majority(replicas.old, intact) and is_majority(replicas.new, intact)
