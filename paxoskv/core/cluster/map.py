"""The cluster map: the members, and the replicas of every slot.

Epoch 0 is computed from cluster.toml. Every later map is chosen by consensus as the successor of the one before:

    stable --begin_move--> joint --finish_move or abort_move--> stable

While a range is joint, its requests need a majority of the old replicas and a majority of the new ones. Raft mode uses
the same maps, with one range on all members.

A new node cannot start to vote until a chosen map lists it. In Paxos mode, a move that adds nodes is therefore first
chosen as a *staged* map, which announces the new replicas while only the old ones vote (M16):

    stable --begin_move and stage_move--> staged --activate_move--> joint, or --abort_move--> stable
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple, replace

from paxoskv.core.cluster.layout import Nodes, assign_slots
from paxoskv.core.cluster.quorum import spare_votes
from paxoskv.core.slots import SLOTS

NODE_ID_MAX: Final = 255
# Values of the routing setting.
PREFERRED: Final = "preferred"
SPREAD: Final = "spread"
_Count = Annotated[int, Meta(ge=0)]


class Member(Struct, frozen=True, array_like=True):
    """A node of the cluster. Engines use only its id and zone."""

    id: Annotated[int, Meta(ge=1, le=NODE_ID_MAX)]
    client: str = ""
    peer: str = ""
    zone: str = ""
    disk: str = ""
    """UUID of the data directory with which the node joined, if known."""


class Range(Struct, frozen=True, array_like=True):
    """The slots from `start` up to the next range's start."""

    start: _Count
    old: Nodes
    new: Nodes
    """Equal to `old` unless the range is moving."""
    since: tuple[int, ...]
    """For each of `nodes`, the epoch at which it last became a replica of these slots."""

    @property
    def nodes(self) -> Nodes:
        """The old and new replicas, ascending."""
        return tuple(sorted({*self.old, *self.new}))

    def entered(self, node: int) -> int | None:
        """Return the epoch at which the node became a replica, or None if it is not one."""
        return dict(zip(self.nodes, self.since, strict=True)).get(node)


class Move(Struct, frozen=True, array_like=True):
    """A change in progress."""

    joining: Nodes
    leaving: Nodes
    replicas: _Count
    """The replication factor after the move."""
    staged_at: _Count = 0
    """The epoch in which the move is or was staged, or 0 if it began as a joint map."""


