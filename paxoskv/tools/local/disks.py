"""Prepares the machine's disks for a measurement of latency."""

import os
import threading
from collections.abc import Callable
from typing import Final

_QUIET_S: Final = 1.0
_WAIT_S_MAX: Final = 30.0


def flush_pending_writes(say: Callable[[str], None]) -> None:
    """Have the kernel write out what other programs have left in the page cache, such as a fresh installation.

    Otherwise it may do that during the measurement. The syncs of all nodes then wait behind it, for hundreds of
    milliseconds, which would be blamed on the cluster.
    """
    # A daemon thread, so that a hung file system does not keep the measurement from running.
    syncing = threading.Thread(target=os.sync, name="sync", daemon=True)
    syncing.start()
    syncing.join(_QUIET_S)
    if syncing.is_alive():
        say("waiting for the disk to store the writes of other programs")
        syncing.join(_WAIT_S_MAX)
    if syncing.is_alive():
        say("warning: the disk is still busy, which can delay calls")
