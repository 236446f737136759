"""When a slow request gets a *hedge*, which is a further copy on another node, and how many hedges are allowed."""

import math
from typing import Final

# Classes of request, which have separate latency estimates.
WRITE: Final = 0
READ: Final = 1
SCAN: Final = 2
TRANSACTION: Final = 3

SMALL_BYTES: Final = 4096
"""The maximum size of a small request. A larger one is slow on every node, so its latency is not sampled, and its hedge
delay grows by _BYTE_S for each byte."""
_BYTE_S: Final = 2e-7
FEW_KEYS: Final = 16
"""A transaction with more keys than this is slow on every node, so its hedge delay grows by KEY_S for each key."""
KEY_S: Final = 0.001
SAMPLE_EVERY: Final = 8
BUSY_S_MAX: Final = (0.1, 0.1, 0.0, 0.5)
"""By request class: how long a node's answers to other calls can postpone a hedge. Without a limit, calls would never
leave a node that is slow but keeps answering."""
BACKOFF_RECHECK_S: Final = 0.025
"""The time after which a call that waits out a `Backoff` checks it again, because a backoff may end early."""

_DELAYS_S_MIN: Final = (0.025, 0.025, 0.25, 0.025)
# The latency estimate before any reply. It is high, so that a client in another region does not hedge every first call.
_LATENCY_S_FIRST: Final = 0.05
# The hedge delay of a read or write is at most _RECENT_TIMES the fastest recent sample, which counts for _RECENT_S. A
# node that stalls half of the time would otherwise raise the delay above its stalls, and never be found SLOW.
_RECENT_TIMES: Final = 12
_RECENT_S: Final = 0.2
# Each hedge takes a token from a bucket of _BURST, which covers an application's calls in flight when a node fails.
# Under sustained overload, hedges add at most _HEDGES_PER_REPLY to the load, plus _HEDGES_PER_S so that a stalled
# client can recover. Hedges away from a stuck node need no token (see `Health.is_stuck`).
_BURST: Final = 512.0
_HEDGES_PER_REPLY: Final = 0.05
_HEDGES_PER_S: Final = 10.0
_FUTILE_HEDGES: Final = 3
# An answer is *prompt*, and ends a backoff, if its latency is below this share of the hedge delay before the backoff.
_PROMPT_SHARE: Final = 0.6
_BACKOFF_TIMES: Final = 4
_BACKOFF_S_MAX: Final = 4.0
_BACKOFF_LASTS_S_MAX: Final = 1.0


def transfer_s(size: int) -> float:
    """Return the extra time to allow for transferring a request or reply of `size` bytes on a good network."""
    return _BYTE_S * size if size > SMALL_BYTES else 0.0


class Backoff:
    """Postpones probes and hedges while they would only add to the load of a cluster that is slow as a whole.

    A hedge is *futile* if it loses to an earlier copy or becomes overdue itself. A backoff begins after _FUTILE_HEDGES
    such hedges with no prompt answer in between. It ends with the first prompt answer, or at most _BACKOFF_LASTS_S_MAX
    after the latency has stopped rising.
    """

    def __init__(self) -> None:
        self.futile_hedges = 0
        """The number of futile hedges since the last prompt answer. While there are any, every reply is sampled, so
        that no prompt answer is missed."""
        self._wait_s = self._until = self._prompt_s = 0.0

    def wait_s(self, now: float) -> float:
        """Return how long a copy must have waited before it is probed or hedged. It is 0 outside a backoff."""
        return self._wait_s if now < self._until and self.futile_hedges >= _FUTILE_HEDGES else 0.0

    def record_futile_hedge(self, delay_s: float, waited_s: float, now: float) -> None:
        """Record a call that has waited for `waited_s`, although it was hedged after `delay_s`."""
        if now >= self._until:
            self.futile_hedges, self._wait_s, self._prompt_s = 0, 0.0, _PROMPT_SHARE * delay_s
        self.futile_hedges += 1
        self._extend(waited_s, now)

    def record_latency(self, seconds: float, now: float) -> None:
        """Record an answer's latency. A prompt answer ends the backoff, and a rising latency extends it."""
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
        """By request class: the *hedge delay*, for which a request may make no progress before it is hedged."""
        writes = Backoff()
        self.backoffs = (writes, Backoff(), Backoff(), writes)
        """The backoff of each request class. Transactions and writes share one."""
        self.replies = 0
        """The number of successful replies so far. Replies earn tokens for hedges."""
        self.fastest_s = 0.0
        """The lowest latency sampled so far, or 0 without a sample. It bounds the round trip to the nearest node."""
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
        """The time to allow for a probe's round trip. Half a hedge delay estimates one request's latency."""
        return max(min(self.delays_s) / 2, 1.5 * self.fastest_s, min(_DELAYS_S_MIN))

    def record_latency(self, request_class: int, seconds: float, now: float, farthest_s: float = 0.0) -> None:
        """Update the hedge delay of a request class with a latency sample.

        The sample is capped, so that one outage does not delay the reaction to the next. `farthest_s` is the round trip
        to the farthest node, whose calls may be slower than all recent samples.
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
        # Slow writes raise the hedge delay of transactions too, whose own samples come much later under rising load.
        if request_class == WRITE:
            self.delays_s[TRANSACTION] = max(self.delays_s[TRANSACTION], delay_s)

    def take_token(self, now: float) -> bool:
        """Take the token for one hedge from the bucket. Returns False if the bucket is empty."""
        earned = (self.replies - self._credited) * _HEDGES_PER_REPLY + (now - self._refilled_at) * _HEDGES_PER_S
        self._tokens = min(self._tokens + earned, _BURST)
        self._credited, self._refilled_at = self.replies, now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
