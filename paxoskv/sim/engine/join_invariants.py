"""The invariant on registers that a new replica copies (sharding.md, M5).

An illegal vote shows in a client history only if two reads reach two particular quorums before the key is written
again. Random schedules almost never arrange that, so each copy is checked when it is made.
"""

from collections import defaultdict
from collections.abc import Sequence

from paxoskv.core.cluster.quorum import majority
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Message, Proposals, SyncPage


class JoinInvariants:
    """Checks each copied register against the journal entries of all nodes."""

    def __init__(self) -> None:
        self._recipients: dict[tuple[bytes, int], set[int]] = defaultdict(set)
        """By key and version: the nodes that have journaled it, a superset of those that accepted it."""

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
                    self._recipients[key, version].add(engine.node)

    def _check_copy(self, engine: PaxosEngine, key: bytes, version: int) -> None:
        recipients = self._recipients[key, version]
        assert len(recipients) >= majority(engine.context.placement.replicas(key).old), (
            f"(M5) node {engine.node} copies version {version} of {key!r}, which no quorum has accepted"
        )
