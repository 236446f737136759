"""Distinguishes failed peers from slow disks and busy links. Its verdicts affect only liveness.

Silence proves nothing, since a peer may be waiting for its disk. The detector therefore pings with an empty `Reads`,
which needs no disk. Pings are sent on demand, as a side effect of the queries below.
"""

from dataclasses import dataclass
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Reads

_NEVER: Final = float("-inf")


@dataclass(slots=True)
class _QueuedPing:
    """A ping whose reply shows that earlier frames have left the link."""

    number: int
    first_sent_at: float
    sent_at: float = _NEVER
    answered_at: float = float("inf")


class FailureDetector:
    """Tracks the responsiveness of each peer."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.last_heard: dict[int, float] = {}
        """When each peer last sent anything other than `KeepAlive`."""
        self._pinged_at: dict[int, float] = {}
        self.busy_at: dict[int, float] = {}
        """When a large frame was last in transit to or from each peer."""
        self._cleared: dict[int, float] = {}
        """By peer: everything sent before this time has been answered or lost."""
        self._probes: dict[int, _QueuedPing] = {}

    def is_unresponsive(self, peer: int, is_large: bool) -> bool:
        """Whether the peer is disconnected or has missed a ping.

        For a large request, a large frame in transit counts as a sign of life. Small requests do better to avoid such a
        peer.
        """
        if peer not in self._context.up:
            return True
        last_heard = self.last_heard.get(peer, _NEVER)
        if is_large:
            last_heard = max(last_heard, self.busy_at.get(peer, _NEVER))
        if self._context.now - last_heard <= self._context.timeout(self._context.timing.ping_after_s):
            return False
        if self._pinged_at.get(peer, _NEVER) <= last_heard:
            self._pinged_at[peer] = self._context.now
            self._context.send(peer, Reads(self._context.next_batch(), ()))
        due = self._pinged_at[peer] + self._context.timeout(self._context.timing.ping_timeout_s)
        if self._context.now < due:
            self._context.wake_by(due)
        return self._context.now >= due

    def is_busy(self, peer: int) -> bool:
        """Whether a large frame was recently in transit to or from the peer."""
        return self.busy_at.get(peer, _NEVER) >= self._overdue_before

    def is_in_transit(self, peer: int, sent_at: float, is_large: bool = False) -> bool:
        """Whether a message or its reply may be delayed by a large frame, so that resending would not help.

        A probe follows the message to find out whether it was lost after all. A large message is in transit until the
        probe has overtaken it, because on a thin link the reports of a busy link come late and far apart.
        """
        self._end_probe(peer)
        is_busy = self.is_busy(peer)
        if not (is_busy or is_large) or sent_at < self._cleared.get(peer, _NEVER) or peer not in self._context.up:
            return False
        probe = self._probe(peer)
        is_overtaken = sent_at < probe.first_sent_at and probe.answered_at <= self._context.now
        # A message that was seen to arrive slowly was probably not lost, so its reply gets time for a commit.
        return is_busy or not is_overtaken or self.busy_at.get(peer, _NEVER) >= sent_at

    def peer_up(self, peer: int) -> None:
        """Record that a peer is reachable. If it was not, nothing that was sent so far is known to be in transit."""
        self.last_heard[peer] = self._context.now
        if peer not in self._context.up:
            self._cleared[peer] = self._context.now
            self._probes.pop(peer, None)

    def is_backlogged(self, peer: int, group: ReplicaSet) -> bool:
        """Whether the peer's probe is overdue while a quorum answered theirs in under half the time."""
        probes: dict[int, _QueuedPing] = {}
        for node in group.nodes:
            if node in self._context.up:
                self._end_probe(node)
                probes[node] = self._probe(node)
        late = probes.pop(peer, None)
        if late is None or late.answered_at <= self._context.now or late.first_sent_at >= self._overdue_before:
            return False
        half_s = (self._context.now - late.first_sent_at) / 2
        prompt = [node for node, probe in probes.items() if probe.answered_at - probe.first_sent_at < half_s]
        return is_quorum(group, [self._context.node, *prompt])

    @property
    def _overdue_before(self) -> float:
        """Messages sent before this time should have been answered."""
        return self._context.now - self._context.timeout(self._context.timing.resend_s)

    def _probe(self, peer: int) -> _QueuedPing:
        """Return the peer's current probe, sending or resending it as needed."""
        probe = self._probes.get(peer)
        if probe is None:
            probe = self._probes[peer] = _QueuedPing(self._context.next_batch(), self._context.now)
        if probe.sent_at < self._overdue_before and probe.answered_at > self._context.now:
            probe.sent_at = self._context.now
            self._context.send(peer, Reads(probe.number, ()))
        return probe

    def _end_probe(self, peer: int) -> None:
        probe = self._probes.get(peer)
        if probe is None:
            return
        # The reply needs no commit, so allow time for replies that do.
        if probe.answered_at < self._overdue_before:
            self._cleared[peer] = self._probes.pop(peer).first_sent_at
        elif probe.answered_at > self._context.now and self._context.was_paused_since(probe.first_sent_at):
            del self._probes[peer]

    def on_pong(self, peer: int, number: int) -> None:
        """Record the reply to a ping."""
        probe = self._probes.get(peer)
        if probe is not None and probe.number == number:
            probe.answered_at = min(probe.answered_at, self._context.now)
