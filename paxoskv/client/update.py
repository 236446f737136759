"""The steps of a compare-and-swap loop. The caller runs the application's function, on the application's thread."""

import asyncio
from typing import Final

from paxoskv.client.arguments import Data, Seconds, Value, as_seconds, bytes_of, value_of
from paxoskv.client.results import Entry
from paxoskv.client.store import Store
from paxoskv.core.errors import ConditionFailed, Contended
from paxoskv.wire.net.machine import current_machine

_BACKOFF_S_MIN: Final = 0.002
_BACKOFF_S_MAX: Final = 0.2


class Update:
    """One call of `Client.update`."""

    def __init__(self, store: Store, key: Data, ttl: Seconds | None, timeout: float) -> None:
        self._store = store
        self._key = bytes_of(key, "key")
        self._ttl = None if ttl is None else as_seconds(ttl)
        self._timeout = timeout
        self._machine = current_machine()
        self._deadline = self._machine.monotonic() + timeout
        self._backoff_s = _BACKOFF_S_MIN
        self._version = 0

    async def read(self) -> bytes | None:
        """Return the current value."""
        value, self._version = await self._store.get(self._key, timeout=self._timeout)
        return value

    async def write(self, value: Value | None) -> Entry | None:
        """Replace the value last read. After a conflict, back off and return None, or raise if time is up."""
        store, ttl = self._store, self._ttl
        # Each write gets the whole timeout. A shorter one would turn contention into an unknown outcome.
        try:
            if value is None:
                await store.delete(self._key, if_version=self._version, timeout=self._timeout)
                return Entry(None, 0)
            data = value_of(value)
            version = await store.put(
                self._key, data, ttl=ttl, keep_ttl=ttl is None, if_version=self._version, timeout=self._timeout
            )
        except ConditionFailed as conflict:
            if self._machine.monotonic() >= self._deadline:
                reason = f"other writers kept changing the key for {self._timeout:g} s; the update was not applied"
                raise Contended(reason, conflict.value, conflict.version) from None
            await asyncio.sleep(self._machine.rng.uniform(0, self._backoff_s))
            self._backoff_s = min(2 * self._backoff_s, _BACKOFF_S_MAX)
            return None
        return Entry(data, version)
