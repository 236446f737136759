"""Keeps a backup from omitting the keys that a damaged index hides.

Each page waits for a check. One check at the end would not do: the node exits on damage, and the backup then continues
with another node and keeps the earlier pages.
"""

import asyncio
import math
from typing import Final

from paxoskv.core import errors
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

_VALID_S_PER_KEY: Final = 5e-6
"""How long a check covers further pages. It grows with the check's cost, which so stays a small part of a backup's."""


class IndexCheck:
    """Runs one `Storage.verify_index` at a time, for all backups."""

    def __init__(self, context: NodeContext, storage: Storage) -> None:
        self._context = context
        self._storage = storage
        self._valid_until = -math.inf
        self._running: asyncio.Task[None] | None = None

    async def passes_within(self, seconds: float) -> bool:
        """Return whether a page that was just read may be sent. After False the check goes on. Raises Unavailable."""
        context = self._context
        # A Paxos scan merges the keys of a quorum, so one index hides nothing.
        if context.config.mode == "paxos" and len(context.cluster_map.ids) > 1:
            return True
        read_at = context.now()
        if read_at > self._valid_until:
            if self._running is None or self._running.done():
                self._running = context.spawn(self._verify())
            await asyncio.wait([self._running], timeout=seconds)
        if read_at > self._valid_until and self._storage.changing_s > seconds:
            raise errors.Unavailable("the node cannot verify its index, because its disk hangs")
        return read_at <= self._valid_until

    async def _verify(self) -> None:
        await self._storage.verify_index()
        self._valid_until = self._context.now() + self._storage.record_count * _VALID_S_PER_KEY