class ClusterMap(Struct, frozen=True, array_like=True):
    """One configuration of the cluster."""

    epoch: _Count
    members: tuple[Member, ...]
    """Ascending by id, including those that are joining or leaving."""
    replicas: _Count
    """The replication factor, or 0 if every node stores every key. With fewer members, all of them are replicas."""
    ranges: tuple[Range, ...]
    last_id: int
    """The highest node id ever used. Ids are never reused."""
    move: Move | None = None
    version_floor: _Count = 0
    """Once a move that sets this has finished, all writes get higher versions. A restore raises it."""
    config_epoch: _Count = 0
    """The last file epoch (from cluster.toml) that has been applied."""
    routing: str = PREFERRED
    """Where clients send a key: to its replica set's preferred node, or with SPREAD to its home. It affects no vote."""

    @classmethod
    def initial(cls, members: Iterable[Member], replicas: int = 0, config_epoch: int = 0) -> ClusterMap:
        """Return the map of a new cluster."""
        ordered = tuple(sorted(members, key=lambda member: member.id))
        slots = _layout(ordered, replicas, [()] * SLOTS)
        ranges = [Range(start, nodes, nodes, (0,) * len(nodes)) for start, nodes in _runs(slots, 0)]
        return cls(0, ordered, replicas, tuple(ranges), ordered[-1].id, config_epoch=config_epoch)

    @classmethod
    def of(cls, ids: Iterable[int], replicas: int = 0) -> ClusterMap:
        """Return the initial map of nodes that have no addresses, as in a simulation."""
        return cls.initial(map(Member, ids), replicas)

    @classmethod
    def decode(cls, encoded: bytes) -> ClusterMap:
        """Parse and validate an encoded map. Raises ValueError."""
        try:
            decoded = msgspec.msgpack.decode(encoded, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"malformed cluster map: {error}") from error
        starts = [each.start for each in decoded.ranges]
        if starts[:1] != [0] or not _is_ascending([*starts, SLOTS]) or not _is_ascending(decoded.ids):
            raise ValueError("malformed cluster map: ranges or members are out of order")
        for each in decoded.ranges:
            if (
                not all([nodes and _is_ascending(nodes) for nodes in (each.old, each.new)])
                or len(each.since) != len(each.nodes)
                or not set(each.nodes).issubset(decoded.ids)
                or (decoded.move is None and each.old != each.new)
            ):
                raise ValueError(f"malformed cluster map: wrong replicas at slot {each.start}")
        return decoded

    def replica_sets(self) -> tuple[tuple[int, ...], ...]:
        """Return the distinct replica sets that vote, from before and after any move in progress."""
        return tuple(sorted({nodes for each in self.in_force().ranges for nodes in (each.old, each.new)}))

    def staged_replica_sets(self) -> tuple[tuple[int, ...], ...]:
        """Return the replica sets that begin to vote once a staged move becomes joint, or none for any other map."""
        return tuple(sorted({each.new for each in self.ranges if each.new != each.old})) if self.is_staged else ()

    def encode(self) -> bytes:
        """Return the map as it is stored and sent."""
        # Nodes compare encoded maps, and release 0.2.0 encodes no routing. Those up to 0.4.0 encode no `staged_at`.
        fields = [astuple(each)[:-1] if type(each) is Move and not each.staged_at else each for each in astuple(self)]
        return msgspec.msgpack.encode(fields[:-1] if self.routing == PREFERRED else fields)

    @property
    def is_staged(self) -> bool:
        """Whether a move waits for its new nodes to start. Until then, no range's `new` replicas have any effect."""
        return self.move is not None and self.move.staged_at == self.epoch

    @property
    def is_joint(self) -> bool:
        """Whether a move is in progress whose new replicas vote and copy their keys."""
        return self.move is not None and not self.is_staged

    @property
    def joint_epoch(self) -> int:
        """This map's epoch, or the next if it is staged. Both maps of one move give the same number."""
        return self.epoch + self.is_staged

    def has_move_of(self, epoch: int) -> bool:
        """Whether a move is in progress, and this is its staged or its joint epoch."""
        return self.move is not None and (self.move.staged_at or self.epoch) <= epoch <= self.joint_epoch

    def in_force(self) -> ClusterMap:
        """Return a view whose ranges list only the replicas that vote now. It must not be stored or proposed."""
        return replace(self, ranges=self.abort_move().ranges) if self.is_staged else self

    @property
    def ids(self) -> Nodes:
        """The members' ids, ascending."""
        return tuple([member.id for member in self.members])

    def spans(self) -> Iterator[tuple[Range, int]]:
        """Yield each range with its exclusive end slot."""
        return zip(self.ranges, [*[each.start for each in self.ranges[1:]], SLOTS], strict=True)

    def range_of(self, slot: int) -> Range:
        """Return the range that contains the slot."""
        return self.ranges[bisect_right(self.ranges, slot, key=lambda each: each.start) - 1]

    def share(self, node: int) -> int:
        """Return the number of slots that the node stores, or will store after the current move."""
        return sum([end - each.start for each, end in self.spans() if node in each.new])

    def last_gain(self, node: int) -> int:
        """Return the epoch in which the last finished move began that gave the node slots that it still has, or 0."""
        return max([each.entered(node) or 0 for each in self.ranges if node in each.old], default=0)

    def tolerated_failures(self, available: Iterable[int]) -> int:
        """Return how many more nodes may fail before some slot has no quorum. Negative if one has none already."""
        up = set(available)
        sets = [nodes for each in self.in_force().ranges for nodes in (each.old, each.new)]
        return min([spare_votes(nodes, up) for nodes in sets])

    def shared_zones(self) -> list[str]:
        """Return the zones that hold more than one replica of some slot."""
        zones = {member.id: member.zone for member in self.members}
        lists = [[zones[node] for node in each.new] for each in self.ranges]
        return sorted({zone for names in lists for zone in names if zone and names.count(zone) > 1})

    def begin_move(self, members: Iterable[Member], replicas: int) -> ClusterMap:
        """Return the joint map that leads to these members and this replication factor. Raises ValueError.

        Changed addresses and zones take effect at once. With the present members and factor, no data moves.
        """
        target = {member.id: member for member in members}
        joining = tuple(sorted(target.keys() - set(self.ids)))
        if self.move is not None:
            raise ValueError("another move is in progress; wait for it or abort it")
        if not target:
            raise ValueError("a cluster needs at least one member")
        if joining and joining[0] <= self.last_id:
            raise ValueError(f"node ids are never reused; give the new node an id above {self.last_id}")
        if joining and joining[-1] > NODE_ID_MAX:
            raise ValueError(f"all {NODE_ID_MAX} node ids are used up; restore a backup into a new cluster")
        slots = [each.old for each, end in self.spans() for _ in range(each.start, end)]
        successors = _match_successors(_zones(self.members), _zones(target.values()))
        if successors is None or replicas != self.replicas:
            slots = _layout(target.values(), replicas, slots)
        else:
            renamed = {each.old: tuple(sorted([successors[node] for node in each.old])) for each in self.ranges}
            slots = [renamed[nodes] for nodes in slots]
        ranges = [
            self._derive(each, start, each.old, new)
            for each, end in self.spans()
            for start, new in _runs(slots[each.start : end], each.start)
        ]
        everyone = {member.id: member for member in self.members} | target
        return replace(
            self,
            epoch=self.epoch + 1,
            members=tuple([everyone[node] for node in sorted(everyone)]),
            ranges=tuple(ranges),
            last_id=max(self.last_id, *target),
            move=Move(joining, tuple([node for node in self.ids if node not in target]), replicas),
        )

    def stage_move(self) -> ClusterMap:
        """Return the staged map to propose in place of this result of `begin_move`."""
        assert self.move is not None
        # The new replicas enter an epoch later, so that until then they hold no slots (M8).
        ranges = [
            replace(each, since=tuple([epoch + (epoch == self.epoch) for epoch in each.since])) for each in self.ranges
        ]
        return replace(self, ranges=tuple(ranges), move=replace(self.move, staged_at=self.epoch))

    def activate_move(self) -> ClusterMap:
        """Return the joint map that follows this staged one. It is safe at any time, like `begin_move`."""
        assert self.is_staged
        return replace(self, epoch=self.epoch + 1)

    def finish_move(self) -> ClusterMap:
        """Return the stable map with the new replicas. Only an engine may propose it, once they have the data."""
        assert self.move is not None
        return self._settle([each.new for each in self.ranges], self.move.leaving, self.move.replicas)

    def abort_move(self) -> ClusterMap:
        """Return the stable map with the old replicas. It may be proposed at any time."""
        assert self.move is not None
        return self._settle([each.old for each in self.ranges], self.move.joining, self.replicas)

    def _settle(self, sets: list[Nodes], removed: Nodes, replicas: int) -> ClusterMap:
        ranges = [self._derive(each, each.start, nodes, nodes) for each, nodes in zip(self.ranges, sets, strict=True)]
        return replace(
            self,
            epoch=self.epoch + 1,
            members=tuple([member for member in self.members if member.id not in removed]),
            replicas=replicas,
            ranges=tuple([next(run) for _, run in groupby(ranges, lambda each: (each.old, each.since))]),
            move=None,
        )

    def _derive(self, source: Range, start: int, old: Nodes, new: Nodes) -> Range:
        """Return part of a range as it is in the next epoch."""
        since = dict(zip(source.nodes, source.since, strict=True))
        return Range(start, old, new, tuple([since.get(node, self.epoch + 1) for node in sorted({*old, *new})]))


