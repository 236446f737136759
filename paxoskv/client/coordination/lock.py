"""A lock is a key with a TTL, whose value identifies one acquisition.

Every write is conditional on the key's version, so a delayed one can neither shorten a later lease nor release another
holder's lock. After an unknown outcome, the next write's failure shows whose value the key has.
"""

import asyncio
import contextlib
import math
from types import TracebackType
from typing import Any, Final

from paxoskv.client.arguments import Data, bytes_of, lifetime_ms_of
from paxoskv.client.coordination.store import Store, is_transient
from paxoskv.core.errors import BadRequest, ConditionFailed, LockLost, LockTimeout, PaxosKVError
from paxoskv.wire.net.machine import current_machine

RENEWER_NAME: Final = "paxoskv lock renewal"

# Fractions of the TTL. The part that the holder does not use allows for clock differences between nodes.
_RENEW_AFTER: Final = 1 / 3
_USABLE: Final = 0.9
_TTL_S_MIN: Final = 0.1
_RETRY_S: Final = 0.05
_CALL_S_MAX: Final = 2.0


def label_of(value: bytes) -> bytes:
    """Return the holder's label from the value of a lock's key."""
    return value.partition(b" ")[2]


class Lock:
    """A self-renewing lock, from `Client.lock`. It is not reentrant, and each task needs its own.

    If the lock is lost inside ``async with``, the block is cancelled and raises LockLost.
    """

    def __init__(self, store: Store, name: Data, ttl: float, timeout: float | None, label: bytes = b"") -> None:
        if lifetime_ms_of(ttl) is None or ttl < _TTL_S_MIN:
            raise BadRequest(f"a lock's ttl is at least {_TTL_S_MIN} seconds, not {ttl!r}")
        if timeout is not None and not (isinstance(timeout, int | float) and timeout >= 0):
            raise BadRequest(f"a lock's timeout is None or a number of seconds from 0 up, not {timeout!r}")
        self.name = bytes_of(name, "key")
        self.token = 0
        """The fencing token of the latest acquisition. It exceeds those of all earlier holders."""
        self._store = store
        self._ttl = ttl
        self._call_s = min(ttl * _RENEW_AFTER, _CALL_S_MAX)
        self._timeout = math.inf if timeout is None else timeout
        self._label = label
        self._value = b""
        """The value of this acquisition, or empty while the object is not in use."""
        self._version = 0
        self._valid_until = 0.0
        self._machine = current_machine()
        self._renewer: asyncio.Task[None] | None = None
        self._waiting: asyncio.Timeout | None = None
        """Ends the wait of an `acquire` in progress."""
        self._transition = asyncio.Lock()
        """Keeps `acquire` and `release` from overlapping."""
        self._block: asyncio.Task[Any] | None = None
        """The task that is inside ``async with``."""
        self._cancelled_block = False

    @property
    def held(self) -> bool:
        """Whether the lease is still valid by this process's clock. This turns false at once after a long pause."""
        has_stopped = self._renewer is not None and self._renewer.done()
        return self._machine.monotonic() < self._valid_until and not has_stopped

    async def acquire(self) -> int:
        """Wait for the lock and return its fencing token. Raises LockTimeout at the timeout, or on `release`."""
        if self._value or self._transition.locked():
            raise BadRequest("this lock object is already in use; release it first, or call lock() again for another")
        async with self._transition:
            self._value = b"%032x %s" % (self._machine.rng.getrandbits(128), self._label)
            self._version = 0
            try:
                await self._contend_until_released()
            except BaseException:
                await self._release()  # An interrupted write may have taken the lock.
                raise
            self.token = self._version
            self._renewer = asyncio.create_task(self._renew(), name=RENEWER_NAME)
            return self.token

    async def _contend_until_released(self) -> None:
        waiting = self._waiting = asyncio.timeout(None)
        try:
            async with waiting:
                await self._contend(self._machine.monotonic() + self._timeout)
        except TimeoutError:
            if waiting.expired():
                raise LockTimeout(f"the wait for lock {self._shown} was given up") from None
            raise
        finally:
            self._waiting = None

    async def _contend(self, deadline: float) -> None:
        while not self.held:
            try:
                await self._write()
            except ConditionFailed:
                self._version = 0
                await self._wait_until_free(deadline)
            except PaxosKVError as error:
                if not is_transient(error) or self._machine.monotonic() >= deadline:
                    raise
                await asyncio.sleep(_RETRY_S)

    async def _wait_until_free(self, deadline: float) -> None:
        # A new watch each time: an open one could skip a whole acquisition, and so never report the key as free again.
        try:
            async with (
                asyncio.timeout(None if deadline == math.inf else deadline - self._machine.monotonic()),
                contextlib.aclosing(self._store.watch(self.name)) as events,
            ):
                async for event in events:
                    if event.value in (None, self._value):
                        return
        except TimeoutError:
            raise LockTimeout(f"lock {self._shown} is still taken after {self._timeout:g} s") from None

    async def _write(self) -> None:
        """Start or extend the lease. Raises ConditionFailed if the key has another holder or was removed."""
        while True:
            sent_at = self._machine.monotonic()
            try:
                self._version = await self._store.put(
                    self.name, self._value, ttl=self._ttl, if_version=self._version, timeout=self._call_s
                )
            except ConditionFailed as conflict:
                if conflict.value != self._value:
                    raise
                self._version = conflict.version
            else:
                # Once the holder may have seen the lease end, it stays ended.
                if self._renewer is None or self.held:
                    self._valid_until = sent_at + _USABLE * self._ttl
                return

    async def _renew(self) -> None:
        while self.held:
            due_in_s = self._valid_until - (_USABLE - _RENEW_AFTER) * self._ttl - self._machine.monotonic()
            try:
                async with asyncio.timeout(self._valid_until - self._machine.monotonic()):
                    await asyncio.sleep(max(due_in_s, min(_RETRY_S, self._call_s / 4)))
                    if self.held:
                        await self._write()
            except TimeoutError:
                break
            except PaxosKVError as error:
                if not is_transient(error):
                    break
        self._valid_until = 0.0
        if self._block is not None:
            self._cancelled_block = self._block.cancel()

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Wait until the lock is lost or released. Return False if it is still held after `timeout` seconds."""
        if self._renewer is not None:
            await asyncio.wait([self._renewer], timeout=timeout)
        return not self.held

    async def release(self) -> bool:
        """Give up the lock, and return whether it was held until now. If no node answers, the TTL frees it."""
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(0)
        async with self._transition:
            return await self._release()

    async def _release(self) -> bool:
        was_held, self._valid_until = self.held, 0.0
        value, self._value = self._value, b""
        renewer, self._renewer = self._renewer, None
        if renewer is not None:
            renewer.cancel()
        if not value:
            return False
        try:
            version = self._version
            if not version:
                current, version = await self._store.get(self.name, timeout=self._call_s)
                if current != value:
                    return False
            return await self._delete(value, version) and was_held
        except PaxosKVError:
            return was_held

    async def _delete(self, value: bytes, version: int) -> bool:
        while True:
            try:
                return await self._store.delete(self.name, if_version=version, timeout=self._call_s)
            except ConditionFailed as conflict:
                if conflict.value != value:
                    return False
                version = conflict.version

    def lost_error(self) -> LockLost:
        """Return the error that ends a block whose lock was lost."""
        return LockLost(f"lock {self._shown} was lost: it could not be renewed in time, or its key was changed")

    @property
    def _shown(self) -> str:
        return repr(self.name.decode(errors="backslashreplace"))

    async def __aenter__(self) -> "Lock":
        await self.acquire()
        self._block, self._cancelled_block = asyncio.current_task(), False
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block, self._block = self._block, None
        # As in `asyncio.timeout`, a cancellation from elsewhere takes precedence.
        is_own_cancel = self._cancelled_block and block is not None and not block.uncancel()
        is_lost = bool(self._value) and not await self.release()
        if is_lost and (kind is None or (is_own_cancel and kind is asyncio.CancelledError)):
            raise self.lost_error() from None
