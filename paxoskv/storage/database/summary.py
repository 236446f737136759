"""What a Paxos node knows of its rows apart from the rows themselves, so that it can go on without some of them.

The ceiling bounds the promise of any row (H1), and the bucket sums verify each row (H12). Every transaction that writes
records stores both. They are unknown after an earlier release has run, until a scrub has read every row.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.core import blanks, features
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.membership import Membership
from paxoskv.storage.database import checksum, meta_seal, schema
from paxoskv.storage.database.buckets import Buckets

CEILING: Final = "record_ceiling"
"""Holds the ceiling, and the number of the sealed write that has stored it with the bucket sums."""
UNKNOWN: Final[Mapping[str, str]] = {CEILING: "", meta_seal.BUCKETS: ""}
"""The `meta` rows of a database without a summary."""
REPLICAS: Final = "replicas"
"""The name in `Storage.metadata` of the fewest replicas that a key has, if that differs from the first map's."""
REPLICAS_MIN: Final = 3
"""With fewer, the other replicas are no majority, so they could not repair a blank."""


@dataclass(eq=False)
class Summary:
    """The ceiling and the bucket sums of some rows."""

    ceiling: int = 0
    buckets: Buckets = field(default_factory=Buckets)

    @classmethod
    def from_metadata(cls, meta: Mapping[str, Any]) -> Summary | None:
        """Return the stored summary, or None unless every process has kept it since it was made."""
        if (ceiling := read_ceiling(meta)) is None:
            return None
        write, _, sums = meta.get(meta_seal.BUCKETS, "").partition(" ")
        return cls(ceiling, Buckets.decode(sums)) if write == meta[CEILING].split()[1] else None

    def to_metadata(self, meta: Mapping[str, Any]) -> dict[str, str]:
        """Return the rows for the next sealed write to `meta`."""
        write = f"{meta.get(meta_seal.WRITES, 0) + 1:016}"
        sums = checksum.with_fixed_size(meta_seal.BUCKETS, f"{write} {self.buckets.encode()}")
        return {CEILING: f"{self.ceiling} {write}", meta_seal.BUCKETS: sums}


def highest_promise(records: Mapping[bytes, bytes]) -> int:
    """Return the ceiling of these records. The engine's own, under the empty key, does not begin with a promise."""
    promising = [record for key, record in records.items() if key] if b"" in records else records.values()
    return blanks.promise_of(max(promising, default=b""))


def read_ceiling(meta: Mapping[str, Any]) -> int | None:
    """Return the stored ceiling, or None if it is unknown."""
    return int(meta[CEILING].split()[0]) if meta.get(CEILING) and meta_seal.is_sealed(meta) else None


def count_replicas(membership: Membership, metadata: Mapping[str, str]) -> int:
    """Return the fewest replicas that a key has, according to a node's storage."""
    if REPLICAS in metadata:
        return int(metadata[REPLICAS])
    return fewest_replicas(ClusterMap.decode(membership.first_map)) if membership.pinned else len(membership.nodes)


def fewest_replicas(cluster_map: ClusterMap) -> int:
    """Return the size of the map's smallest replica set."""
    return min([min(len(each.old), len(each.new)) for each in cluster_map.ranges])


def can_repair_blanks(mode: str, membership: Membership, metadata: Mapping[str, str]) -> bool:
    """Whether a node's peers understand blanks, and are enough to repair them. `metadata` is `Storage.metadata`."""
    return (
        mode == "paxos"
        and features.RECORD_REPAIR in metadata.get("features", "").split()
        and count_replicas(membership, metadata) >= REPLICAS_MIN
    )


def is_needed(meta: Mapping[str, Any]) -> bool:
    """Whether a database may ever have blanks. Otherwise a summary would only add pages that can be damaged."""
    metadata = schema.section(meta, schema.METADATA_PREFIX)
    return meta["mode"] == "paxos" and count_replicas(Membership.from_metadata(meta), metadata) >= REPLICAS_MIN


def allows_blanks(meta: Mapping[str, Any]) -> bool:
    """Whether a damaged row may become a blank in the database that has these `meta` rows."""
    metadata = schema.section(meta, schema.METADATA_PREFIX)
    return read_ceiling(meta) is not None and can_repair_blanks(meta["mode"], Membership.from_metadata(meta), metadata)
