"""Measures a follower's apply lag in seconds. Entries vary too much in size to be a useful unit.

A follower replies to a write when it applies it, so writes forwarded while it lags time out with an unknown outcome.
"""

from typing import Final

_NEVER: Final = float("-inf")


class Lag:
    """Samples one index at a time, from when it is known to be committed until it is applied."""

    def __init__(self, lag_s: float) -> None:
        self._lag_s = lag_s
        self._timed = 0
        self._timed_since = _NEVER
        self._in_time_at = _NEVER
        """Time at which a sample last finished within `lag_s`."""
        self.is_late = False
        """Whether a sample has exceeded `lag_s` since then."""

    def observe(self, committed: int, applied: int, now: float) -> None:
        """Update the sample with the leader's commit index and the local applied index."""
        is_overdue = now - self._timed_since > self._lag_s
        if applied < self._timed:
            self.is_late = self.is_late or is_overdue
            return
        if applied >= committed or not is_overdue:
            self._in_time_at, self.is_late = now, False
        self._timed, self._timed_since = committed, now

    def keeps_up(self, now: float) -> bool:
        """Whether a recent sample finished in time. This and `is_late` are both false until the first sample."""
        return now - self._in_time_at <= self._lag_s

    def leader_changed(self) -> None:
        """Discard the current sample, so that time without a leader does not count as lag."""
        self._timed, self._timed_since, self.is_late = 0, _NEVER, False
