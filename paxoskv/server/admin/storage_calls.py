"""Serves `paxoskv compact`."""

import asyncio

from paxoskv.core import errors
from paxoskv.frontends.access import Session
from paxoskv.server.checkpointer import Checkpointer
from paxoskv.server.clients.calls import Access, CallTable
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage
from paxoskv.wire import backup as wire


class StorageCalls:
    """The calls that concern a node's files."""

    def __init__(self, context: NodeContext, storage: Storage, checkpointer: Checkpointer) -> None:
        self._context = context
        self._storage = storage
        self._checkpointer = checkpointer
        self._compacting = asyncio.Lock()

    def register(self, calls: CallTable) -> None:
        """Add the calls to the table."""
        calls.register(wire.COMPACT, type(None), self._compact, Access.ADMIN)

    async def _compact(self, caller: Session, request: None) -> wire.Compacted:
        async with self._compacting:
            if self._storage.disk_full:
                raise errors.OutOfLimits("the disk is full, and compaction needs free space")
            before, after = await self._storage.compact(self._checkpointer.checkpoint_now)
        self._context.log.info("compacted", bytes_before=before, bytes_after=after)
        return wire.Compacted(self._context.id, before, after)
