"""Serves `paxoskv backup` and `paxoskv compact`."""

import asyncio

from paxoskv.core import errors
from paxoskv.core.scan import ScanOperation, after
from paxoskv.server.admin.restore_state import RestoreState
from paxoskv.server.admin.stored_versions import read_versions
from paxoskv.server.checkpointer import Checkpointer
from paxoskv.server.clients.calls import Access, Caller
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.storage.contract import Storage
from paxoskv.wire import backup as wire


class StorageCalls:
    """The calls that concern a node's data as a whole."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        checkpointer: Checkpointer,
        dispatcher: Dispatcher,
        restore: RestoreState,
    ) -> None:
        self._context = context
        self._storage = storage
        self._checkpointer = checkpointer
        self._dispatcher = dispatcher
        self._restore = restore
        self._compacting = asyncio.Lock()

    def register(self) -> None:
        """Add the calls to the dispatcher."""
        calls = self._dispatcher.calls
        calls.register(wire.SOURCE, type(None), self._describe_source, Access.USER)
        calls.register(wire.VERSIONS, bytes, self._read_versions, Access.USER)
        calls.register(wire.FLOOR, type(None), self._read_floor, Access.USER)
        calls.register(wire.COMPACT, type(None), self._compact, Access.ADMIN)

    async def _describe_source(self, caller: Caller, request: None) -> wire.Source:
        _check_reads_all(caller)
        progress, _ = await self._restore.read()
        if progress and not progress.finished:
            raise errors.BadRequest(
                "a backup would be incomplete, because a restore is unfinished; finish it first, "
                "or run `paxoskv restore --abandon`"
            )
        current = self._context.cluster_map
        return wire.Source(current.replica_sets(), current.version_floor)

    async def _read_versions(self, caller: Caller, start: bytes) -> wire.Versions:
        _check_reads_all(caller)
        return await read_versions(self._storage, start, self._context.cluster_map.version_floor)

    async def _read_floor(self, caller: Caller, request: None) -> int:
        """Bound the versions of the tombstones that this node has collected."""
        _check_reads_all(caller)
        # No key is in this range, so the page's bound has nothing else to cover.
        page = await self._dispatcher.read_page(ScanOperation(b"", after(b""), keys_only=True, limit=1))
        return page.version_bound

    async def _compact(self, caller: Caller, request: None) -> wire.Compacted:
        async with self._compacting:
            if self._storage.disk_full:
                raise errors.OutOfLimits("the disk is full, and compaction needs free space")
            before, after = await self._storage.compact(self._checkpointer.checkpoint_now)
        self._context.log.info("compacted", bytes_before=before, bytes_after=after)
        return wire.Compacted(self._context.id, before, after)


def _check_reads_all(caller: Caller) -> None:
    # Only the empty prefix matches the empty key.
    if not caller.may_read(b""):
        raise errors.PermissionDenied("a backup needs the read right for all keys (the empty prefix)")
