"""Step 2: the probes of one connection, and how long they show a transfer to have taken.

Probes are answered in the order in which they were sent, so an answer completes all earlier ones.
"""

import math
from collections import deque
from collections.abc import Sequence, Sized
from typing import Final, Protocol

SLACK_S_MAX: Final = 2.0
"""The longest gap that a transfer may have. It bounds the wait for a node that fails late in a long transfer.
Test: test_a_long_upload_survives_a_gap_but_soon_leaves_a_failed_node"""


class ConnectionView(Protocol):
    """What a connection has seen. `Connection` explains the fields. The policy sets only `heard` and `is_silent`."""

    verified: bool
    leaving: bool
    closed: bool
    is_silent: bool
    heard: bool
    heard_at: float
    answered_at: float
    transferred_at: float
    probes: Probes

    @property
    def in_flight(self) -> Sized: ...
    @property
    def has_pending(self) -> bool: ...
    @property
    def incoming_bytes(self) -> int: ...
    def has_answered_before(self, identifier: int) -> bool: ...
    def time_ms(self, now: float) -> int: ...


class Probe:
    """One PING. It may also ask whether the node's queues for some keys are moving."""

    __slots__ = ("answered_at", "identifier", "is_replicating", "moved_at", "sent_at")

    def __init__(self, identifier: int, now: float) -> None:
        self.identifier = identifier
        self.sent_at = now
        self.answered_at: float | None = None
        self.is_replicating = False
        """Whether the node has said that it is still exchanging large messages with its peers."""
        self.moved_at: dict[bytes, float] = {}
        """For each key that the probe asks about: when the key's queue last moved, or minus infinity without one."""


class Probes:
    """The probes of one connection."""

    def __init__(self) -> None:
        self.unanswered: deque[Probe] = deque()
        self.round_trip_s = 0.0
        """The connection's shortest round-trip time so far, from the handshake or a probe."""
        self._replicating_since = self._replicating_at = -math.inf
        """The start and end of the latest period in which the node's answers have reported transfers to its peers."""

    def record_answer(
        self, identifier: object, idle_ms: Sequence[int | None], now: float, is_replicating: bool = False
    ) -> None:
        """Complete a probe and all earlier ones. `idle_ms` has the time since each key's queue last moved."""
        if not any(probe.identifier == identifier for probe in self.unanswered):
            return
        while True:
            probe = self.unanswered.popleft()
            probe.answered_at = now
            if probe.identifier == identifier:
                break
        probe.is_replicating = is_replicating
        if is_replicating:
            if probe.sent_at > self._replicating_at + SLACK_S_MAX:
                self._replicating_since = probe.sent_at
            self._replicating_at = now
        # A node reports transfers only to a probe with keys, so no other answer shows that they have ended.
        elif probe.moved_at:
            self._replicating_since = self._replicating_at = -math.inf
        self.round_trip_s = min(self.round_trip_s, now - probe.sent_at)
        for key, idle in zip(list(probe.moved_at), idle_ms, strict=False):
            probe.moved_at[key] = -math.inf if idle is None else now - self.round_trip_s - idle / 1000

    def held_s(self, probe: Probe, heard_at: float) -> float:
        """Return for how long a probe is known to have waited behind other data."""
        until = heard_at if probe.answered_at is None else probe.answered_at
        return max(until - probe.sent_at - self.round_trip_s, 0.0)

    def slack_s(self, heard_at: float) -> float:
        """Return the gap that the current transfer may have without counting as silence.

        A thin link loses packets and stalls. The slack grows with the time that the transfer has taken so far, because
        starting again on another node would cost as much.
        """
        if not self.unanswered:
            return 0.0
        oldest = self.unanswered[0]
        held_s = self.held_s(oldest, heard_at)
        # The probe's answer may be delayed by the node's recent transfers to its peers, if they share a network link.
        if oldest.sent_at < self._replicating_at + SLACK_S_MAX:
            held_s = max(held_s, self._replicating_at - self._replicating_since)
        return min(held_s, SLACK_S_MAX)

    def backlog_s(self, now: float) -> float:
        """Return by how much the oldest unanswered probe has waited longer than two round trips."""
        return now - self.unanswered[0].sent_at - 2 * self.round_trip_s if self.unanswered else 0.0
