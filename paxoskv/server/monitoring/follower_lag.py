"""Finds the Raft followers that are catching up. A write that needs one of them waits until it has caught up."""

from collections import deque
from typing import Any, Final

# Samples are taken twice a second, so a follower may be up to two seconds behind.
_SAMPLES: Final = 4


class FollowerLag:
    """Compares the followers' logs with an earlier commit index. Entries vary too much in size to be a useful unit."""

    def __init__(self) -> None:
        # Followers keep samples too, so that a new leader can judge at once.
        self._committed: deque[int] = deque(maxlen=_SAMPLES)

    def sample(self, raft: dict[str, Any]) -> None:
        """Record the `raft` section of the engine's status."""
        self._committed.append(raft["commit_index"])

    def find_lagging(self, raft: dict[str, Any]) -> tuple[int, ...]:
        """Return the followers that lack entries from before the oldest sample. Only a leader has followers."""
        needed = self._committed[0] if self._committed else raft["commit_index"]
        return tuple([int(node) for node, follower in raft["followers"].items() if follower["match"] < needed])
