"""Bounds: those that clients, nodes and peers of one cluster share, and those of one engine."""

from dataclasses import dataclass, field
from typing import Final

SLICE_BYTES: Final = 256 * 1024
"""Of the records that a checkpoint writes at a time; where they are large, these are fewer."""
HEAD_BYTES: Final = 42
"""So much of a record's beginning storage can tell without reading the rest. Both engines' records say there which
version a key has, whether it exists, and until when."""
VALUE_BYTES_CEILING: Final = 16 * 1024 * 1024
"""No cluster allows longer values. One of twice as much is all that may wait for a disk, which then seems to hang; and
a node says nothing while it copies that, for so long that Raft's leaders step down."""


@dataclass(frozen=True, slots=True)
class Limits:
    """All in bytes. Every node of a cluster must run with the same ones."""

    key_bytes_max: int = 1024
    value_bytes_max: int = 1024 * 1024

    @property
    def frame_bytes_max(self) -> int:
        """Length of the longest frame on either port: a cas of two largest values, or a full batch, and room."""
        return 2 * self.value_bytes_max + 1024 * 1024


@dataclass(frozen=True, slots=True)
class Retention:
    """Limits on one table of results of retryable writes. Safety does not depend on them."""

    age_ms: int = 5000
    entries: int = 512
    table_bytes: int = 16 * 1024


@dataclass(frozen=True, slots=True)
class Capacity:
    """How much of each thing one engine keeps, past which it refuses, forgets, or goes on in parts.

    Nobody else's business: what is right does not depend on it, and nodes of one cluster may differ in it.
    """

    operations: int = 65_536
    """Of clients, in flight; further ones are refused."""
    operation_bytes: int = 256 * 1024 * 1024
    """Of the values that come with them. Past it further ones are refused, too."""
    answer_bytes: int = 256 * 1024 * 1024
    """Of the values that clients have asked for and not taken yet. Past it gets are refused, the largest first."""
    backlog_bytes: int = 32 * 1024 * 1024
    """Journaled and not on disk. Past it nothing more is taken: this disk hangs, not others', and memory is finite."""
    excess_bytes: int = 64 * 1024 * 1024
    """The same where records that no checkpoint has written keep the cache so far, and an eighth, over its bound."""
    window_bytes: int = 8 * 1024 * 1024
    """Leaderless: of the large registers that clients' writes have on their way, and as much for gets; others wait."""
    parked_messages: int = 1024
    """Of peers, which wait for records from storage; further ones are dropped, as the network might have."""
    loads: int = 65_536
    """Leaderless: records that storage was asked for and has not brought; while a disk hangs no more are asked for."""
    repairs: int = 65_536
    """Keys that each peer is known to lack; what is not remembered, a later read finds."""
    tombstones: int = 1024
    """Leaderless: deleted keys that a node, as their home, finds before the first are forgotten."""
    timer_wheel_bytes: int = 32 * 1024 * 1024
    """Of the keys that are known to expire soon, and as much of deleted ones; the sweep finds the others."""
    unapplied_bytes: int = 64 * 1024 * 1024
    """Raft: committed, and waiting for records from storage. Past it nothing more is taken from the leader."""
    lag: int = 1024
    """Raft: entries that a node may be behind. Further behind it refuses its clients' operations, whose answers it
    would see late: they go to another node."""
    page_bytes: int = 256 * 1024
    """Of keys and values in a page of a scan, though never less than one key."""
    retention: Retention = field(default_factory=Retention)
    """Stored results of retryable writes. Raft replicas must apply the same limits."""
