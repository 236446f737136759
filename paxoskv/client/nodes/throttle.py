"""Keeps a client from sending what an overloaded cluster would only refuse.

Reading a request and refusing it costs a node about a third of what serving it does. At three times its capacity, it
would do little else. So once a node's refusal (`core.gate`) has failed a call, the client limits its calls in flight,
and fails further ones itself.

Each such refusal lowers the limit to the calls that are still in flight, and each result raises it a little. The limit
thus stays near what the node accepts. Resends and work that ends other work (Y3) are not limited.
"""

import math
from typing import Final

_LIMIT_MIN: Final = 16.0
"""A client with few calls in flight is left to the node, which lets it go first."""
_GROWTH_PER_RESULT: Final = 0.25
_LASTS_S: Final = 1.0
"""The limit lasts at least this long after a node's refusal."""
_QUIET_S: Final = 0.25
"""It then ends once it has failed no call for this long. Ending it during a spike would flood the node again."""


class Throttle:
    """One client's single-key reads, or its single-key writes, on one node."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._limit = 0.0

    def record_refusal(self, in_flight: int, now: float) -> None:
        """Record that a node's refusal has failed a call, while this many others were in flight there."""
        limit = float(in_flight) if now >= self._until else min(self._limit, float(in_flight))
        self._limit, self._until = max(limit, _LIMIT_MIN), now + _LASTS_S

    def record_results(self, count: int) -> None:
        """Record that the node has completed calls."""
        self._limit += count * _GROWTH_PER_RESULT

    def holds_back(self, in_flight: int, now: float) -> bool:
        """Return whether a new call must not be sent, which prolongs the limit."""
        if now >= self._until or in_flight < self._limit:
            return False
        self._until = max(self._until, now + _QUIET_S)
        return True
