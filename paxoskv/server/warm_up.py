"""Fills the cache from the database after a start.

Without this, a restarted node reads every key from the disk once, at the moment when a request needs it. Records are
read with `load`, like those of requests, because a node votes with them: only that call checks a row for duplicates.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from paxoskv.core.engine import Persistence
from paxoskv.server.context import NodeContext
from paxoskv.storage.contract import Storage

# Admitting this many records blocks the node for about a millisecond.
_BATCH_KEYS: Final = 256
# How many times longer than a batch the pause after it lasts. It thus grows when requests or a slow disk delay a batch.
_PAUSE_TIMES: Final = 2


async def warm_up(context: NodeContext, storage: Storage, engine: Persistence[Any], wake: Callable[[], None]) -> None:
    """Load records until the cache has all of them, or is nearly full. Raises StorageError."""
    cache, began, count = engine.cache, context.now(), 0
    if cache.complete:
        return
    async for keys in storage.list_keys():
        # An eighth stays free, so that requests evict nothing meanwhile.
        while (has_room := cache.bytes < cache.cache_bytes * 7 // 8) and (keys := engine.keys_to_warm(keys)):
            evictions, batch_began = cache.evictions, context.now()
            stored = await storage.load(keys[:_BATCH_KEYS])
            # A stored record changes only while it is resident. So the result is current for every key that is not
            # resident now, unless that key has been evicted since the read began.
            if cache.evictions == evictions:
                wanted = engine.keys_to_warm([key for key, record in stored.items() if record is not None])
                engine.loaded({key: stored[key] for key in wanted}, context.now())
                count += len(wanted)
                wake()
            keys = [key for key in keys if key not in stored]
            await asyncio.sleep(_PAUSE_TIMES * (context.now() - batch_began))
        if not has_room:
            break
    if count:
        context.log.info("cache warmed", keys=count, seconds=context.now() - began)
