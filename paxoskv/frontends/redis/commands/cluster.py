"""The commands with which Redis Cluster clients discover nodes. No reply is ever MOVED or ASK.

A gateway refuses them all, as a standalone Redis does. Some clients, such as rueidis and StackExchange.Redis, take any
other answer for a cluster, and then refuse to send a command whose keys are in different slots.
"""

from dataclasses import dataclass
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.slots import SLOTS, key_slot
from paxoskv.frontends.backend import Topology
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.table import NO_KEY, Arguments, CommandError, command, container
from paxoskv.frontends.redis.session import Session
from paxoskv.frontends.redis.topology import assign_primaries

_WILDCARD_HOSTS: Final = ("0.0.0.0", "::")
_STANDALONE: Final = "ERR This instance has cluster support disabled"
"""Clients match this text."""


@dataclass(frozen=True, slots=True)
class _Primary:
    """A node that clients should use, and its slots."""

    node: int
    host: str
    port: int
    slots: list[tuple[int, int]]


def _name(node: int) -> bytes:
    return b"%040x" % node


def _require_topology(session: Session) -> Topology:
    """Raises CommandError on a gateway."""
    topology = session.host.topology()
    if topology is None:
        raise CommandError(_STANDALONE)
    return topology


def _primaries(session: Session) -> list[_Primary]:
    topology = _require_topology(session)
    cluster_map = topology.map
    members = {member.id for member in cluster_map.members if member.client}
    slots = assign_primaries(cluster_map, members.intersection(topology.reachable) or members)
    primaries: list[_Primary] = []
    for member in cluster_map.members:
        if member.id in slots:
            host, port = Address.parse(member.client)
            if host in _WILDCARD_HOSTS:
                host = Address.parse(session.local_address if member.id == topology.own_id else member.peer).host
            primaries.append(_Primary(member.id, host, port, slots[member.id]))
    return primaries


container("cluster", "cluster", "3.0.0", "Describes the cluster to Redis Cluster clients.", check=_require_topology)


@command("cluster|keyslot", 3, "stale", NO_KEY, "cluster", "3.0.0", "Returns the hash slot of a key.", "key:string")
def keyslot(session: Session, arguments: Arguments) -> bytes:
    _require_topology(session)
    return replies.integer(key_slot(arguments[0]))


@command("cluster|myid", 2, "stale", NO_KEY, "cluster", "3.0.0", "Returns this node's id.")
def myid(session: Session, arguments: Arguments) -> bytes:
    return replies.bulk(_name(_require_topology(session).own_id))


@command("cluster|slots", 2, "stale", NO_KEY, "cluster", "3.0.0", "Returns the primary of each slot range.")
def slots_(session: Session, arguments: Arguments) -> bytes:
    ranges: dict[int, bytes] = {}
    for primary in _primaries(session):
        address = [replies.bulk(primary.host.encode()), replies.integer(primary.port)]
        node = replies.array([*address, replies.bulk(_name(primary.node)), replies.mapping([], session.protocol)])
        for first, last in primary.slots:
            ranges[first] = replies.array([replies.integer(first), replies.integer(last), node])
    return replies.array([ranges[first] for first in sorted(ranges)])


@command("cluster|shards", 2, "stale", NO_KEY, "cluster", "7.0.0", "Returns the slots of each primary.")
def shards(session: Session, arguments: Arguments) -> bytes:
    return replies.array([_shard(session, primary) for primary in _primaries(session)])


def _shard(session: Session, primary: _Primary) -> bytes:
    host = replies.bulk(primary.host.encode())
    node = {
        b"id": replies.bulk(_name(primary.node)),
        b"port": replies.integer(primary.port),
        b"ip": host,
        b"endpoint": host,
        b"role": replies.bulk(b"master"),
        b"replication-offset": replies.ZERO,
        b"health": replies.bulk(b"online"),
    }
    slots = replies.array([replies.integer(slot) for pair in primary.slots for slot in pair])
    return _fields({b"slots": slots, b"nodes": replies.array([_fields(node, session.protocol)])}, session.protocol)


def _fields(fields: dict[bytes, bytes], protocol: int) -> bytes:
    return replies.mapping([(replies.bulk(name), value) for name, value in fields.items()], protocol)


@command("cluster|nodes", 2, "stale", NO_KEY, "cluster", "3.0.0", "Lists the primaries and their slots as text.")
def nodes(session: Session, arguments: Arguments) -> bytes:
    text, topology = "", _require_topology(session)
    for primary in _primaries(session):
        flags = "myself,master" if primary.node == topology.own_id else "master"
        slots = " ".join([f"{first}-{last}" for first, last in primary.slots])
        text += f"{_name(primary.node).decode()} {primary.host}:{primary.port}@0 {flags} - 0 0 "
        text += f"{topology.map.epoch} connected {slots}\n"
    return replies.verbatim(text, session.protocol)


@command("cluster|info", 2, "stale", NO_KEY, "cluster", "3.0.0", "Returns the state of the cluster.")
def info(session: Session, arguments: Arguments) -> bytes:
    topology = _require_topology(session)
    cluster_map, reachable = topology.map, topology.reachable
    available = 0
    for each, end in cluster_map.in_force().spans():
        if is_majority(each.old, reachable) and is_majority(each.new, reachable):
            available += end - each.start
    fields = {
        "state": "ok" if available else "fail",  # As in Redis with cluster-require-full-coverage off.
        "slots_assigned": SLOTS,
        "slots_ok": available,
        "slots_pfail": 0,
        "slots_fail": SLOTS - available,
        "known_nodes": len(cluster_map.members),
        "size": len(_primaries(session)),
        "current_epoch": cluster_map.epoch,
        "my_epoch": cluster_map.epoch,
    }
    text = "".join([f"cluster_{name}:{value}\r\n" for name, value in fields.items()])
    return replies.verbatim(text, session.protocol)


@command("readonly", 1, "loading stale fast", NO_KEY, "cluster", "3.0.0", "Has no effect: every node serves reads.")
@command("readwrite", 1, "loading stale fast", NO_KEY, "cluster", "3.0.0", "Has no effect: every node serves writes.")
def read_mode(session: Session, arguments: Arguments) -> bytes:
    _require_topology(session)
    return replies.OK
