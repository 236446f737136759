"""Chooses the version floor of a restored cluster, so that fencing tokens keep rising.

The file bounds the versions up to the backup. Later ones are unknown, so the version floor adds a fixed margin, and
an allowance that grows with the file's age. The allowance also puts a second restore of a file above the first.

A Paxos round spans 2**28 versions, and a Raft log entry 2**20.
"""

import time
from collections.abc import Iterable
from typing import Any, Final

from paxoskv.core.errors import OutOfLimits
from paxoskv.wire.backup import VERSION_FLOOR_MAX

MARGIN: Final = 2**50
"""Four million rounds or a billion entries. Several generations of restores stay exact as doubles."""
ALLOWANCE_PER_S: Final = 2**32
EXACT_DOUBLE_MAX: Final = 2**53


def current_time_ms(statuses: Iterable[dict[str, Any]]) -> int:
    """Return the cluster time from the nodes' status or, if none reports it, this machine's time."""
    times: list[int | None] = [status.get("clock", {}).get("time_ms") for status in statuses]
    return max(filter(None, times), default=0) or time.time_ns() // 1_000_000


def choose_version_floor(highest_version: int, age_ms: int, at_least: int = 0) -> int:
    """Return the version floor for a backup of this age. Raises OutOfLimits if too few versions would remain."""
    version_floor = max(at_least, highest_version + MARGIN + max(age_ms, 0) * ALLOWANCE_PER_S // 1000)
    if version_floor > VERSION_FLOOR_MAX:
        raise OutOfLimits(
            f"versions would have to start at {version_floor}, above the limit of {VERSION_FLOOR_MAX}; check the clocks"
        )
    return version_floor
