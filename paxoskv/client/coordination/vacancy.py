"""The search for a free key among those of a lock or semaphore."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from paxoskv.client.coordination.store import Store

# Most searches end at one of the first keys, so the others are watched in batches that grow fourfold.
_BATCH_MIN: Final = 4
_BATCH_S: Final = 0.02


async def find_vacancy(
    store: Store, keys: Sequence[bytes], own: bytes, waits: bool, on_taken: Callable[[], None]
) -> bytes | None:
    """Return a key that is absent or has the value `own`. Without `waits`, return None once all were seen taken.

    Each search has new watches. An open one could skip a whole acquisition, and so never report the key as free again.
    """
    outcome: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
    taken: set[bytes] = set()

    async def follow(key: bytes) -> None:
        try:
            async with contextlib.aclosing(store.watch(key)) as events:
                async for event in events:
                    if outcome.done():
                        return
                    if event.value in (None, own):
                        outcome.set_result(key)
                        return
                    taken.add(key)
                    on_taken()
                    if not waits and len(taken) == len(keys):
                        outcome.set_result(None)
        except Exception as error:
            if not outcome.done():
                outcome.set_exception(error)

    tasks: list[asyncio.Task[None]] = []
    try:
        while not outcome.done():
            tasks += [asyncio.create_task(follow(key)) for key in keys[len(tasks) : max(_BATCH_MIN, 4 * len(tasks))]]
            await asyncio.wait([outcome], timeout=_BATCH_S if len(tasks) < len(keys) else None)
        return outcome.result()
    finally:
        if not outcome.cancel():
            outcome.exception()  # Mark it as retrieved, in case this search was cancelled.
        for task in tasks:
            task.cancel()
