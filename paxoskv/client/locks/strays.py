"""Removes lock values that nobody holds: those of abandoned writes with an unknown outcome, and of failed releases.

A delayed write that is conditional on a version is harmless once the key has another version. But an acquiring write's
condition is that the key is absent, which is true again after every release. If that write arrives then, the lock is
taken for a whole TTL without a holder. So the client watches the key for a while, and deletes the *stray* value.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxoskv.client.background import Background
from paxoskv.client.store import Store, is_transient
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.wire.net.machine import current_machine

# The time to watch for a stray value beyond its TTL. A paused node may run the write late, and the TTL starts only
# then.
_LATE_S: Final = 30.0
_CALL_S: Final = 2.0
_RETRY_S: Final = 0.1


async def delete_own(store: Store, key: bytes, value: bytes, version: int, timeout: float) -> bool:
    """Delete the key if it has `value`, and return whether it had. `version` is the key's last known version."""
    while True:
        try:
            return await store.delete(key, if_version=version, timeout=timeout)
        except ConditionFailed as conflict:
            if conflict.value != value:
                return False
            version = conflict.version


class _Stray(NamedTuple):
    until: float
    """When to stop watching for the stray value, in monotonic time."""
    may_arrive: bool
    """Whether a delayed write may still store the value. If not, one look at the key is enough."""


class _Sweep(NamedTuple):
    """The stray values of one key, and the task that watches the key for them."""

    strays: dict[bytes, _Stray]
    task: asyncio.Task[None]


@dataclass(eq=False)
class Strays:
    """One client's stray values, with one task for each key."""

    _background: Background
    _by_key: dict[bytes, _Sweep] = field(default_factory=dict)

    def add(self, store: Store, key: bytes, value: bytes, ttl: float, may_arrive: bool) -> None:
        """Delete the key in the background if it has `value`, or, with `may_arrive`, if it gets that value later."""
        now = current_machine().monotonic()
        strays: dict[bytes, _Stray] = {}
        if key in self._by_key:
            earlier, task = self._by_key[key]
            # Start a new watch. The old one may have seen this value before it was a stray, and will not repeat it.
            task.cancel()
            strays = {each: stray for each, stray in earlier.items() if stray.until > now}
        strays[value] = _Stray(now + ttl + _LATE_S, may_arrive)
        task = self._background.start(_sweep(store, key, strays, max(strays.values()).until - now))
        self._by_key[key] = _Sweep(strays, task)
        task.add_done_callback(lambda _: self._forget(key, task))

    def _forget(self, key: bytes, task: asyncio.Task[None]) -> None:
        if key in self._by_key and self._by_key[key].task is task:
            del self._by_key[key]


async def _sweep(store: Store, key: bytes, strays: dict[bytes, _Stray], seconds: float) -> None:
    with contextlib.suppress(TimeoutError, PaxosKVError):
        async with asyncio.timeout(seconds), contextlib.aclosing(store.watch(key)) as events:
            async for _, value, version in events:
                if value is not None and value in strays:
                    await _delete_when_possible(store, key, value, version)
                if not any([stray.may_arrive for stray in strays.values()]):
                    return


async def _delete_when_possible(store: Store, key: bytes, value: bytes, version: int) -> None:
    while True:
        try:
            await delete_own(store, key, value, version, _CALL_S)
        except PaxosKVError as error:
            if not is_transient(error):
                raise
            await asyncio.sleep(_RETRY_S)
        else:
            return