def _zones(members: Iterable[Member]) -> dict[int, str]:
    return {member.id: member.zone for member in members}


def _match_successors(before: dict[int, str], after: dict[int, str]) -> dict[int, int] | None:
    """Map each node to itself or its replacement. Return None if the change is more than replacements.

    A replacement is in the same zone, or in a new zone that takes the place of a whole one.
    """
    gone = sorted([(zone, node) for node, zone in before.items() - after.items()])
    added = sorted([(zone, node) for node, zone in after.items() - before.items()])
    old_zones, new_zones = [zone for zone, _ in gone], [zone for zone, _ in added]
    replaces_zone = (
        len(gone) == len(added)
        and len({*old_zones}) == len({*new_zones}) == 1
        and all([old_zones[0], new_zones[0]])
        and old_zones[0] not in after.values()
        and new_zones[0] not in before.values()
    )
    if old_zones != new_zones and not replaces_zone:
        return None
    return {node: node for node in before} | {old: new for (_, old), (_, new) in zip(gone, added, strict=True)}


def _layout(members: Iterable[Member], replicas: int, current: list[Nodes]) -> list[Nodes]:
    zones = _zones(members)
    if 0 < replicas < len(zones):
        return assign_slots(zones, replicas, current)
    return [tuple(sorted(zones))] * SLOTS


def _runs(slots: list[Nodes], start: int) -> Iterator[tuple[int, Nodes]]:
    """Yield the first slot and the replicas of each run of equal replicas."""
    for nodes, run in groupby(slots):
        yield start, nodes
        start += len(list(run))


def _is_ascending(numbers: Iterable[int]) -> bool:
    return all([left < right for left, right in pairwise(numbers)])
