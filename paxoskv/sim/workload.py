"""Random workloads for the simulator and `paxoskv verify`.

Written values are unique, so the checker can tell which write a read observed.
"""

import random
from collections.abc import Callable
from typing import Final

from paxoskv.core import operations
from paxoskv.core.operations import Argument

# Relative weights of the write operations in each workload.
MIXES: Final[dict[str, dict[int, int]]] = {
    "mixed": {
        operations.PUT: 3,
        operations.DELETE: 2,
        operations.CAS: 2,
        operations.INCR: 3,
        operations.APPEND: 1,
        operations.SWAP: 2,
    },
    "register": {operations.PUT: 4, operations.DELETE: 1, operations.CAS: 3, operations.SWAP: 2},
    "counter": {operations.INCR: 1},
    "append": {operations.APPEND: 1},
    "contended": {operations.CAS: 3, operations.INCR: 3, operations.SWAP: 1, operations.PUT: 1},
    "churn": {operations.PUT: 3, operations.DELETE: 4, operations.INCR: 3},
    "append-delete": {operations.APPEND: 5, operations.DELETE: 2, operations.PUT: 1},
}
DRAWN_MIXES: Final = ("mixed", "register", "counter", "append", "contended", "churn")
"""The mixes that any run may draw. Every recorded seed depends on this list."""

Request = tuple[int, bytes, Argument, Argument]
"""(kind, key, argument, condition), as in `core.operations.Operation`."""


def key_names(count: int) -> list[bytes]:
    """Return `count` key names."""
    return [b"%c" % (97 + index) if count <= 26 else b"key%d" % index for index in range(count)]


class Workload:
    """Generates requests. Conditions use recently observed values and versions, some of them stale."""

    def __init__(self, name: str, keys: int, reads: float, hot: float, rng: random.Random, prefix: bytes = b"") -> None:
        """Create a workload whose write mix is `MIXES[name]` and whose keys start with `prefix`.

        `reads` is the fraction of gets. `hot` is the fraction of requests sent to the first key instead of a random
        one.
        """
        self.keys = [prefix + name for name in key_names(keys)]
        self._name = name
        self._reads = reads
        self._hot = hot
        self._rng = rng
        mix = MIXES[name]
        self._kinds = list(mix)
        self._weights = list(mix.values())
        self._written = 0
        self._seen: dict[bytes, list[tuple[bytes | None, int]]] = {key: [(None, 0)] for key in self.keys}
        self._draw: dict[int, Callable[[bytes], tuple[Argument, Argument]]] = {
            operations.PUT: lambda key: (self._value(), self._version(key)),
            operations.DELETE: lambda key: (None, self._version(key)),
            operations.CAS: lambda key: (self._value(), self.recent(key)[0]),
            operations.INCR: lambda key: (self._rng.choice((1, 1, 1, 7, -3)), None),
            operations.APPEND: lambda key: (self._value() + b";", None),
            operations.SWAP: lambda key: (self._value(), None),
        }

    def draw(self) -> Request:
        """Generate the next request."""
        rng = self._rng
        key = self.keys[0] if rng.random() < self._hot else rng.choice(self.keys)
        if rng.random() < self._reads:
            return operations.GET, key, None, None
        return self.draw_write(key)

    def draw_write(self, key: bytes) -> Request:
        """Generate a write of the workload's mix."""
        kind = self._rng.choices(self._kinds, self._weights)[0]
        argument, condition = self._draw[kind](key)
        return kind, key, argument, condition

    def write(self, key: bytes) -> Request:
        """Generate an unconditional write that is compatible with this workload's other operations."""
        kind = {"counter": operations.INCR, "append": operations.APPEND}.get(self._name, operations.SWAP)
        argument, condition = self._draw[kind](key)
        return kind, key, argument, condition

    def saw(self, key: bytes, value: bytes | None, version: int) -> None:
        """Record an observed value and version for use in later conditions."""
        seen = self._seen[key]
        seen.append((value, version))
        if len(seen) > 8:
            del seen[0]

    def _value(self) -> bytes:
        self._written += 1
        # Half the values are integers so that increments succeed. They are spaced apart to stay unique.
        return b"%d" % (self._written * 1000) if self._rng.random() < 0.5 else b"v%d" % self._written

    def recent(self, key: bytes) -> tuple[bytes | None, int]:
        """Return an observed value and version, usually the latest."""
        seen = self._seen[key]
        return seen[-1] if self._rng.random() < 0.8 else self._rng.choice(seen)

    def _version(self, key: bytes) -> int | None:
        return self.recent(key)[1] if self._rng.random() < 0.4 else None
