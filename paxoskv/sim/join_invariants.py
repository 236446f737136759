"""Invariants on the votes of a node that joined with a new disk (protocol.md section 7).

An illegal vote shows in a client history only if two reads reach two particular quorums before the key is written
again. Random schedules almost never arrange that, so each vote is checked when it is cast.
"""

from collections import defaultdict
from collections.abc import Sequence

from paxoskv.cluster.quorum import majority
from paxoskv.paxos.ballot import ballot_of, round_of
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Message, Proposals, SyncPage


class JoinInvariants:
    """Checks (N4) and (N5) against the journal entries of all nodes."""

    def __init__(self) -> None:
        self._recipients: dict[tuple[bytes, int], set[int]] = defaultdict(set)
        """By key and version: the nodes that have journaled it, a superset of those that accepted it."""
        self._promised: dict[bytes, int] = {}
        """By key: the highest ballot that is known to have a quorum of promises."""
        self._inherited: dict[int, dict[bytes, int]] = {}
        """By new node: `_promised` at its first start."""

    def record_start(self, engine: PaxosEngine) -> None:
        """Note which promises bind a new node."""
        if engine.context.joining:
            self._inherited.setdefault(engine.node, dict(self._promised))

    def check(self, engine: PaxosEngine, journal: Sequence[Message]) -> None:
        """Check the journal entries of one engine iteration."""
        for message in journal:
            if isinstance(message, SyncPage):
                for key, version in zip(message.keys, message.versions, strict=True):
                    if version and message.epoch == engine.context.epoch:
                        self._check_copy(engine, key, version)
                    self._recipients[key, version].add(engine.node)
            elif isinstance(message, Proposals):
                for key, version in zip(message.accept_keys, message.accept_versions, strict=True):
                    self._check_accept(engine, key, version)

    def _check_copy(self, engine: PaxosEngine, key: bytes, version: int) -> None:
        recipients = self._recipients[key, version]
        assert len(recipients) >= majority(engine.context.placement.replicas(key).old), (
            f"(N4) node {engine.node} copies version {version} of {key!r}, which no quorum has accepted"
        )

    def _check_accept(self, engine: PaxosEngine, key: bytes, version: int) -> None:
        node, ballot = engine.node, ballot_of(version)
        if ballot < self._inherited.get(node, {}).get(key, 0) and node not in self._recipients[key, version]:
            record = engine.records.resident.get(key)
            assert record is None or record.accepted != version, (
                f"(N5) node {node} accepts version {version} of {key!r} below a ballot promised before it joined"
            )
        self._recipients[key, version].add(node)
        if round_of(ballot):  # An initial ballot needs no promises.
            self._promised[key] = max(self._promised.get(key, 0), ballot)
