"""The state of quorum reads, which `reader` and `repair` share."""

from collections.abc import Sequence
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, Tally
from paxoskv.core.operations import Operation
from paxoskv.paxos.messages import Reads, StampedReads
from paxoskv.paxos.read.fastest_quorum import FastestQuorum

KEY_BYTES: Final = 16
"""Approximate message overhead per key."""


class PendingReads:
    """Keys to read from one replica set at the end of this iteration."""

    __slots__ = ("attempts", "bytes", "deadline", "is_stamped", "wanted")

    def __init__(self) -> None:
        self.wanted: dict[bytes, list[Operation]] = {}
        """The gets of each key, which share a read."""
        self.attempts: dict[bytes, int] = {}
        """Number of earlier attempts, for retried keys."""
        self.bytes = 0
        self.deadline = float("inf")
        self.is_stamped = False
        """Whether any of the gets is a `StampedGet`."""


class ReadBatch:
    """A `Reads` message in flight. `answers` holds each node's versions in the order of `keys`."""

    __slots__ = (
        "answers",
        "asks_for_bounds",
        "attempt",
        "attempts",
        "bounds",
        "deadline",
        "fastest",
        "floor",
        "found",
        "group",
        "is_stamped",
        "keys",
        "number",
        "own",
        "partial",
        "sent_at",
        "unasked",
        "wake",
        "wanted",
    )

    def __init__(
        self, number: int, group: ReplicaSet, pending: PendingReads, now: float, asks_for_bounds: bool
    ) -> None:
        self.number = number
        self.group = group
        self.keys = tuple(pending.wanted)
        self.wanted = list(pending.wanted.values())
        self.is_stamped = pending.is_stamped
        self.asks_for_bounds = asks_for_bounds and pending.is_stamped
        self.bounds: dict[bytes, tuple[int, int]] = {}
        """If `is_stamped`: the past and the future of each key, over all replicas that have reported no vote."""
        self.attempts = pending.attempts
        self.answers: dict[int, tuple[int, ...]] = {}
        self.own: list[bytes] = []
        """The registers of the versions that the local acceptor reported."""
        self.found: dict[bytes, tuple[int, bytes]] = {}
        """Local versions and registers, collected while the remaining records load."""
        self.floor = 0
        """The highest floor in the replies."""
        self.partial: dict[int, KeyRead | None] | None = None
        """Keys still unanswered after a quorum has replied, by index, with their read repair if started."""
        self.fastest: FastestQuorum | None = None
        """Set if only a quorum may have been asked, to learn from the replies."""
        self.unasked: Sequence[int] = ()
        """The replicas that are asked only if the others are late or disagree."""
        self.sent_at = now
        self.wake = 0.0
        self.attempt = 0
        self.deadline = pending.deadline

    def request(self, epoch: int) -> Reads:
        """Return the message for a replica."""
        if self.asks_for_bounds:
            return StampedReads(self.number, self.keys, epoch)
        return Reads(self.number, self.keys, epoch)

    def add_bounds(self, versions: Sequence[int], bounds: Sequence[tuple[int, int]]) -> None:
        """Record one replica's bounds for the keys whose version is 0.

        Any one replica may be the only one in this quorum that has seen a deletion (S1), or the only one that a later
        write needs (S2). So the loosest bounds count.
        """
        keys = [key for key, version in zip(self.keys, versions, strict=True) if not version]
        for key, (past, future) in zip(keys, bounds, strict=True):
            known_past, known_future = self.bounds.get(key, (past, future))
            self.bounds[key] = (max(past, known_past), min(future, known_future))


class KeyRead:
    """The state of one key's read repair."""

    __slots__ = (
        "asked",
        "batch",
        "done",
        "fetch",
        "fetched_at",
        "holders",
        "index",
        "key",
        "register",
        "source_due",
        "sources",
        "version",
        "wake",
    )

    def __init__(self, batch: ReadBatch, index: int) -> None:
        self.batch = batch
        self.index = index
        self.key = batch.keys[index]
        self.version = 0
        self.register: bytes | None = None
        self.holders = Tally(batch.group)
        """The replicas that have accepted `version`, or a later step of its ballot."""
        self.asked = 0
        """Bit set of the nodes that were sent a write-back."""
        self.fetch = 0
        """The number of the fetch in flight, or 0."""
        self.sources = 0
        """Bit set of the nodes that were asked for the register."""
        self.fetched_at = 0.0
        """When the last fetch was sent."""
        self.source_due = 0.0
        """When to start checking that the sources are responsive."""
        self.wake = 0.0
        self.done = False

    def nodes(self, bits: int) -> list[int]:
        """Return the replicas in a bit set."""
        return [node for node in self.batch.group.nodes if bits >> node & 1]
