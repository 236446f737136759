"""Probes, which tell a slow connection from a dead one.

A node answers a probe as soon as it reads it, and both directions of a connection keep their order. So:

- If the probe is answered, the node has all earlier requests, and their replies are not on the way.
- If other bytes arrive instead, the probe is behind a transfer that is making progress. A node sends receipts while a
  request arrives slowly, so this holds for uploads too.
- If nothing arrives, the node or the path may have failed.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Final

SLACK_S_MAX: Final = 2.0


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
        """For each key that it asks about: when its queue last moved, or minus infinity if there is none."""


class Probes:
    """The probes of one connection. Times are the event loop's."""

    def __init__(self) -> None:
        self.unanswered: deque[Probe] = deque()
        self.round_trip_s = 0.0
        """The shortest round trip, starting with the handshake's."""
        self._replicating_since = self._replicating_at = -math.inf
        """The first and the latest of the recent answers that have reported transfers to peers."""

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
        elif probe.moved_at:  # Only a probe with keys is told about transfers, so only its answer can end them.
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

        A thin link loses packets and stalls. Starting again would cost as long as the transfer has taken so far.
        """
        if not self.unanswered:
            return 0.0
        oldest = self.unanswered[0]
        held_s = self.held_s(oldest, heard_at)
        if oldest.sent_at < self._replicating_at + SLACK_S_MAX:  # The answer may share a link with those transfers.
            held_s = max(held_s, self._replicating_at - self._replicating_since)
        return min(held_s, SLACK_S_MAX)

    def backlog_s(self, now: float) -> float:
        """Return by how much the answer to the oldest probe is overdue."""
        return now - self.unanswered[0].sent_at - 2 * self.round_trip_s if self.unanswered else 0.0
