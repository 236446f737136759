"""Operation counts in 10 ms bins, fine enough to show a failover."""

from itertools import zip_longest
from typing import Any, Final

BIN_S: Final = 0.01


class Timeline:
    """Counts of successes and errors by reply time, relative to the start of the measurement."""

    __slots__ = ("errors", "failed", "ok", "slowest_ms")

    def __init__(self) -> None:
        self.ok: list[int] = []
        self.errors: list[int] = []
        self.slowest_ms: list[float] = []
        """The slowest successful call that began in each bin, or 0 if none. Only the client's open loop has this."""
        self.failed: list[int] = []
        """The failed calls that began in each bin, likewise."""

    def note(self, seconds: float, succeeded: bool) -> None:
        """Count one answer."""
        index = int(seconds / BIN_S)
        missing = index + 1 - len(self.ok)
        if missing > 0:
            # Keep both lists the same length.
            self.ok.extend([0] * missing)
            self.errors.extend([0] * missing)
        bins = self.ok if succeeded else self.errors
        bins[index] += 1

    def note_by_start(self, began_s: float, latency_s: float, succeeded: bool) -> None:
        """Record a call under the time at which it was due."""
        index = int(began_s / BIN_S)
        missing = index + 1 - len(self.failed)
        self.slowest_ms.extend([0.0] * missing)
        self.failed.extend([0] * missing)
        if succeeded:
            self.slowest_ms[index] = max(self.slowest_ms[index], latency_s * 1000)
        else:
            self.failed[index] += 1

    def merge(self, other: Timeline) -> None:
        """Add another process's counts for the same interval."""
        self.ok = list(map(sum, zip_longest(self.ok, other.ok, fillvalue=0)))
        self.errors = list(map(sum, zip_longest(self.errors, other.errors, fillvalue=0)))
        self.failed = list(map(sum, zip_longest(self.failed, other.failed, fillvalue=0)))
        self.slowest_ms = list(map(max, zip_longest(self.slowest_ms, other.slowest_ms, fillvalue=0.0)))

    def to_json(self) -> dict[str, Any]:
        """Return the timeline of ``paxoskv bench --timeline --json``."""
        by_start = {"slowest_ms": [round(each, 2) for each in self.slowest_ms], "failed": self.failed}
        return {"bin_ms": BIN_S * 1000, "ok": self.ok, "errors": self.errors, **(by_start if self.failed else {})}
