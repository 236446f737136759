"""Paces the storage's scrub, so that damage is found while the other replicas are still intact."""

import asyncio
import math
from functools import partial
from typing import Final

from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

INTERVAL_S: Final = 60.0
"""The least time between the beginnings of two passes, and before the first: a start has its own checks."""
DISK_INTERVAL_S: Final = 3600.0
"""The least time between two passes that read the whole database from the disk. The first pass is one of them."""
PAUSE_S: Final = 1.0
"""The wait after each step. It does not grow with the load, so a busy node finishes its passes too."""


async def keep_scrubbing(context: NodeContext, storage: Storage) -> None:
    """Scrub until cancelled. Raises Damaged, or StorageError if the disk cannot be read."""
    began, read_disk_at = context.now(), -math.inf
    # (J2) A Paxos node has every journaled change in memory, and its next checkpoint makes a damaged record harmless.
    reads_journal = context.config.mode != "paxos"
    while True:
        await asyncio.sleep(max(began + INTERVAL_S - context.now(), PAUSE_S))
        began = context.now()
        if reads_disk := began >= read_disk_at + DISK_INTERVAL_S:
            read_disk_at = began
        await storage.scrub(partial(asyncio.sleep, PAUSE_S), reads_disk, reads_journal)
        context.vitals.scrubbed_at = context.wall_ms() / 1000
        context.log.debug("scrubbed", seconds=context.now() - began, read_disk=reads_disk)
