"""The view of the asyncio client."""

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Protocol, overload

from paxoskv.client.arguments import Data, Seconds
from paxoskv.client.fence import Holder
from paxoskv.client.leases.lease import Lease
from paxoskv.client.locks.election import Election
from paxoskv.client.locks.lock import Lock, Semaphore
from paxoskv.client.locks.once import JobRun
from paxoskv.client.results import Counter, Entry, Found
from paxoskv.client.transactions.atomic import Atomic
from paxoskv.client.transactions.transact import LeaseAndKey
from paxoskv.client.transactions.workspace import BlockingTransaction, Transaction
from paxoskv.client.view.codecs import Codec
from paxoskv.client.view.leases import ViewLease
from paxoskv.client.view.scope import Scope, Updater, ViewEntry, ViewItem
from paxoskv.client.view.transactions import BlockingViewTransaction, ViewAtomic, ViewTransaction
from paxoskv.client.view.watches import ViewWatch
from paxoskv.client.watches.watch import Watch
from paxoskv.core.errors import PaxosKVError


class _Client(Protocol):
    """The calls that a view forwards to `Client`, which cannot be imported here without a cycle.

    mypy checks these signatures against the real ones in `Client.view`.
    """

    async def get(self, key: bytes, *, timeout: Seconds | None) -> Entry: ...
    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: Seconds | None,
        keep_ttl: bool,
        if_version: int | None,
        timeout: Seconds | None,
    ) -> int: ...
    async def delete(self, key: bytes, *, if_version: int | None, timeout: Seconds | None) -> bool: ...
    async def update(
        self,
        key: bytes,
        function: Callable[[bytes | None], bytes | None],
        *,
        ttl: Seconds | None,
        timeout: Seconds | None,
    ) -> Entry: ...
    async def incr(self, key: bytes, by: int, *, ttl: Seconds | None, timeout: Seconds | None) -> Counter: ...
    async def expire(self, key: bytes, ttl: Seconds, *, if_version: int | None, timeout: Seconds | None) -> int: ...
    async def persist(self, key: bytes, *, if_version: int | None, timeout: Seconds | None) -> int: ...
    async def ttl(self, key: bytes, *, timeout: Seconds | None) -> float | None: ...
    async def get_many(self, keys: list[bytes], *, timeout: Seconds | None) -> list[Entry | PaxosKVError]: ...
    async def put_many(
        self, items: list[tuple[bytes, bytes]], *, ttl: Seconds | None, timeout: Seconds | None
    ) -> list[int | PaxosKVError]: ...
    async def delete_many(self, keys: list[bytes], *, timeout: Seconds | None) -> list[bool | PaxosKVError]: ...
    async def delete_prefix(self, prefix: bytes, *, all_keys: bool, timeout: Seconds | None) -> int: ...
    async def snapshot(self, keys: list[bytes], *, timeout: Seconds | None) -> list[Entry]: ...
    def scan(
        self,
        prefix: bytes,
        *,
        start: bytes | None,
        end: bytes | None,
        keys_only: bool,
        limit: int | None,
        timeout: Seconds | None,
    ) -> AsyncGenerator[Found[Any]]: ...
    async def transact[T](
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        keys: list[bytes],
        lock: Holder | None,
        lease: LeaseAndKey | None,
        timeout: Seconds | None,
    ) -> T: ...
    def atomic(self) -> Atomic: ...
    def watch(self, key: bytes | None, *, prefix: bytes | None, skip_renewals: bool) -> Watch: ...
    def lock(self, name: bytes, ttl: Seconds, *, timeout: Seconds | None) -> Lock: ...
    def semaphore(self, name: bytes, limit: int, ttl: Seconds, *, timeout: Seconds | None) -> Semaphore: ...
    async def once_per(
        self,
        name: bytes,
        period: Seconds,
        job: Callable[[Lock], object],
        *,
        retry_failed: bool,
        ttl: Seconds,
        timeout: Seconds | None,
    ) -> bool: ...
    async def last_run(self, name: bytes, *, timeout: Seconds | None) -> JobRun | None: ...
    def election(self, name: bytes, ttl: Seconds) -> Election: ...
    def lease(self, ttl: Seconds) -> Lease: ...


