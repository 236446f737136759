"""Recognizes a connection failure that repeats with every attempt, so that it is logged once."""

import re
from typing import Final

FAILURES_MAX: Final = 1000
# Much longer than the interval between a peer's attempts.
_QUIET_S: Final = 30.0
# The refusal of an outdated disk quotes a count that rises while the original runs.
_COMMITS: Final = re.compile(r"had \d+ commits|has \d+ now")


class Repeats:
    """The recent failures. A source may alternate between reasons, as when several processes share its address."""

    def __init__(self) -> None:
        self._seen_at: dict[tuple[str, int], float] = {}
        """By source and hash of the reason, which a peer can make long. The least recent comes first."""

    def record_failure(self, source: str, reason: str, now: float) -> bool:
        """Return True if the failure is new, or returns after a success or a quiet period."""
        key = source, hash(_COMMITS.sub("", reason))
        seen_at = self._seen_at.pop(key, None)
        self._seen_at[key] = now
        if len(self._seen_at) > FAILURES_MAX:
            del self._seen_at[next(iter(self._seen_at))]
        return seen_at is None or now - seen_at > _QUIET_S

    def record_success(self, source: str) -> None:
        """Forget a source's failures."""
        self._seen_at = {key: seen_at for key, seen_at in self._seen_at.items() if key[0] != source}
