"""Keeps a client from sending what an overloaded node would only refuse.

Reading a request and refusing it costs a node about a third of what serving it does. At three times its capacity, it
would do little else. So once a node's refusal (`core.gate`) has failed a call, the client limits its calls in flight on
that node, and fails further ones itself.

Each such refusal lowers the limit to the calls that are still in flight, and each result raises it a little. The limit
thus stays near what the node accepts. Resends and work that ends other work (Y3) are not limited.
"""

import math
from typing import Final

_LIMIT_MIN: Final = 16.0
"""A client with few calls in flight is left to the node, which lets it go first."""
_GROWTH_PER_RESULT: Final = 0.25
_LASTS_S: Final = 1.0
"""The limit ends this long after the last refusal. The client's own refusals do not count, or it might never end."""


class Throttle:
    """One client's single-key reads, or its single-key writes, on one node."""

    def __init__(self) -> None:
        self.until = -math.inf
        self._limit = 0.0

    def record_refusal(self, in_flight: int, now: float) -> None:
        """Record that the node's refusal has failed a call, while this many others were in flight there."""
        limit = float(in_flight) if now >= self.until else min(self._limit, float(in_flight))
        self._limit, self.until = max(limit, _LIMIT_MIN), now + _LASTS_S

    def record_results(self, count: int) -> None:
        """Record that the node has completed calls."""
        self._limit += count * _GROWTH_PER_RESULT

    def is_full(self, in_flight: int, now: float) -> bool:
        """Whether a new call must not be sent."""
        return now < self.until and in_flight >= self._limit
