"""The cluster map with which a node constructs its engine, and its agreement with cluster.toml."""

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from paxoskv.cluster.map import ClusterMap, Member
from paxoskv.cluster.membership import Membership, named
from paxoskv.server.config import ClusterConfig


def first_map(config: ClusterConfig, membership: Membership) -> ClusterMap:
    """Return the stored first map, or derive one from the stored node list. The file never changes where data is."""
    if membership.pinned:
        stored = ClusterMap.decode(membership.first_map)
        return stored if stored.epoch else _with_addresses(stored, config)
    members = listed_members(config, membership.nodes)
    if membership.epoch == 1:
        return ClusterMap.initial(members, config.replicas if membership.joining else 0, config_epoch=1)
    # The cluster may hold fully replicated data, so `replicas` counts as an edit that a move has yet to apply.
    return ClusterMap.initial(members, config_epoch=membership.epoch - 1 if config.replicas else membership.epoch)


def check_file(config: ClusterConfig, current: ClusterMap) -> tuple[str, str] | None:
    """Return the reason and remedy if a voter must not start with this list of nodes, else None.

    Before the first move of a fully replicated cluster, a list that no move could apply can only be a mistake.
    """
    nodes = tuple(sorted(config.nodes))
    if current.epoch or current.replicas or config.is_copy or nodes == current.ids:
        return None
    has = f"belongs to a cluster of the nodes {named(current.ids)}, and its cluster.toml has {named(nodes)}"
    if config.epoch <= current.config_epoch:
        return (
            f"{has} with no higher epoch",
            "If a node was replaced or added, increment epoch in that file and give it to all nodes "
            "(docs/guides/replace-a-node.md); else give this one the nodes that it had.",
        )
    if reused := [node for node in nodes if node <= current.last_id and node not in current.ids]:
        return (
            f"{has}, and node {reused[0]} may have been there before",
            f"Give the new node an id above all others, such as {max(current.last_id, *nodes) + 1}, and an empty "
            "directory.",
        )
    if len(nodes) < len(current.ids):
        return f"{has}, which are fewer", "Restore the previous cluster.toml, then use `paxoskv member remove`."
    return None


def listed_members(config: ClusterConfig, nodes: Iterable[int]) -> list[Member]:
    """Return these nodes as members. One that the file omits has no address; it is reachable only if it dials in."""
    return [config.nodes[node].as_member() if node in config.nodes else Member(node) for node in nodes]


def _with_addresses(stored: ClusterMap, config: ClusterConfig) -> ClusterMap:
    members = [
        replace(member, client=str(node.client), peer=str(node.peer))
        if (node := config.nodes.get(member.id))
        else member
        for member in stored.members
    ]
    return replace(stored, members=tuple(members))


def layout_digest(cluster_map: ClusterMap) -> str:
    """Hash the placement. Addresses are left out, because nodes may reach each other by different routes."""
    # The fields are listed so that the digest stays the same when a release adds one.
    ranges = [(each.start, each.old, each.new, each.since) for each in cluster_map.ranges]
    return hashlib.sha256(msgspec.msgpack.encode((cluster_map.replicas, ranges))).hexdigest()
