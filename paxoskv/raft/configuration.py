"""The content of a configuration entry: the cluster map, who votes, and how log indexes map to versions."""

from dataclasses import dataclass
from typing import Final

import msgspec

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet, blocking_size, majority

POSITION_BITS: Final = 20
"""The low bits of a version are the operation's position in its entry."""
INDEX_MAX: Final = 2**43 - 1
"""Largest index that fits in a version."""
VERSION_FLOOR_MAX: Final = 2**63 - 2**58
"""Leaves versions for 2^38 more entries."""

_DECODER: Final = msgspec.msgpack.Decoder(tuple[bytes, bool, tuple[tuple[int, int], ...]])


@dataclass(frozen=True)
class Configuration:
    """One step of a membership change; see `membership`."""

    map: ClusterMap
    is_joint: bool = False
    """Whether the map's new replicas vote. Until then, joining nodes are learners."""
    offsets: tuple[tuple[int, int], ...] = ()
    """(index, offset), ascending: later entries add the offset to their index to form versions above a version floor.
    Old offsets are kept because snapshots and purging compare old versions with indexes."""

    @property
    def voters(self) -> ReplicaSet:
        """The nodes that elect leaders and commit entries."""
        replicas = self.map.ranges[0]
        if not self.is_joint:
            return ReplicaSet(replicas.old)
        return ReplicaSet(replicas.old, replicas.new, self._joint_votes(replicas.new))

    def _joint_votes(self, new_voters: tuple[int, ...]) -> int:
        """Return the fewest new voters that intersect each of their majorities (L16)."""
        return blocking_size(new_voters)

    def required_majorities(self) -> tuple[tuple[int, ...], ...]:
        """Return the sets of voters whose majorities together make a quorum."""
        voters = self.voters
        leaving = len(set(voters.old).difference(voters.new))
        return (voters.old,) if majority(voters.old) - leaving >= voters.new_votes else (voters.old, voters.new)

    def permits(self, proposal: ClusterMap) -> bool:
        """Whether a proposed map may come next. It may begin or abort a move, but never change the old voters (L16)."""
        return (
            proposal.epoch == self.map.epoch + 1
            and [each.old for each in proposal.ranges] == [self.voters.old]
            and (proposal.move is None or self.map.move is None)
            and proposal.version_floor <= VERSION_FLOOR_MAX
        )

    def successor(self, cluster_map: ClusterMap, index: int, is_joint: bool = False) -> Configuration:
        """Return the next configuration, to be appended at `index`."""
        offsets = self.offsets
        if cluster_map.version_floor > self.version_before(index + 1):
            offsets = (*offsets, (index, (cluster_map.version_floor >> POSITION_BITS) - index))
        return Configuration(cluster_map, is_joint, offsets)

    def version_before(self, index: int) -> int:
        """Return the version that precedes an entry's first operation."""
        for start, offset in reversed(self.offsets):
            if index > start:
                return index + offset << POSITION_BITS
        return index << POSITION_BITS

    def index_of(self, version: int) -> int:
        """Return the index of the entry that assigned a version."""
        shifted = version >> POSITION_BITS
        for start, offset in reversed(self.offsets):
            if shifted - offset > start:
                return shifted - offset
        return shifted

    def encode(self) -> bytes:
        """Return the form used in entries, checkpoints and snapshots."""
        return msgspec.msgpack.encode((self.map.encode(), self.is_joint, self.offsets))


def decode_configuration(encoded: bytes) -> Configuration:
    """Decode an untrusted configuration. Raises ValueError if it is malformed."""
    try:
        encoded_map, is_joint, offsets = _DECODER.decode(encoded)
    except msgspec.DecodeError as error:
        raise ValueError(f"malformed configuration: {error}") from error
    cluster_map = ClusterMap.decode(encoded_map)
    if len(cluster_map.ranges) != 1 or (is_joint and cluster_map.move is None):
        raise ValueError("a configuration must have one range, and can be joint only during a move")
    if not all([0 < start < start + offset < INDEX_MAX for start, offset in offsets]):
        raise ValueError("a configuration's version offset is out of range")
    return Configuration(cluster_map, is_joint, offsets)
