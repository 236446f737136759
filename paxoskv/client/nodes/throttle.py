"""Keeps a client from sending what an overloaded cluster would only refuse.

Reading a request and refusing it costs a node about a third of what serving it does. At three times its capacity, it
would do little else. So once a node's refusal (`core.gate`) has failed a call, the client keeps only as many calls in
flight as have recently been completed within a *horizon*, and fails further ones itself.

By Little's law, that limit grows while calls take less than the horizon, and shrinks while they take longer. Resends
and work that ends other work (Y3) are not limited.

The limit can stay below what a healthy cluster needs: its latency may exceed the horizon, or calls of another class may
fill the connection. Only nodes know whether the overload goes on, so the limit widens once they have stopped refusing.
"""

import math
from typing import Final

_HORIZON_S: Final = 0.5
"""A node that sheds usually lets a request wait for half of this, and completes it in the other half."""
_LIMIT_MIN: Final = 16.0
"""A client with few calls in flight is left to the node, which lets it go first."""
_LASTS_S: Final = 1.0
"""The limit lasts at least this long after a node's refusal."""
_QUIET_S: Final = 0.25
"""It then ends once it has failed no call for this long. Ending it during a spike would flood the node again."""
_WIDENS_AFTER_S: Final = 4.0
"""After this long without a refusal, the limit doubles with each horizon. Shorter gaps occur during a spike, while
calls move between nodes."""


class Throttle:
    """One client's single-key reads, or its single-key writes, on one node."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._refused_at = -math.inf
        """When a node last refused a call, also one that was then repeated."""
        self._results = 0.0
        """The results up to `_counted_at`. Each one's weight decays with the horizon."""
        self._counted_at = 0.0

    def record_refusal(self, now: float) -> None:
        """Record that the node has refused a call, which takes back any widening of the limit."""
        self._refused_at = now

    def begin(self, now: float) -> None:
        """Apply the limit, because a node's refusal has failed a call."""
        self._until = now + _LASTS_S

    def record_results(self, count: int, now: float) -> None:
        """Record that the node has completed calls."""
        self._results, self._counted_at = self._recent_results(now) + count, now

    def holds_back(self, in_flight: int, now: float) -> bool:
        """Return whether a new call must not be sent, which prolongs the limit."""
        if now >= self._until:
            return False
        doublings = max(now - self._refused_at - _WIDENS_AFTER_S, 0.0) / _HORIZON_S
        if in_flight * 0.5**doublings < _LIMIT_MIN + self._recent_results(now):
            return False
        self._until = max(self._until, now + _QUIET_S)
        return True

    def follow(self, other: Throttle) -> None:
        """Apply the limit for as long as another replica's. All are as busy, and calls move when one seems slow."""
        self._until = max(self._until, other._until)
        self._refused_at = max(self._refused_at, other._refused_at)

    def _recent_results(self, now: float) -> float:
        return self._results * math.exp(min(self._counted_at - now, 0.0) / _HORIZON_S)
