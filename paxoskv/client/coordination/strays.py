"""Removes lock values that nobody holds: those of abandoned writes with an unknown outcome, and of failed releases.

Nothing can fence off a write to an absent key, because the key may be absent again when the write arrives. So the
client watches the key for a while, and deletes the value if it appears. Otherwise the lock would wait for its TTL.
"""

import asyncio
import contextlib
from typing import Final

from paxoskv.client.coordination.background import Background
from paxoskv.client.coordination.store import Store, is_transient
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.wire.net.machine import current_machine

# A paused node may run a request this much later, and the TTL starts only then.
_LATE_S: Final = 30.0
_CALL_S: Final = 2.0
_RETRY_S: Final = 0.1


async def delete_own(store: Store, key: bytes, value: bytes, version: int, timeout: float) -> bool:
    """Delete the key if it has this value, and return whether it had. `version` is the last one known."""
    while True:
        try:
            return await store.delete(key, if_version=version, timeout=timeout)
        except ConditionFailed as conflict:
            if conflict.value != value:
                return False
            version = conflict.version


class Strays:
    """One client's stray values, with one task for each key."""

    def __init__(self, background: Background) -> None:
        self._background = background
        self._by_key: dict[bytes, tuple[dict[bytes, float], asyncio.Task[None]]] = {}
        """The values, each with the time at which it can no longer matter, and the task that looks for them."""

    def add(self, store: Store, key: bytes, value: bytes, ttl: float) -> None:
        """Delete the key whenever it has this value, which was written with this TTL."""
        now = current_machine().monotonic()
        values: dict[bytes, float] = {}
        if key in self._by_key:
            earlier, task = self._by_key[key]
            task.cancel()  # Its watch may have passed the new value already.
            values = {each: until for each, until in earlier.items() if until > now}
        values[value] = now + ttl + _LATE_S
        task = self._background.start(_sweep(store, key, values, max(values.values()) - now))
        self._by_key[key] = values, task
        task.add_done_callback(lambda _: self._forget(key, task))

    def _forget(self, key: bytes, task: asyncio.Task[None]) -> None:
        if key in self._by_key and self._by_key[key][1] is task:
            del self._by_key[key]


async def _sweep(store: Store, key: bytes, values: dict[bytes, float], seconds: float) -> None:
    with contextlib.suppress(TimeoutError, PaxosKVError):
        async with asyncio.timeout(seconds), contextlib.aclosing(store.watch(key)) as events:
            async for _, value, version in events:
                while value is not None and value in values:
                    try:
                        await delete_own(store, key, value, version, _CALL_S)
                        break
                    except PaxosKVError as error:
                        if not is_transient(error):
                            raise
                    await asyncio.sleep(_RETRY_S)
