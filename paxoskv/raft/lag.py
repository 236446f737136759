"""How far a follower is behind, in seconds. Entries say little of that: one may hold a put, or thousands.

A follower answers a write when it applies it. What it hands the leader while it is far behind ends in doubt.
"""

from typing import Final

_NEVER: Final = float("-inf")


class Lag:
    """One index at a time is timed, from when it is known to be committed until it is applied."""

    def __init__(self) -> None:
        self.current_at = _NEVER
        """All that was known to be committed then is applied."""
        self.timed_since = _NEVER
        self._timed = 0

    def observe(self, committed: int, applied: int, now: float) -> None:
        """How the leader's log and the own records stand."""
        if applied >= self._timed:
            self.current_at = now if applied >= committed else self.timed_since
            self._timed, self.timed_since = committed, now

    def leader_changed(self) -> None:
        """The time without a leader is not held against the index that was timed."""
        self._timed, self.timed_since = 0, self.current_at
