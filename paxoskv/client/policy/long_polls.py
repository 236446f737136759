"""How long a watch or a lock waiter gives its own poll, once its standby has reported that an answer is due."""

from typing import Final

from paxoskv.client.policy.allowances import SMALL_BYTES
from paxoskv.client.policy.probes import ConnectionView

HEAD_START_S: Final = 0.025
"""The time that a long poll gets to report a change before the client acts on its standby's report. It spares a healthy
watch further reads, and a healthy lock queue further requests.
Test: test_a_watch_reads_nothing_itself_if_its_standby_is_only_a_little_faster"""
_TRANSFER_GAP_S: Final = 0.1
"""The time that a poll's large reply gets for its first packet, and at least for each further one, before the watch
reads the missed keys itself. On a thin link a standby's short report always comes first, and second copies of the
values would slow down the link further.
Test: test_a_watch_on_a_thin_link_downloads_a_large_value_once"""
STANDBY_RETRY_S: Final = 0.5
"""The pause after a standby's failed poll, which keeps standbys from adding to an overload or an outage.
Test: test_a_standby_that_is_refused_asks_again_only_rarely"""
_QUEUE_PATIENCE_S_MIN: Final = 0.05
"""The least time that a lock's queue gets to answer. It exceeds a write's hedge delay because giving up is worse than a
hedge: the waiter may then overtake others.
Test: test_a_brief_pause_of_a_locks_queue_does_not_make_a_waiter_leave_it"""


def head_start_s(reported_bytes: int) -> float:
    """Return how long a watch's own poll gets to begin its reply, given the size of what the standby has reported."""
    return HEAD_START_S if reported_bytes <= SMALL_BYTES else _TRANSFER_GAP_S


def transfer_stalls_at(connection: ConnectionView) -> float:
    """Return when a poll's large reply, if one is arriving, has paused for too long to wait for it."""
    return connection.transferred_at + max(_TRANSFER_GAP_S, connection.probes.slack_s(connection.transferred_at))


def queue_patience_s(slow_write_s: float) -> float:
    """Return how long a lock's queue may take over a request that it does not hold, given a write's hedge delay."""
    return max(_QUEUE_PATIENCE_S_MIN, slow_write_s)
