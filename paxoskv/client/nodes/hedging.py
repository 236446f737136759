"""When a slow request gets a second copy on another node, and how many such copies are allowed."""

from typing import Final

# Classes of request, which have separate latency estimates.
WRITE: Final = 0
READ: Final = 1
SCAN: Final = 2
TRANSACTION: Final = 3

SMALL_BYTES: Final = 4096
"""Larger requests are slow on every node. They are not sampled, and get time for each byte."""
_BYTE_S: Final = 2e-7
FEW_KEYS: Final = 16
"""Likewise, a transaction with more keys gets KEY_S for each."""
KEY_S: Final = 0.001
SAMPLE_EVERY: Final = 8

_DELAYS_S_MIN: Final = (0.025, 0.025, 0.25, 0.025)
# The estimate before any reply, high enough not to hedge every first call across regions.
_LATENCY_S_FIRST: Final = 0.05
# Enough for an application's calls in flight when a node fails. Under sustained overload, hedges add at most
# _HEDGES_PER_REPLY to the load, plus a trickle that lets a stalled client recover. Hedges away from a stuck
# node need no token (see `Health.is_stuck`).
_BURST: Final = 512.0
_HEDGES_PER_REPLY: Final = 0.05
_HEDGES_PER_S: Final = 10.0


def transfer_s(size: int) -> float:
    """Return how much longer than others a request or reply of this many bytes may take on a good network."""
    return _BYTE_S * size if size > SMALL_BYTES else 0.0


class Hedging:
    """One client's latency estimates, computed like TCP's retransmission timeout, and its token bucket."""

    def __init__(self) -> None:
        self.delays_s = [max(2 * _LATENCY_S_FIRST, least) for least in _DELAYS_S_MIN]
        """By class: how long to wait before hedging."""
        self.replies = 0
        """Successful replies so far."""
        self.fastest_s = 0.0
        """The lowest latency of any class, which bounds the round trip to the nearest node. 0 before the first."""
        self._means = [_LATENCY_S_FIRST] * len(_DELAYS_S_MIN)
        self._deviations = [0.0] * len(_DELAYS_S_MIN)
        self._tokens = _BURST
        self._credited = 0
        self._refilled_at = 0.0

    @property
    def probe_s(self) -> float:
        """The time to allow for a probe's round trip. A hedge delay is at least twice a latency."""
        return max(min(self.delays_s) / 2, 1.5 * self.fastest_s, min(_DELAYS_S_MIN))

    def record_latency(self, request_class: int, seconds: float) -> None:
        """Add a sample. It is capped, so that one outage does not delay the reaction to the next."""
        self.fastest_s = min(self.fastest_s or seconds, seconds)
        error = min(seconds, 2 * self.delays_s[request_class]) - self._means[request_class]
        self._means[request_class] += error / 8
        self._deviations[request_class] += (max(error, 0.0) - self._deviations[request_class]) / 8
        delay_s = 2 * self._means[request_class] + 8 * self._deviations[request_class]
        self.delays_s[request_class] = max(delay_s, _DELAYS_S_MIN[request_class])

    def take_token(self, now: float) -> bool:
        """Spend the budget for one hedge. Returns False if there is none."""
        earned = (self.replies - self._credited) * _HEDGES_PER_REPLY + (now - self._refilled_at) * _HEDGES_PER_S
        self._tokens = min(self._tokens + earned, _BURST)
        self._credited, self._refilled_at = self.replies, now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
