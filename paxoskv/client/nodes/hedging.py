"""When a slow request gets a second copy on another node, and how many such copies are allowed."""

import math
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
BUSY_S_MAX: Final = (0.1, 0.1, 0.0, 0.5)
"""By class: how long a node's answers to other calls can postpone a hedge. Without a limit, calls would never
leave a node that is slow but keeps answering."""
BACKOFF_RECHECK_S: Final = 0.025
"""A backoff may end early, so the calls that wait for it look again after this time."""

_DELAYS_S_MIN: Final = (0.025, 0.025, 0.25, 0.025)
# The estimate before any reply, high enough not to hedge every first call across regions.
_LATENCY_S_FIRST: Final = 0.05
# The delay for one key is at most this many times the fastest of the recent samples. A node that stalls half of the
# time would otherwise raise the delay above its stalls, and never be found SLOW.
_RECENT_TIMES: Final = 12
_RECENT_S: Final = 0.2
# Enough for an application's calls in flight when a node fails. Under sustained overload, hedges add at most
# _HEDGES_PER_REPLY to the load, plus a trickle that lets a stalled client recover. Hedges away from a stuck
# node need no token (see `Health.is_stuck`).
_BURST: Final = 512.0
_HEDGES_PER_REPLY: Final = 0.05
_HEDGES_PER_S: Final = 10.0
_FUTILE_HEDGES: Final = 3
# An answer is prompt within this share of the hedge delay from before the backoff.
_PROMPT_SHARE: Final = 0.6
_BACKOFF_TIMES: Final = 4
_BACKOFF_S_MAX: Final = 4.0
_BACKOFF_LASTS_S_MAX: Final = 1.0


def transfer_s(size: int) -> float:
    """Return how much longer than others a request or reply of this many bytes may take on a good network."""
    return _BYTE_S * size if size > SMALL_BYTES else 0.0


class Backoff:
    """Postpones probes and hedges while they would only add to the load of a cluster that is slow as a whole.

    It begins after _FUTILE_HEDGES with no prompt answer in between, and ends with the first prompt answer, or at most
    _BACKOFF_LASTS_S_MAX after the latency has stopped rising.
    """

    def __init__(self) -> None:
        self.futile_hedges = 0
        """Since the last prompt answer. While there are any, every reply is sampled."""
        self._wait_s = self._until = self._prompt_s = 0.0

    def wait_s(self, now: float) -> float:
        """Return how long a copy must have waited before it is probed or hedged. It is 0 outside a backoff."""
        return self._wait_s if now < self._until and self.futile_hedges >= _FUTILE_HEDGES else 0.0

    def record_futile_hedge(self, delay_s: float, waited_s: float, now: float) -> None:
        """Record a call that has waited this long, although it was hedged after `delay_s`."""
        if now >= self._until:
            self.futile_hedges, self._wait_s, self._prompt_s = 0, 0.0, _PROMPT_SHARE * delay_s
        self.futile_hedges += 1
        self._extend(waited_s, now)

    def record_latency(self, seconds: float, now: float) -> None:
        """End the backoff, or extend it."""
        if seconds < self._prompt_s or now >= self._until:
            self.futile_hedges, self._until = 0, 0.0
        else:
            self._extend(seconds, now)

    def _extend(self, waited_s: float, now: float) -> None:
        if (wait_s := min(_BACKOFF_TIMES * waited_s, _BACKOFF_S_MAX)) >= self._wait_s:
            self._wait_s, self._until = wait_s, now + min(2 * wait_s, _BACKOFF_LASTS_S_MAX)


class Hedging:
    """One client's latency estimates, computed like TCP's retransmission timeout, and its token bucket."""

    def __init__(self) -> None:
        self.delays_s = [max(2 * _LATENCY_S_FIRST, least) for least in _DELAYS_S_MIN]
        """By class: how long to wait before hedging."""
        writes = Backoff()
        self.backoffs = (writes, Backoff(), Backoff(), writes)
        """By class. Transactions share that of writes."""
        self.replies = 0
        """Successful replies so far."""
        self.fastest_s = 0.0
        """The lowest latency of any class, which bounds the round trip to the nearest node. 0 before the first."""
        self._means = [_LATENCY_S_FIRST] * len(_DELAYS_S_MIN)
        self._deviations = [0.0] * len(_DELAYS_S_MIN)
        self._recent_s = [math.inf, math.inf]
        """For writes and reads: the fastest recent sample, which counts until `_recent_until`."""
        self._recent_until = [0.0, 0.0]
        self._tokens = _BURST
        self._credited = 0
        self._refilled_at = 0.0

    @property
    def probe_s(self) -> float:
        """The time to allow for a probe's round trip. A hedge delay is at least twice a latency."""
        return max(min(self.delays_s) / 2, 1.5 * self.fastest_s, min(_DELAYS_S_MIN))

    def record_latency(self, request_class: int, seconds: float, now: float, farthest_s: float = 0.0) -> None:
        """Add a sample. It is capped, so that one outage does not delay the reaction to the next.

        `farthest_s` is the round trip to the farthest node, whose calls may be slower than all recent ones.
        """
        self.fastest_s = min(self.fastest_s or seconds, seconds)
        error = min(seconds, 2 * self.delays_s[request_class]) - self._means[request_class]
        self._means[request_class] += error / 8
        self._deviations[request_class] += (max(error, 0.0) - self._deviations[request_class]) / 8
        delay_s = 2 * self._means[request_class] + 8 * self._deviations[request_class]
        if request_class in (WRITE, READ):
            if seconds <= self._recent_s[request_class] or now > self._recent_until[request_class]:
                self._recent_s[request_class], self._recent_until[request_class] = seconds, now + _RECENT_S
            if not self.backoffs[request_class].wait_s(now):
                delay_s = min(delay_s, _RECENT_TIMES * max(self._recent_s[request_class], farthest_s))
        self.delays_s[request_class] = max(delay_s, _DELAYS_S_MIN[request_class])
        # Under rising load, writes end, and so give their samples, long before transactions.
        if request_class == WRITE:
            self.delays_s[TRANSACTION] = max(self.delays_s[TRANSACTION], delay_s)

    def take_token(self, now: float) -> bool:
        """Spend the budget for one hedge. Returns False if there is none."""
        earned = (self.replies - self._credited) * _HEDGES_PER_REPLY + (now - self._refilled_at) * _HEDGES_PER_S
        self._tokens = min(self._tokens + earned, _BURST)
        self._credited, self._refilled_at = self.replies, now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
