"""Restores, saves and rebuilds the engine's filter of stored keys."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from paxoskv.core.engine import Persistence
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

# Pause after each chunk of a listing while the scan budget is spent.
_YIELD_S: Final = 0.1


async def restore_filter(context: NodeContext, storage: Storage, engine: Persistence[Any]) -> None:
    """Give the engine the saved filter, if there is a valid one, and keep it valid for the next start."""
    saved = await storage.read_key_filter()
    if saved is not None:
        engine.key_filter.restore(saved)
        await save_filter(context, storage, engine)


async def save_filter(context: NodeContext, storage: Storage, engine: Persistence[Any]) -> None:
    """Bring the saved filter up to date. No keys may be added to the filter meanwhile."""
    update = engine.key_filter.take_update()
    if update is not None and not await storage.save_key_filter(update.parts, update.replaces):
        engine.key_filter.update_failed()
        context.log.warning(
            "key filter not saved", path=context.data_path, effect="inserts will be slower for a while after a restart"
        )


class KeyLister:
    """Lists the stored keys in the background when the engine needs a new filter."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        engine: Persistence[Any],
        checkpoint: Callable[[], Awaitable[None]],
    ) -> None:
        """`checkpoint` takes a checkpoint, which saves the filter."""
        self._context = context
        self._storage = storage
        self._engine = engine
        self._checkpoint = checkpoint
        self._listing = False

    def start_if_needed(self) -> None:
        """Start a listing if the engine wants one and none is running."""
        if not self._listing and self._engine.key_filter.wants_list:
            self._listing = True
            self._context.spawn(self._list())

    async def _list(self) -> None:
        key_filter, started = self._engine.key_filter, self._context.now()
        async for keys in self._storage.list_keys():
            key_filter.listed(keys, False)
            # Without any filter, inserts cost more CPU time than the listing does.
            if key_filter.is_usable and self._engine.scan_budget.is_spent:
                await asyncio.sleep(_YIELD_S)
        key_filter.listed((), True)
        self._listing = False
        self._context.log.info("keys listed", keys=key_filter.estimated_count, seconds=self._context.now() - started)
        if key_filter.wants_image:
            await self._checkpoint()
