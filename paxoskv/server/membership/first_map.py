"""The cluster map with which a node constructs its engine."""

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.membership import Membership
from paxoskv.server.config import ClusterConfig


def first_map(config: ClusterConfig, membership: Membership) -> ClusterMap:
    """Return the stored first map, or derive one from the stored node list. The file never changes where data is."""
    if membership.pinned:
        stored = ClusterMap.decode(membership.first_map)
        return stored if stored.epoch else _with_addresses(stored, config)
    members = listed_members(config, membership.nodes)
    if membership.file_epoch == 1:
        return ClusterMap.initial(members, config.replicas if membership.joining else 0, config_epoch=1)
    # The cluster may hold fully replicated data, so `replicas` counts as an edit that a move has yet to apply.
    return ClusterMap.initial(
        members, config_epoch=membership.file_epoch - 1 if config.replicas else membership.file_epoch
    )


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
