"""Turns a requested change into the target of a move, and describes and checks that move. Nothing here does I/O.

The functions that return a target return None if the map already has the change, or is moving towards it. They raise
BadRequest for a change that can never be made.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from paxoskv.core.address import Address
from paxoskv.core.cluster.layout import Nodes
from paxoskv.core.cluster.map import NODE_ID_MAX, ClusterMap, Member
from paxoskv.core.cluster.membership import named
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import BadRequest, Unavailable
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.wire.members import ApplyFile, Candidate, Transfer, is_zone


class Busy(Unavailable):
    """The change has to wait for something that is expected to end."""


class NoQuorum(Unavailable):
    """The change needs members that are unreachable."""


@dataclass(frozen=True, slots=True)
class Target:
    """The configuration that a move leads to."""

    members: list[Member]
    replicas: int
    version_floor: int = 0
    routing: str | None = None
    """None keeps the present setting."""
    config_epoch: int = 0
    """The file epoch that the move applies, if any."""


def staying(current: ClusterMap) -> list[Member]:
    """Return the members that are not leaving."""
    return [member for member in current.members if current.move is None or member.id not in current.move.leaving]


def find_staying(current: ClusterMap, node: int) -> Member | None:
    """Return a member, or None if it has left or is leaving. Raises BadRequest for an id that was never used."""
    if not 0 < node <= current.last_id:
        raise BadRequest(f"there is no node {node}; the members are {named(current.ids)}")
    return next((member for member in staying(current) if member.id == node), None)


def without_nodes(current: ClusterMap, nodes: Collection[int]) -> Target | None:
    """Return the target that removes these members."""
    if not any([find_staying(current, node) for node in nodes]):
        return None
    return Target([member for member in current.members if member.id not in nodes], current.replicas)


def with_replicas(current: ClusterMap, replicas: int) -> Target | None:
    """Return the target with another replication factor."""
    return None if replicas == (current.move or current).replicas else Target(list(current.members), replicas)


def with_version_floor(current: ClusterMap, version_floor: int) -> Target | None:
    """Return the target that only raises the version floor."""
    if version_floor <= current.version_floor:
        return None
    return Target(list(current.members), current.replicas, version_floor)


def with_routing(current: ClusterMap, routing: str) -> Target | None:
    """Return the target that only changes the routing setting."""
    return None if routing == current.routing else Target(list(current.members), current.replicas, routing=routing)


def with_candidate(current: ClusterMap, candidate: Candidate, replaces: int) -> Target | None:
    """Return the target that adds a node, in place of the member `replaces` unless that is 0. May raise Busy."""
    if any(member.disk == candidate.disk for member in current.members):
        return None
    replaced = find_staying(current, replaces) if replaces else None
    if replaces and replaces not in current.ids:
        raise BadRequest(f"node {replaces} has already been removed; join without replacing it")
    if 0 < candidate.id <= current.last_id:
        raise BadRequest(
            f"node ids are never reused; give --node an id above {current.last_id}, or ask for none: omit --node or, "
            "with --config, give it this machine's host name"
        )
    others = [member for member in current.members if member.id != replaces]
    for member in others:
        if shared := {member.client, member.peer} & {candidate.client, candidate.peer}:
            raise Busy(
                f"node {member.id} has the address {min(shared)}; if its data is lost, run "
                f"`paxoskv member replace {member.id}`"
            )
    zone = candidate.zone or _zone_of_host(current, candidate.peer) or (replaced.zone if replaced else "")
    new = Member(candidate.id or current.last_id + 1, candidate.client, candidate.peer, zone, candidate.disk)
    return Target([*others, new], current.replicas)


def _zone_of_host(current: ClusterMap, peer: str) -> str:
    """Return the zone that keeps a new node apart from the others on its host, or "" if the members suggest none."""
    hosts = {(Address.parse(member.peer).host, member.zone) for member in current.members if member.peer}
    own = Address.parse(peer).host
    if zones := {zone for host, zone in hosts if host == own}:
        return zones.pop() if len(zones) == 1 else ""
    return own if hosts and all([host == zone for host, zone in hosts]) and is_zone(own) else ""


def in_place_of_joiner(current: ClusterMap, candidate: Candidate, joiner: int, joint: ClusterMap) -> Target | None:
    """Return the target that gives a candidate the role of a node whose move, `joint`, has ended. May raise Busy."""
    assert joint.move is not None
    if joiner in current.ids:
        return with_candidate(current, candidate, joiner)
    predecessors = dict(zip(joint.move.joining, joint.move.leaving, strict=False))
    zone = candidate.zone or _zone_of_host(current, candidate.peer) or _zone_of(joint, joiner)
    return with_candidate(current, replace(candidate, zone=zone), predecessors.get(joiner, 0))


def find_successors(
    current: ClusterMap, node: int, founders: Collection[int], address: str, waiting: Candidate | None, must_match: bool
) -> list[Member]:
    """Return the members that may have replaced a node that has left or is leaving. Raises BadRequest if none has.

    The map does not record who replaced whom, only that a successor joined later. `address` is the one that the request
    names, or else the node's own if it is known. `waiting` is the standby that answers there. With `must_match`, only
    a member that advertises the address counts.
    """
    holders = [member for member in staying(current) if member.peer == address]
    is_left_out = waiting is not None and waiting.disk not in [member.disk for member in current.members]
    if is_left_out and holders:
        raise BadRequest(
            f"node {node} has already left or is leaving, and {address} now belongs to node {holders[0].id}; to admit "
            f"the node that waits there, run `paxoskv member replace {holders[0].id} --with {address}`"
        )
    if waiting is not None:
        holders = [member for member in staying(current) if member.disk == waiting.disk]
    members = holders if holders or must_match else staying(current)
    later = [member for member in members if member.id > node and not {member.id, node}.issubset(founders)]
    if is_left_out or not later:
        raise BadRequest(
            f"node {node} has already left or is leaving, and no node {f'at {address} ' if address else ''}was "
            "admitted in its place; start the new node with `paxoskv serve --join` and without --standby"
        )
    return later


def _zone_of(cluster_map: ClusterMap, node: int) -> str:
    return next(member.zone for member in cluster_map.members if member.id == node)


def with_addresses(current: ClusterMap, own: Member) -> Target | None:
    """Return the target that records a member's new addresses."""
    members = [
        replace(each, client=own.client, peer=own.peer) if each.id == own.id else each for each in current.members
    ]
    return None if tuple(members) == current.members else Target(members, current.replicas)


