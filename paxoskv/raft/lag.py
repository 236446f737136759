"""How far a follower is behind, in seconds. Entries say little of that: one may hold a put, or thousands.

A follower answers a write when it applies it. What it hands the leader while it is far behind ends in doubt.
"""

from typing import Final

_NEVER: Final = float("-inf")


class Lag:
    """One index at a time is timed, from when it is known to be committed until it is applied."""

    def __init__(self, lag_s: float) -> None:
        self._lag_s = lag_s
        self._timed = 0
        self._timed_since = _NEVER
        self._in_time_at = _NEVER
        """When one was last applied within `lag_s`."""
        self.is_late = False
        """One was seen to take longer since."""

    def observe(self, committed: int, applied: int, now: float) -> None:
        """How the leader's log and the own records stand."""
        is_overdue = now - self._timed_since > self._lag_s
        if applied < self._timed:
            self.is_late = self.is_late or is_overdue
            return
        if applied >= committed or not is_overdue:
            self._in_time_at, self.is_late = now, False
        self._timed, self._timed_since = committed, now

    def keeps_up(self, now: float) -> bool:
        """One was applied in time lately. After a start, neither this nor `is_late` holds until one has been timed."""
        return now - self._in_time_at <= self._lag_s

    def leader_changed(self) -> None:
        """The time without a leader is not held against the index that was timed."""
        self._timed, self._timed_since, self.is_late = 0, _NEVER, False
