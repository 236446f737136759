"""Settings, timers and state shared by the components of one Raft engine."""

import random
from dataclasses import dataclass
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum, majority
from paxoskv.core.context import EngineContext
from paxoskv.core.engine import Event
from paxoskv.core.limits import ELECTION_S_DEFAULT, Capacity, Flow
from paxoskv.raft.messages import Message

_BACKOFF_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Timing:
    """Timeouts in seconds. They affect only liveness, unless lease reads are enabled."""

    heartbeat_s: float = 0.050
    election_s: float = ELECTION_S_DEFAULT
    """Election timeout. A follower campaigns after one to two timeouts of silence, and a leader steps down after one
    without a majority. A node refuses votes for this long after hearing from a leader (9.6, 4.2.3)."""
    resend_s: float = 0.500
    """Retransmission timeout for read index requests."""
    resend_large_s: float = 2.000
    """Initial retransmission timeout for forwarded batches and snapshot chunks."""
    transit_s_max: float = 120.0
    """Maximum time a large message is assumed to be in flight before its retransmission timeout starts."""
    disk_timeout_s: float = 1.000
    """A leader transfers leadership when its disk makes no progress for this long."""
    lag_s: float = 2.000
    """A follower rejects client requests when applying a committed entry takes longer than this."""
    purge_s: float = 10.0
    """Interval between checkpoint reports to peers, and the maximum time a tombstone waits for a checkpoint."""
    handover_s: float = 10.0
    """How long a move waits for a sign of life from a node that it removes, if another node is missing (L19)."""
    clock_drift: float = 0.1
    """Maximum relative difference between clock rates. Used only for leases (6.4.1)."""

    @classmethod
    def for_election_timeout(cls, election_s: float) -> Timing:
        """Shorten the heartbeat with the timeout. It is never lengthened, because every other timer is checked then."""
        default = cls()
        return cls(min(default.heartbeat_s, default.heartbeat_s * election_s / default.election_s), election_s)


class ResendTimer:
    """Retransmission timer with exponential backoff.

    Connections drop data only when they break or stall. A late reply usually means a congested link, which
    retransmission makes worse.
    """

    __slots__ = ("_at", "_least_s", "_seconds")

    def __init__(self, seconds: float) -> None:
        self._least_s = self._seconds = seconds
        self._at = float("-inf")

    def reset(self, now: float) -> None:
        """Reset the backoff after a reply."""
        self._seconds = self._least_s
        self._at = now

    def is_due(self, asked_at: float, now: float) -> bool:
        """Return whether to retransmit now, and if so double the timeout."""
        if now < max(asked_at, self._at) + self._seconds:
            return False
        self._seconds = min(2 * self._seconds, _BACKOFF_MAX * self._least_s)
        return True


class Transit:
    """Tracks whether a large message is still in flight. Links are FIFO, so a reply to a later probe rules that out."""

    __slots__ = ("ends_at", "probe", "sent_at")

    def __init__(self, now: float, probe: int, timing: Timing) -> None:
        self.sent_at = now
        self.probe = probe
        """Number of the last probe sent before the message."""
        self.ends_at = now + timing.transit_s_max

    def answered(self, probe: int, now: float) -> None:
        """Record the reply to a probe."""
        if probe > self.probe and now < self.ends_at:
            self.ends_at = now

    def extend(self, now: float, timing: Timing) -> None:
        """Restart the time limit, because the recipient reports that a large message is still arriving."""
        if now < self.ends_at:
            self.ends_at = now + timing.transit_s_max

    def is_in_doubt(self, now: float, timing: Timing) -> bool:
        """Whether the message has been in flight long enough to send a probe."""
        return self.sent_at + timing.resend_s <= now < self.ends_at


class Context(EngineContext[Message]):
    """Adds peers, settings and process pause detection to the common engine context."""

    def __init__(
        self, node: int, first_map: ClusterMap, rng: random.Random, timing: Timing, flow: Flow, capacity: Capacity
    ) -> None:
        super().__init__(node, rng, capacity, majority(first_map.ids))
        self.map = first_map
        """The newest map known to be committed. `membership` maintains this and the next four fields."""
        self.peers = tuple([peer for peer in first_map.ids if peer != node])
        self.voters = ReplicaSet(() if first_map.epoch else first_map.ids)
        """Empty on a new member until its log has a configuration."""
        self.is_member = True
        self.is_electable = node in self.voters.nodes
        self.timing = timing
        self.flow = flow
        self.leader = 0
        """Copy of `Election.leader`."""
        self.events: tuple[Event, ...] = ()
        """Log events of the current iteration."""
        self.began_at = float("-inf")
        """Time at which this engine started."""
        self.resumed_at = float("-inf")
        """Time at which the process last resumed from a pause. Silence before then does not indicate a failed peer."""

    def reaches_quorum(self) -> bool:
        return is_quorum(self.voters, {self.node, *self.up})

    @property
    def has_lost_quorum(self) -> bool:
        """Whether neither a quorum nor the leader is reachable. A follower needs only the leader."""
        return super().has_lost_quorum and self.leader not in self.up

    def note(self, name: str, **fields: int) -> None:
        """Emit a log event."""
        self.events += (Event(name, fields),)

    def advance(self, now: float) -> None:
        """Set the time."""
        if self.began_at == float("-inf"):
            self.began_at = now
        # Ticks occur at least once per heartbeat, so a longer gap means that the process was paused.
        if now - self.now > 4 * self.timing.heartbeat_s:
            self.resumed_at = now
        self.now = now