def from_file(
    current: ClusterMap,
    file: ApplyFile,
    disks: Mapping[int, str],
    listed: Collection[int],
    epochs: Mapping[tuple[int, str], int] | None = None,
) -> Target | None:
    """Return the target of a cluster.toml with a raised file epoch. May raise Busy.

    `disks` has the new nodes that are running. The file may replace only the members in `listed`. `epochs` has
    the file epochs of all nodes that wait for admission, by id and peer address.
    """
    if file.epoch <= current.config_epoch:
        return None
    known, nodes = {member.id: member for member in current.members}, {node.id: node for node in file.nodes}
    new = sorted(nodes.keys() - known.keys())
    if new and new[0] <= current.last_id:
        raise BadRequest(f"node {new[0]} has left, and ids are never reused; give it an id above {current.last_id}")
    omitted = [member.id for member in staying(current) if member.id not in nodes]
    if len(omitted) > len(new) or any(node not in listed for node in omitted):
        raise BadRequest(f"the file omits the members {named(omitted)}; list them, or use `paxoskv member remove`")
    if absent := [nodes[node] for node in new if node not in disks]:
        if other := (epochs or {}).get((absent[0].id, absent[0].peer)):
            raise Busy(
                f"the new node {absent[0].id} runs with epoch {other}, and this file has epoch {file.epoch}; give its "
                "host the newest file, apply that one, and restart the node unless `paxoskv host` runs it"
            )
        holder = next((member.id for member in current.members if member.peer == absent[0].peer), 0)
        advice = f', which node {holder} has too; see "Replace a host" (docs/guides/hosts.md in the paxoskv source)'
        raise Busy(
            f"the new node {absent[0].id} is not running yet with this file and the address {absent[0].peer}"
            + (advice if holder else "")
        )
    members = [
        replace(known[number], zone=node.zone or known[number].zone)
        if number in known
        else replace(node, disk=disks[number])
        for number, node in sorted(nodes.items())
    ]
    replicas = file.replicas or current.replicas
    if (tuple(members), replicas) == (current.members, current.replicas):
        return None
    return Target(members, replicas, config_epoch=file.epoch)


