"""Limits a client's unanswered writes on one key, so that the key can keep all their results for resends."""

import asyncio
from collections import deque
from typing import Final

from paxoskv.core.errors import Unavailable

WRITES_MAX: Final = 256
TRANSACTIONS_MAX: Final = 8
"""Transactions on one anchor wait for each other, and have larger results. They have their own window, so that a queue
of them does not delay plain writes."""
FENCED_MAX: Final = 4
"""Transactions that check one lock or lease. Its renewal waits at the node for all that were sent before it."""


class KeyWindow:
    """A semaphore for each key. Waiters enter in order."""

    def __init__(self, places: int = WRITES_MAX) -> None:
        self._places = places
        self._counts: dict[bytes, int] = {}
        self._waiters: dict[bytes, deque[asyncio.Future[None]]] = {}

    def try_acquire(self, key: bytes) -> bool:
        """Take a place if one is free."""
        count = self._counts.get(key, 0)
        if count >= self._places:
            return False
        self._counts[key] = count + 1
        return True

    def force(self, key: bytes) -> None:
        """Take a place for a write that has been sent already."""
        self._counts[key] = self._counts.get(key, 0) + 1

    async def wait(self, key: bytes, timeout: float) -> None:
        """Take the next place that is released, after `try_acquire` has failed. Raises Unavailable."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(key, deque()).append(waiter)
        try:
            async with asyncio.timeout(timeout):
                await waiter
        except (TimeoutError, asyncio.CancelledError) as error:
            if not waiter.cancelled():
                self.release(key)
            if isinstance(error, TimeoutError):
                raise Unavailable(f"not sent within {timeout:g} s: earlier writes to the key are unanswered") from None
            raise

    def release(self, key: bytes) -> None:
        """Pass a place to the next waiter, or free it."""
        if self._waiters and (waiters := self._waiters.get(key)) is not None:
            while waiters:
                if not (waiter := waiters.popleft()).done():
                    waiter.set_result(None)
                    return
            del self._waiters[key]
        if (count := self._counts.pop(key)) > 1:
            self._counts[key] = count - 1
