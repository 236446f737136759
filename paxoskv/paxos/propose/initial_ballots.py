"""Initial ballots: a key's home node may skip phase 1 for the first write (protocol.md section 3)."""

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.records import Record


class InitialBallots:
    """Decides when an initial ballot is both safe and faster than phase 1.

    Nothing can be accepted below the initial ballot, so phase 1 has nothing to discover. Only the local disk can prove
    that the ballot is unused, so the local vote must be durable before any peer sees it. Otherwise a restarted node
    could propose a second register under the same version (A3, B16).
    """

    def __init__(self, context: Context, acceptor: Acceptor, durability: Durability) -> None:
        self._context = context
        self._acceptor = acceptor
        self._durability = durability
        self._mean_s = 0.0
        """Moving average of the commit latency of initial-ballot votes."""
        self._pause_until = 0.0

    def is_eligible(self, record: Record) -> bool:
        """Whether this node is the key's home and has never voted on it."""
        context = self._context
        return not record.promised and context.placement.home(record.key) == context.node

    def can_skip_prepare(self, group: ReplicaSet) -> bool:
        """Whether initial ballots are allowed and the local disk is fast enough.

        A quorum must also be reachable: a timeout after the local vote has an unknown outcome, while a failed Prepare
        is a definite error.
        """
        context = self._context
        if self._acceptor.floor or context.floor_ballot:
            return False  # A key without a record may have been written and collected.
        if not context.founding or context.joining or context.epoch:
            return False
        return is_quorum(group, context.up | {context.node}) and self._is_disk_fast(self.needs_local_vote(group))

    def needs_local_vote(self, group: ReplicaSet) -> bool:
        """Whether the reachable peers alone are too few for a quorum."""
        return not is_quorum(group, self._context.up)

    def _is_disk_fast(self, needs_local_vote: bool) -> bool:
        """Whether the local disk beats a round trip or, if its vote is needed anyway, is not hanging."""
        context = self._context
        lag_s = context.now - self._durability.uncommitted_since
        if needs_local_vote:
            return lag_s <= context.timing.resend_s
        return self._pause_until <= context.now and lag_s <= context.timing.local_first_lag_s

    def record_commit_latency(self, since: float) -> None:
        """Update the average, and suspend initial ballots if phase 1 would be faster."""
        context = self._context
        if context.was_paused_since(since):
            return
        self._mean_s += (context.now - since - self._mean_s) * 0.05
        if self._mean_s > max(2 * context.round_trip_s, context.timing.local_first_lag_s):
            self._mean_s = 0.0
            self._pause_until = context.now + context.timing.local_first_pause_s