def check_not_outdated(current: ClusterMap, file: ApplyFile) -> None:
    """Raise BadRequest if the cluster would ignore a file that differs from it, or mistake one of its nodes."""
    known = {member.id: member for member in current.members}
    for node in file.nodes:
        # A node that joined by itself after the edit may have got the id of one of the file's new nodes.
        if (member := known.get(node.id)) and member.peer != node.peer and member.client != node.client:
            raise BadRequest(
                f"node {node.id} is at {member.peer}, but the file lists it at {node.peer}; correct the file, or "
                "repeat the `paxoskv config` command"
            )
    zones = {member.id: member.zone for member in staying(current)}
    wanted = {node.id: node.zone or zones.get(node.id) for node in file.nodes}
    differs = wanted != zones or file.replicas not in (0, (current.move or current).replicas)
    if differs and file.epoch <= current.config_epoch:
        raise BadRequest(
            f"the file differs from the cluster, and its epoch {file.epoch} is not above {current.config_epoch}, so it "
            "is outdated or its move was aborted; make a new edit with `paxoskv config`, or by hand from `paxoskv "
            "member list` and with a higher `epoch`"
        )


def check_quorums(joint: ClusterMap, available: Collection[int]) -> None:
    """Raise NoQuorum unless every old and new replica set has a majority among the available nodes.

    In a set with a member down, a joining node counts only if the move is a replacement.
    """
    for each in joint.ranges:
        for nodes, verb in ((each.old, "has"), (each.new, "would have")):
            down = [node for node in nodes if node not in available]
            if not is_majority(nodes, available):
                raise NoQuorum(
                    f"the shard on nodes {named(nodes)} {verb} no quorum (unreachable: {named(down)}); "
                    "restore the unreachable nodes first, or "
                    + ("remove or replace them" if nodes != each.old else "see `paxoskv salvage` if they are lost")
                )
    if joint.move is not None and not joint.move.leaving:
        for each in joint.ranges:
            _check_independent_of_newcomers(each.new, joint.move.joining, available)


def _check_independent_of_newcomers(nodes: Nodes, joining: Nodes, available: Collection[int]) -> None:
    down = [node for node in nodes if node not in available]
    if down and not is_majority(nodes, set(available).difference(joining)):
        raise NoQuorum(
            f"node {down[0]} is unreachable, so the shard on nodes {named(nodes)} would lose its quorum if the "
            f"new node failed; restore node {down[0]} first or, if it is lost, join with `--replace {down[0]}`"
        )


def check_abort_quorum(joint: ClusterMap, available: Collection[int]) -> None:
    """Raise Busy unless a majority of the map's old replicas is available."""
    old = joint.range_of(key_slot(MAP_KEY)).old
    if not is_majority(old, available):
        down = named([node for node in old if node not in available])
        raise Busy(f"an abort needs a majority of nodes {named(old)}; restart the unreachable ones ({down})")


def explain_late_abort(joint: ClusterMap, available: Collection[int]) -> str:
    """Return why the old replicas could not decide an abort, or "" if the move can still finish."""
    new = joint.in_force().range_of(key_slot(MAP_KEY)).new
    if is_majority(new, available):
        return ""
    down = named([node for node in new if node not in available])
    return (
        f"the abort is undecided, because the move may already have finished on unreachable nodes ({down}); if "
        "another attempt fails too, restart those nodes or, if they are lost, salvage the rest "
        "(docs/guides/recover.md in the paxoskv source)"
    )


def transfers(joint: ClusterMap) -> tuple[Transfer, ...]:
    """Count the slots that each member gains and loses."""

    def count(node: int, in_old: bool, in_new: bool) -> int:
        sizes = [
            end - each.start for each, end in joint.spans() if (node in each.old, node in each.new) == (in_old, in_new)
        ]
        return sum(sizes)

    counts = [(node, count(node, True, True), count(node, False, True), count(node, True, False)) for node in joint.ids]
    return tuple([Transfer(node, keeps + loses, gains, loses) for node, keeps, gains, loses in counts])


def warnings(cluster_map: ClusterMap) -> tuple[str, ...]:
    """Describe the weaknesses of the placement that a map has or is moving to."""
    found = []
    copies = len(cluster_map.ranges[0].new)
    if copies < 3:
        found.append(f"with {copies} of 3 recommended copies of each key, one failed node makes keys unavailable")
    if copies < (replicas := (cluster_map.move or cluster_map).replicas):
        found.append(f"there are too few members for {replicas} replicas")
    if zones := cluster_map.shared_zones():
        found.append(f"some keys have several replicas in one zone ({', '.join(zones)})")
    if shortage := describe_id_shortage(cluster_map):
        found.append(shortage)
    return tuple(found)


def describe_id_shortage(cluster_map: ClusterMap) -> str:
    """Return a warning, or "" if enough node ids remain to replace every member after the current move."""
    unused, members = NODE_ID_MAX - cluster_map.last_id, len(staying(cluster_map))
    if unused >= members:
        return ""
    return (
        f"this leaves {unused} of {NODE_ID_MAX} node ids, too few to replace all {members} members; ids are never "
        "reused, so plan to restore a backup into a new cluster"
    )
