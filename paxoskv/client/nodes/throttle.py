"""Keeps a client from sending what an overloaded node would only refuse.

Reading a request and refusing it costs a node about a third of what serving it does. At three times its capacity, it
would do little else. So once a node has refused a call for lack of capacity (`core.gate`), the client sends it only a
little more than it completes, and fails the other calls itself. This is the adaptive throttling of Google's SRE book.

Each new call takes a token, and each result earns slightly more than one. The calls in flight thus grow until the node
refuses some, whose tokens are lost. Resends and work that ends other work (Y3) need no token.
"""

import math
from typing import Final

_TOKENS_FIRST: Final = 16.0
"""A client with few calls in flight is left to the node, which lets it go first."""
_TOKENS_PER_RESULT: Final = 1.25
_TOKENS_PER_S: Final = 10.0
"""A client that has lost all its tokens must still find out when the overload has ended."""
_LASTS_S: Final = 1.0
"""Throttling ends when neither the node nor the client has refused a call for this long."""


class Throttle:
    """One client's single-key reads, or its single-key writes, on one node."""

    def __init__(self) -> None:
        self.until = -math.inf
        """Calls need a token until this time."""
        self._tokens = 0.0
        self._refilled_at = 0.0

    def record_refusal(self, now: float) -> None:
        """Record that the node has refused a call for lack of capacity."""
        if now >= self.until:
            self._tokens, self._refilled_at = _TOKENS_FIRST, now
        self.until = now + _LASTS_S

    def record_results(self, count: int) -> None:
        """Record that the node has completed calls."""
        self._tokens += count * _TOKENS_PER_RESULT

    def try_send(self, now: float) -> bool:
        """Return whether a new call may be sent, and count it if so."""
        if now >= self.until:
            return True
        self._tokens, self._refilled_at = self._tokens + (now - self._refilled_at) * _TOKENS_PER_S, now
        if self._tokens < 1:
            self.until = now + _LASTS_S
            return False
        self._tokens -= 1
        return True
