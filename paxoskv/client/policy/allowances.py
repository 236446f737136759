"""The classes of request, and the time that a request is allowed for its size and its deadline."""

from typing import Final, Protocol

# Classes of request, which have separate latency estimates. Those up to READ concern one key.
WRITE: Final = 0
READ: Final = 1
SCAN: Final = 2
TRANSACTION: Final = 3

SMALL_BYTES: Final = 4096
"""The maximum size of a small request or reply. A larger one is slow on every node, so its latency is not sampled, and
its transfer counts as progress.
Test: test_a_download_over_a_thin_link_is_sent_about_once"""
_BYTE_S: Final = 2e-7
"""The extra delay for each byte of a large request, which even a healthy node needs to copy and store it.
Test: test_a_large_value_is_not_hedged_while_the_disks_write_it"""
_FEW_KEYS: Final = 16
"""A transaction with up to this many keys is ordinary: it gets no extra time, and shares its hedge delay with others.
Test: test_a_client_with_only_small_transactions_learns_to_fail_over_early"""
_KEY_S: Final = 0.001
"""The extra delay for each key of a larger transaction, which is slow on every node. Only a node that answers probes
gets it.
Test: test_a_transaction_on_many_keys_is_not_hedged_while_the_disks_write_it"""
DEADLINE_PARTS: Final = 3
"""One node gets at most one of this many parts of a call's remaining time, so that others can still be tried.
Test: test_a_backoff_delays_neither_a_lone_call_nor_calls_with_a_short_timeout"""
_PART_S_MIN: Final = 0.25
"""The shortest such part. Without it, a short timeout would have calls hedged before their usual latency has passed.
Test: test_a_distant_client_does_not_hedge_its_first_call"""
_LAST_ATTEMPT_S: Final = 0.2
"""A write that has had no effect so far is not sent with less time than this left. A last-moment attempt would turn a
definite failure into an unknown outcome.
Test: test_a_node_that_resumes_at_the_last_moment_leaves_no_outcome_unknown"""
_BUSY_S_MAX: Final = (0.1, 0.1, 0.0, 0.5)
"""By request class: how long a node's answers to other calls can postpone a hedge. Without a limit, calls would never
leave a node that is slow but keeps answering.
Test: test_answers_to_other_calls_postpone_a_hedge_but_not_for_long"""


class RequestView(Protocol):
    """The shape of a request. `requests.kinds` explains the fields."""

    @property
    def request_class(self) -> int: ...
    @property
    def key(self) -> bytes: ...
    @property
    def is_read(self) -> bool: ...
    @property
    def size(self) -> int: ...
    @property
    def is_large(self) -> bool: ...
    @property
    def keys_s(self) -> float: ...
    @property
    def begins_hold(self) -> bool: ...


def transfer_s(size: int) -> float:
    """Return the extra time to allow for transferring a request or reply of `size` bytes on a good network."""
    return _BYTE_S * size if size > SMALL_BYTES else 0.0


def keys_s(count: int) -> float:
    """Return the extra time to allow for a transaction with this many keys."""
    return _KEY_S * count if count > _FEW_KEYS else 0.0


def share_of(left_s: float) -> float:
    """Return the share of a call's remaining time that one node gets when another can be tried after it."""
    return min(left_s, max(left_s / DEADLINE_PARTS, _PART_S_MIN))


def last_attempt_s(timeout: float) -> float:
    """Return the time that must be left to send a write. Most of a short timeout remains usable."""
    return min(_LAST_ATTEMPT_S, timeout / 4)


def busy_limit_s(request_class: int, left_s: float) -> float:
    """Return for how long a busy node may postpone a small request's probe.

    The probe and the hedge must still follow, so this takes only an eighth of a short timeout.
    """
    return min(_BUSY_S_MAX[request_class], spare_s(left_s))


def spare_s(left_s: float) -> float:
    """Return how much of a call's remaining time may go to waiting for a busy node. The rest is kept for a hedge."""
    return left_s / 8
