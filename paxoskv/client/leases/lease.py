"""A lease is a set of keys with a TTL, which the client renews. The nodes know nothing of it: see `LeaseKey`."""

import asyncio
import math
import os
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Final

from paxoskv.client.arguments import (
    Data,
    Seconds,
    Value,
    as_seconds,
    bytes_of,
    key_text,
    lifetime_ms_of,
    seconds_of,
    value_of,
)
from paxoskv.client.fence import Fence
from paxoskv.client.leases.key import LeaseTenure
from paxoskv.client.leases.key_set import KeySet
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.client.leases.store import LeaseStore
from paxoskv.client.mistakes import AsyncOnly, log_dropped
from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.store import Owner
from paxoskv.core.errors import BadRequest, ClientClosed, OutcomeUnknown, PaxosKVError

_TTL_S_MIN: Final = 0.1
_LEASE_CLOSED: Final = "this lease is closed; call lease() again for another"


class Lease(AsyncOnly):
    """A set of self-renewing keys, from `Client.lease()`. Tasks may share it, and leaving `async with` closes it.

    The keys are renewed every third of the TTL until the lease is closed, which deletes them, or until the client is
    closed, after which they last for the rest of their TTL. A key that expires in an outage is written again. One that
    another writer has changed or deleted is given up. Each key is renewed and expires by itself.
    """

    def __init__(self, client: Owner, ttl: Seconds) -> None:
        ttl = as_seconds(ttl)
        if lifetime_ms_of(ttl) is None or ttl < _TTL_S_MIN:
            raise BadRequest(f"a lease's ttl is at least {_TTL_S_MIN} seconds, not {ttl!r}")
        self.ttl: float = ttl
        """The TTL of each key, in seconds."""
        self._store = LeaseStore(client, ttl)
        self._set = KeySet(self._store)
        self._removals: list[asyncio.Future[int | PaxosKVError]] | None = None
        """The outcomes of the final deletes, once the lease is closed."""
        self._process = 0

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:  # `sys` may be gone at exit.
        if is_finalizing() or not hasattr(self, "_process") or self._is_forked() or not self._set.is_running:
            return
        if renewed := [key for key, each in self._set.keys.copy().items() if each.is_kept]:
            others = f" and {len(renewed) - 1:,} more" if len(renewed) > 1 else ""
            log_dropped(f"the lease of key {key_text(renewed[0])}{others}", "closed")

    @property
    def lost(self) -> dict[bytes, LeaseLoss]:
        """The keys that were put and are not held now, each with its `LeaseLoss`."""
        if self._is_forked():
            error = ClientClosed("this lease belongs to the process that it was forked from")
            return {key: LeaseLoss(key, "refused", error) for key, each in self._set.keys.items() if each.is_wanted}
        return {key: loss for key, each in self._set.keys.copy().items() if each.is_wanted and (loss := each.loss)}

    def holds(self, key: Data) -> bool:
        """Check a key without contacting the cluster. A change by another writer shows only at the next renewal.

        Args:
            key: The key to check.

        Returns:
            Whether the lease has the key, and its last write succeeded and has not run out.
        """
        each = self._set.keys.get(bytes_of(key, "key"))
        return each is not None and each.is_wanted and each.loss is None and not self._is_forked()

    def _fence_key(self, key: bytes) -> Fence:
        each = self._set.keys.get(key)
        tenure = LeaseTenure(each) if each is not None and self.holds(key) else None
        return Fence(self._store.client, f"the lease's key {key_text(key)}", tenure, self.ttl)

    async def put(self, key: Data, value: Value, *, timeout: Seconds | None = None) -> int:
        """Set a key, whatever it holds now, and renew it from then on. Calls on one key take effect in order.

        A put that fails or is cancelled does not add the key to the lease, or take back one that was given up: if its
        write was already sent, the key is deleted afterwards. A key that the lease still keeps stays, with either
        value.

        Args:
            key: The key to set.
            value: The value, which is stored as given.
            timeout: Seconds allowed, or `None` for the client's default. `math.inf` waits through an outage.

        Returns:
            The key's new version. Each renewal raises it further.

        Raises:
            BadRequest: The lease is closed.
        """
        name, data, seconds = bytes_of(key, "key"), value_of(value), self._seconds_of(timeout)
        self._check_open()
        each = self._set.add(name)
        try:
            return await each.put(data, seconds)
        finally:
            self._set.forget_if_unused(each)

    async def delete(self, key: Data, *, timeout: Seconds | None = None) -> bool:
        """Stop renewing a key, and delete it unless another writer has changed it.

        After an error or a cancellation the key is no longer renewed either, and is deleted or expires.

        Args:
            key: The key to delete. One that is not in the lease is left alone.
            timeout: Seconds to wait, or `None` for the client's default.

        Returns:
            Whether the key was deleted.

        Raises:
            OutcomeUnknown: The key is not known to be gone, for example because the timeout ended.
            BadRequest: The lease is closed.
        """
        name, seconds = bytes_of(key, "key"), self._seconds_of(timeout)
        self._check_open()
        if (each := self._set.keys.get(name)) is None:
            return False
        self._set.unreported.pop(name, None)
        removal = each.remove()
        await asyncio.wait([removal], timeout=None if seconds == math.inf else seconds)
        if not removal.done():
            raise OutcomeUnknown(f"the key was not deleted within {seconds:g} s; it will be, or else it will expire")
        if isinstance(outcome := removal.result(), PaxosKVError):
            raise outcome
        return bool(outcome)

    async def wait_lost(self, timeout: Seconds | None = None) -> LeaseLoss | None:
        """Wait until the lease loses a key.

        Each loss is returned once, even if the key has been written again since. Of one key's losses, only the latest
        is kept.

        Args:
            timeout: Seconds to wait, from 0 up. `None` waits without limit.

        Returns:
            The next `LeaseLoss`, or `None` at the timeout or once the lease is closed.

        Raises:
            ClientClosed: The client was closed before the lease.
        """
        timeout = None if timeout is None else as_seconds(timeout)
        if timeout is not None and (type(timeout) is bool or not (isinstance(timeout, int | float) and timeout >= 0)):
            raise BadRequest(f"the timeout is None or a number of seconds from 0 up, not {timeout!r}")
        if self._removals is None:
            self._check_open()
        self._set.waiters += 1
        try:
            async with asyncio.timeout(None if timeout == math.inf else timeout):
                while self._removals is None and not self._set.unreported:
                    self._check_open()
                    self._set.start_sentinel()
                    self._set.changed.clear()
                    await self._set.changed.wait()
        except TimeoutError:
            return None
        finally:
            self._set.waiters -= 1
            self._set.stop_idle_sentinel()
        return self._set.unreported.pop(next(iter(self._set.unreported))) if self._set.unreported else None

    async def close(self, *, timeout: Seconds | None = None) -> bool:
        """Stop renewing, and delete the keys that no other writer has changed.

        This raises nothing in an outage. After the timeout, or after a cancellation, the client goes on deleting the
        keys until they have expired. In a forked child it does nothing.

        Args:
            timeout: Seconds to wait, or `None` for the client's default. The wait never exceeds the TTL.

        Returns:
            Whether all of the lease's values are known to be gone.
        """
        seconds = min(self._seconds_of(timeout), self.ttl)
        if self._is_forked():
            return False
        removals = self._begin_close()
        if pending := [removal for removal in removals if not removal.done()]:
            await asyncio.wait(pending, timeout=seconds)
        if self._store.may_have_strays:
            return False
        return all([removal.done() and not isinstance(removal.result(), PaxosKVError) for removal in removals])

    def _begin_close(self) -> list[asyncio.Future[int | PaxosKVError]]:
        if self._removals is None:
            if self._set.keys:
                self._store.check_loop()
            self._removals = []
            for each in self._set.keys.values():
                each.refuse_puts(BadRequest(_LEASE_CLOSED))
                self._removals.append(each.remove())
            self._set.unreported.clear()
            self._set.changed.set()
        return self._removals

    async def __aenter__(self) -> Lease:
        self._check_open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _seconds_of(self, timeout: Seconds | None) -> float:
        if timeout is None:
            return self._store.default_timeout
        return math.inf if timeout == math.inf else seconds_of(timeout)

    def _is_forked(self) -> bool:
        return self._process not in (0, os.getpid())

    def _check_open(self) -> None:
        self._store.check_loop()
        self._process = os.getpid()
        if self._store.background.is_closing:
            raise ClientClosed(CLOSED)
        if self._removals is not None:
            raise BadRequest(_LEASE_CLOSED)