class View[V]:
    """A client's keys under a prefix, with values of one type, from `Client.view()`. It needs no closing.

    Each method calls the client's method of the same name, with the same arguments. It adds the prefix to keys, and
    converts values with the codec. `get`, `update`, `get_many` and `snapshot` return each key's `ViewEntry`, and `scan`
    yields each `ViewItem`. Errors, `LeaseLoss` and a lock's `name` have the stored key and bytes.

    `None` cannot be stored. The codec cannot decode the key of a lock, so keep locks out of the prefixes that you scan.
    There is no `cas` or `if_value`, because equal values may be encoded differently; use `if_version` or `update()`.
    For `swap` and `append`, call the client with `key()`.

    Raises:
        BadRequest: The codec cannot encode a value. Nothing was written.
        DecodeError: The codec cannot decode a stored value. Nothing was written.
    """

    def __init__(self, client: _Client, scope: Scope[V]) -> None:
        self._client = client
        self._scope = scope

    def key(self, key: Data) -> bytes:
        """Return a key as it is stored, with the prefix.

        Args:
            key: The key in this view.
        """
        return self._scope.key(key)

    def view[T](self, prefix: Data, codec: Codec[T]) -> View[T]:
        """See `Client.view`. The prefix is appended to this view's, and the codec is required."""
        return View(self._client, Scope(self.key(prefix), codec))

    async def get(self, key: Data, *, timeout: Seconds | None = None) -> ViewEntry[V]:
        """See `Client.get`."""
        return self._scope.entry(self.key(key), await self._client.get(self.key(key), timeout=timeout))

    async def put(
        self,
        key: Data,
        value: V,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See `Client.put`."""
        data = self._scope.encode(key, value)
        return await self._client.put(
            self.key(key), data, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version, timeout=timeout
        )

    async def delete(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> bool:
        """See `Client.delete`."""
        return await self._client.delete(self.key(key), if_version=if_version, timeout=timeout)

    async def update(
        self,
        key: Data,
        function: Callable[[V | None], V | None],
        *,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> ViewEntry[V]:
        """See `Client.update`. Refuses a function that returns `None` but leaves its argument changed and not empty."""
        update = Updater(self._scope, key, function)
        return update.entry(await self._client.update(self.key(key), update, ttl=ttl, timeout=timeout))

    async def incr(
        self, key: Data, by: int = 1, *, ttl: Seconds | None = None, timeout: Seconds | None = None
    ) -> Counter:
        """See `Client.incr`. The counter is stored in decimal, which `JsonCodec` and `TextCodec` can read."""
        return await self._client.incr(self._scope.counter_key(key), by, ttl=ttl, timeout=timeout)

    async def expire(
        self, key: Data, ttl: Seconds, *, if_version: int | None = None, timeout: Seconds | None = None
    ) -> int:
        """See `Client.expire`."""
        return await self._client.expire(self.key(key), ttl, if_version=if_version, timeout=timeout)

    async def persist(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """See `Client.persist`."""
        return await self._client.persist(self.key(key), if_version=if_version, timeout=timeout)

    async def ttl(self, key: Data, *, timeout: Seconds | None = None) -> float | None:
        """See `Client.ttl`."""
        return await self._client.ttl(self.key(key), timeout=timeout)

    async def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> AsyncGenerator[ViewItem[V]]:
        """See `Client.scan`. Give the prefix and bounds without the view's prefix. For `keys_only`, see below."""
        first, last = self._scope.optional_key(start), self._scope.optional_key(end)
        scan = self._client.scan(self.key(prefix), start=first, end=last, keys_only=False, limit=limit, timeout=timeout)
        async with contextlib.aclosing(scan):
            async for found in scan:
                yield self._scope.item(found)

    async def scan_keys(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> AsyncGenerator[str]:
        """Like `scan()`, but yield only the keys, without fetching the values."""
        first, last = self._scope.optional_key(start), self._scope.optional_key(end)
        scan = self._client.scan(self.key(prefix), start=first, end=last, keys_only=True, limit=limit, timeout=timeout)
        async with contextlib.aclosing(scan):
            async for found in scan:
                yield self._scope.name(found.key)

    async def get_many(
        self, keys: Iterable[Data], *, timeout: Seconds | None = None
    ) -> list[ViewEntry[V] | PaxosKVError]:
        """See `Client.get_many`. A `DecodeError` is returned too, not raised."""
        stored = self._scope.keys(keys)
        return list(
            map(self._scope.entry_or_error, stored, await self._client.get_many(stored, timeout=timeout), strict=False)
        )

    async def put_many(
        self,
        items: Mapping[Any, V] | Iterable[tuple[Data, V]],
        *,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int | PaxosKVError]:
        """See `Client.put_many`. All values are encoded before the first is written."""
        return await self._client.put_many(self._scope.pairs(items), ttl=ttl, timeout=timeout)

    async def delete_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[bool | PaxosKVError]:
        """See `Client.delete_many`."""
        return await self._client.delete_many(self._scope.keys(keys), timeout=timeout)

    async def delete_prefix(self, prefix: Data, *, all_keys: bool = False, timeout: Seconds | None = None) -> int:
        """See `Client.delete_prefix`. With `all_keys`, an empty prefix deletes every key of this view."""
        stored = self._scope.deletable(prefix, all_keys)
        return await self._client.delete_prefix(stored, all_keys=all_keys, timeout=timeout)

    async def snapshot(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[ViewEntry[V]]:
        """See `Client.snapshot`."""
        stored = self._scope.keys(keys)
        return list(map(self._scope.entry, stored, await self._client.snapshot(stored, timeout=timeout), strict=False))

    def atomic(self) -> ViewAtomic[V]:
        """See `Client.atomic`."""
        return ViewAtomic(self._scope, self._client.atomic())

    @overload
    async def transact[T](
        self,
        function: Callable[[ViewTransaction[V]], Awaitable[T]],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseAndKey | None = None,
        timeout: Seconds | None = None,
    ) -> T: ...

    @overload
    async def transact[T](
        self,
        function: Callable[[BlockingViewTransaction[V]], T],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseAndKey | None = None,
        timeout: Seconds | None = None,
    ) -> T: ...

    async def transact(
        self,
        function: Callable[[Any], Any],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseAndKey | None = None,
        timeout: Seconds | None = None,
    ) -> Any:
        """See `Client.transact`. The function gets a `ViewTransaction`, and reaches other views with `within()`."""
        return await self._client.transact(
            lambda tx: function(self.within(tx)), keys=self._scope.keys(keys), lock=lock, lease=lease, timeout=timeout
        )

    @overload
    def within(self, tx: Transaction | ViewTransaction[Any]) -> ViewTransaction[V]: ...

    @overload
    def within(self, tx: BlockingTransaction | BlockingViewTransaction[Any]) -> BlockingViewTransaction[V]: ...

    def within(self, tx: Any) -> Any:
        """Use this view in a running transaction, so that one transaction can span several views.

        Args:
            tx: The argument of the function in `Client.transact()`, or in any view's `transact()`.
        """
        return ViewTransaction(self._scope, tx)

    def watch(
        self, key: Data | None = None, *, prefix: Data | None = None, skip_renewals: bool = False
    ) -> ViewWatch[V]:
        """See `Client.watch`. An empty prefix watches the whole view."""
        stored_key, stored_prefix = self._scope.optional_key(key), self._scope.optional_key(prefix)
        return ViewWatch(self._scope, self._client.watch(stored_key, prefix=stored_prefix, skip_renewals=skip_renewals))

    def lock(self, name: Data, ttl: Seconds = 10.0, *, timeout: Seconds | None = None) -> Lock:
        """See `Client.lock`."""
        return self._client.lock(self.key(name), ttl, timeout=timeout)

    def semaphore(self, name: Data, limit: int, ttl: Seconds = 10.0, *, timeout: Seconds | None = None) -> Semaphore:
        """See `Client.semaphore`."""
        return self._client.semaphore(self.key(name), limit, ttl, timeout=timeout)

    async def once_per(
        self,
        name: Data,
        period: Seconds,
        job: Callable[[Lock], object],
        *,
        retry_failed: bool = False,
        ttl: Seconds = 10.0,
        timeout: Seconds | None = None,
    ) -> bool:
        """See `Client.once_per`."""
        stored = self.key(name)
        return await self._client.once_per(stored, period, job, retry_failed=retry_failed, ttl=ttl, timeout=timeout)

    async def last_run(self, name: Data, *, timeout: Seconds | None = None) -> JobRun | None:
        """See `Client.last_run`."""
        return await self._client.last_run(self.key(name), timeout=timeout)

    def election(self, name: Data, ttl: Seconds = 10.0) -> Election:
        """See `Client.election`. The leader's value does not use the codec."""
        return self._client.election(self.key(name), ttl)

    def lease(self, ttl: Seconds = 10.0) -> ViewLease[V]:
        """See `Client.lease`."""
        return ViewLease(self._scope, self._client.lease(ttl))
