"""Reads that find an expired value. Each must get the value's deletion chosen before it may answer (B8).

A read whose proposal is preempted starts over as a quorum read, and may find the same expired version. It then backs
off and reads once more before it proposes again, so that readers on several nodes do not preempt each other forever.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from paxoskv.core.operations import Operation
from paxoskv.paxos.context import Context

# How long to remember an expired key, in multiples of the maximum backoff.
_REMEMBER_BACKOFFS: Final = 4


class _Expired(NamedTuple):
    """What this node has done about one key's expired value."""

    proposals: int
    may_propose: bool
    """False from a proposal until a read of the key has backed off."""
    updated_at: float
    version: int


_UNSEEN: Final = _Expired(proposals=0, may_propose=True, updated_at=0.0, version=0)


class ExpiredReads:
    """`propose_read` runs a get through the proposer, and `read_again` as a quorum read."""

    def __init__(
        self, context: Context, propose_read: Callable[[Operation], None], read_again: Callable[[Operation], None]
    ) -> None:
        self.pausing: list[tuple[float, Operation]] = []
        """The reads that are backing off, with the time at which they resume."""
        self._context = context
        self._propose_read = propose_read
        self._read_again = read_again
        self._expired: dict[bytes, _Expired] = {}
        """Recently expired keys, least recently updated first."""

    def propose(self, gets: list[Operation], version: int) -> None:
        """Propose the deletion of the expired version that these gets have found, or back off first."""
        context = self._context
        for operation in [get for get in gets if not get.done]:
            known = self._expired.pop(operation.key, _UNSEEN)
            if known.version != version:
                known = _UNSEEN
            proposals = known.proposals + 1 if known.may_propose else known.proposals
            self._expired[operation.key] = _Expired(proposals, False, context.now, version)
            if known.may_propose:
                self._propose_read(operation)
                continue
            timing = context.timing
            ceiling = max(timing.backoff_s_min, context.round_trip_s) * 2.0 ** min(proposals, 10)
            wake = context.now + context.rng.uniform(0, min(ceiling, timing.backoff_s_max))
            self.pausing.append((wake, operation))
            context.wake_by(wake)

    def tick(self) -> None:
        """Resume the reads whose backoff or deadline has passed, and forget old keys."""
        context = self._context
        now = context.now
        if self.pausing:
            pausing, self.pausing = self.pausing, []
            for wake, operation in pausing:
                if wake > now and operation.deadline > now:
                    self.pausing.append((wake, operation))
                    context.wake_by(wake)
                else:
                    known = self._expired.pop(operation.key, _UNSEEN)
                    self._expired[operation.key] = _Expired(known.proposals, True, now, known.version)
                    self._read_again(operation)
        while self._expired:
            key, oldest = next(iter(self._expired.items()))
            if oldest.updated_at >= now - _REMEMBER_BACKOFFS * context.timing.backoff_s_max:
                return
            del self._expired[key]
