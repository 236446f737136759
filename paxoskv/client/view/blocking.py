"""The view of the blocking client."""

import contextlib
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, Protocol, Self

from paxoskv.client.arguments import Data, Seconds
from paxoskv.client.blocking.lease import BlockingLease
from paxoskv.client.blocking.locks import BlockingElection, BlockingLock, BlockingSemaphore
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.client.fence import Holder
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.client.locks.once import JobRun
from paxoskv.client.results import Counter, Entry, Found
from paxoskv.client.transactions.atomic import BlockingAtomic
from paxoskv.client.transactions.transact import LeaseAndKey
from paxoskv.client.transactions.workspace import BlockingTransaction
from paxoskv.client.view.codecs import Codec
from paxoskv.client.view.leases import LeaseKeys
from paxoskv.client.view.scope import Scope, Updater, ViewEntry, ViewItem
from paxoskv.client.view.transactions import BlockingViewAtomic, BlockingViewTransaction
from paxoskv.client.view.watches import WatchEvents
from paxoskv.core.errors import PaxosKVError


class _Client(Protocol):
    """The calls that a view forwards to `BlockingClient`, which cannot be imported here without a cycle.

    mypy checks these signatures against the real ones in `BlockingClient.view`.
    """

    def get(self, key: bytes, *, timeout: Seconds | None) -> Entry: ...
    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: Seconds | None,
        keep_ttl: bool,
        if_version: int | None,
        timeout: Seconds | None,
    ) -> int: ...
    def delete(self, key: bytes, *, if_version: int | None, timeout: Seconds | None) -> bool: ...
    def update(
        self,
        key: bytes,
        function: Callable[[bytes | None], bytes | None],
        *,
        ttl: Seconds | None,
        timeout: Seconds | None,
    ) -> Entry: ...
    def incr(self, key: bytes, by: int, *, ttl: Seconds | None, timeout: Seconds | None) -> Counter: ...
    def expire(self, key: bytes, ttl: Seconds, *, if_version: int | None, timeout: Seconds | None) -> int: ...
    def persist(self, key: bytes, *, if_version: int | None, timeout: Seconds | None) -> int: ...
    def ttl(self, key: bytes, *, timeout: Seconds | None) -> float | None: ...
    def get_many(self, keys: list[bytes], *, timeout: Seconds | None) -> list[Entry | PaxosKVError]: ...
    def put_many(
        self, items: list[tuple[bytes, bytes]], *, ttl: Seconds | None, timeout: Seconds | None
    ) -> list[int | PaxosKVError]: ...
    def delete_many(self, keys: list[bytes], *, timeout: Seconds | None) -> list[bool | PaxosKVError]: ...
    def delete_prefix(self, prefix: bytes, *, all_keys: bool, timeout: Seconds | None) -> int: ...
    def snapshot(self, keys: list[bytes], *, timeout: Seconds | None) -> list[Entry]: ...
    def scan(
        self,
        prefix: bytes,
        *,
        start: bytes | None,
        end: bytes | None,
        keys_only: bool,
        limit: int | None,
        timeout: Seconds | None,
    ) -> Generator[Found[Any]]: ...
    def transact[T](
        self,
        function: Callable[[BlockingTransaction], T],
        *,
        keys: list[bytes],
        lock: Holder | None,
        lease: LeaseAndKey | None,
        timeout: Seconds | None,
    ) -> T: ...
    def atomic(self) -> BlockingAtomic: ...
    def watch(self, key: bytes | None, *, prefix: bytes | None, skip_renewals: bool) -> BlockingWatch: ...
    def lock(self, name: bytes, ttl: Seconds, *, timeout: Seconds | None) -> BlockingLock: ...
    def semaphore(self, name: bytes, limit: int, ttl: Seconds, *, timeout: Seconds | None) -> BlockingSemaphore: ...
    def once_per(
        self,
        name: bytes,
        period: Seconds,
        job: Callable[[BlockingLock], object],
        *,
        retry_failed: bool,
        ttl: Seconds,
        timeout: Seconds | None,
    ) -> bool: ...
    def last_run(self, name: bytes, *, timeout: Seconds | None) -> JobRun | None: ...
    def election(self, name: bytes, ttl: Seconds) -> BlockingElection: ...
    def lease(self, ttl: Seconds) -> BlockingLease: ...


class BlockingViewLease[V](LeaseKeys[V, BlockingLease]):
    """From `BlockingView.lease()`. See `ViewLease`. Leaving `with` closes it."""

    def put(self, key: Data, value: V, *, timeout: Seconds | None = None) -> int:
        """See `Lease.put`."""
        return self._lease.put(self._scope.key(key), self._scope.encode(key, value), timeout=timeout)

    def delete(self, key: Data, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.delete`."""
        return self._lease.delete(self._scope.key(key), timeout=timeout)

    def wait_lost(self, timeout: Seconds | None = None) -> LeaseLoss | None:
        """See `Lease.wait_lost`."""
        return self._lease.wait_lost(timeout)

    def close(self, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.close`."""
        return self._lease.close(timeout=timeout)

    def __enter__(self) -> Self:
        self._lease.__enter__()
        return self

    def __exit__(self, *details: object) -> None:
        self.close()


class BlockingViewWatch[V](WatchEvents[V, BlockingWatch]):
    """From `BlockingView.watch()`. See `ViewWatch`. Use it with `with` and `for`, in one thread at a time."""

    def next(self, timeout: Seconds | None = None) -> ViewItem[V | None] | None:
        """See `Watch.next`."""
        event = self._take_kept() or self._watch.next(timeout)
        return None if event is None else self._scope.item(event)

    def first_state(self, timeout: Seconds | None = None) -> list[ViewItem[V | None]] | None:
        """See `Watch.first_state`."""
        return self._decode_first_state(self._watch.first_state(timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ViewItem[V | None]:
        return self._scope.item(self._take_kept() or next(self._watch))

    def __enter__(self) -> Self:
        self._watch.__enter__()
        return self

    def __exit__(self, *details: object) -> None:
        self.close()


class BlockingView[V]:
    """From `BlockingClient.view()`. See `View`."""

    def __init__(self, client: _Client, scope: Scope[V]) -> None:
        self._client = client
        self._scope = scope

    def key(self, key: Data) -> bytes:
        """See `View.key`."""
        return self._scope.key(key)

    def view[T](self, prefix: Data, codec: Codec[T]) -> BlockingView[T]:
        """See `View.view`."""
        return BlockingView(self._client, Scope(self.key(prefix), codec))

    def get(self, key: Data, *, timeout: Seconds | None = None) -> ViewEntry[V]:
        """See `View.get`."""
        return self._scope.entry(self.key(key), self._client.get(self.key(key), timeout=timeout))

    def put(
        self,
        key: Data,
        value: V,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """See `View.put`."""
        data = self._scope.encode(key, value)
        return self._client.put(self.key(key), data, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version, timeout=timeout)

    def delete(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> bool:
        """See `View.delete`."""
        return self._client.delete(self.key(key), if_version=if_version, timeout=timeout)

    def update(
        self,
        key: Data,
        function: Callable[[V | None], V | None],
        *,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> ViewEntry[V]:
        """See `View.update`."""
        update = Updater(self._scope, key, function)
        return update.entry(self._client.update(self.key(key), update, ttl=ttl, timeout=timeout))

    def incr(self, key: Data, by: int = 1, *, ttl: Seconds | None = None, timeout: Seconds | None = None) -> Counter:
        """See `View.incr`."""
        return self._client.incr(self._scope.counter_key(key), by, ttl=ttl, timeout=timeout)

    def expire(self, key: Data, ttl: Seconds, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """See `View.expire`."""
        return self._client.expire(self.key(key), ttl, if_version=if_version, timeout=timeout)

    def persist(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """See `View.persist`."""
        return self._client.persist(self.key(key), if_version=if_version, timeout=timeout)

    def ttl(self, key: Data, *, timeout: Seconds | None = None) -> float | None:
        """See `View.ttl`."""
        return self._client.ttl(self.key(key), timeout=timeout)

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> Generator[ViewItem[V]]:
        """See `View.scan`."""
        first, last = self._scope.optional_key(start), self._scope.optional_key(end)
        scan = self._client.scan(self.key(prefix), start=first, end=last, keys_only=False, limit=limit, timeout=timeout)
        with contextlib.closing(scan):
            for found in scan:
                yield self._scope.item(found)

    def scan_keys(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        timeout: Seconds | None = None,
    ) -> Generator[str]:
        """See `View.scan_keys`."""
        first, last = self._scope.optional_key(start), self._scope.optional_key(end)
        scan = self._client.scan(self.key(prefix), start=first, end=last, keys_only=True, limit=limit, timeout=timeout)
        with contextlib.closing(scan):
            for found in scan:
                yield self._scope.name(found.key)

    def get_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[ViewEntry[V] | PaxosKVError]:
        """See `View.get_many`."""
        stored = self._scope.keys(keys)
        return list(
            map(self._scope.entry_or_error, stored, self._client.get_many(stored, timeout=timeout), strict=False)
        )

    def put_many(
        self,
        items: Mapping[Any, V] | Iterable[tuple[Data, V]],
        *,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int | PaxosKVError]:
        """See `View.put_many`."""
        return self._client.put_many(self._scope.pairs(items), ttl=ttl, timeout=timeout)

    def delete_many(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[bool | PaxosKVError]:
        """See `View.delete_many`."""
        return self._client.delete_many(self._scope.keys(keys), timeout=timeout)

    def delete_prefix(self, prefix: Data, *, all_keys: bool = False, timeout: Seconds | None = None) -> int:
        """See `View.delete_prefix`."""
        stored = self._scope.deletable(prefix, all_keys)
        return self._client.delete_prefix(stored, all_keys=all_keys, timeout=timeout)

    def snapshot(self, keys: Iterable[Data], *, timeout: Seconds | None = None) -> list[ViewEntry[V]]:
        """See `View.snapshot`."""
        stored = self._scope.keys(keys)
        return list(map(self._scope.entry, stored, self._client.snapshot(stored, timeout=timeout), strict=False))

    def atomic(self) -> BlockingViewAtomic[V]:
        """See `View.atomic`."""
        return BlockingViewAtomic(self._scope, self._client.atomic())

    def transact[T](
        self,
        function: Callable[[BlockingViewTransaction[V]], T],
        *,
        keys: Iterable[Data] = (),
        lock: Holder | None = None,
        lease: LeaseAndKey | None = None,
        timeout: Seconds | None = None,
    ) -> T:
        """See `View.transact`. The function gets a `BlockingViewTransaction`."""
        return self._client.transact(
            lambda tx: function(self.within(tx)), keys=self._scope.keys(keys), lock=lock, lease=lease, timeout=timeout
        )

    def within(self, tx: BlockingTransaction | BlockingViewTransaction[Any]) -> BlockingViewTransaction[V]:
        """See `View.within`."""
        return BlockingViewTransaction(self._scope, tx)

    def watch(
        self, key: Data | None = None, *, prefix: Data | None = None, skip_renewals: bool = False
    ) -> BlockingViewWatch[V]:
        """See `View.watch`."""
        stored_key, stored_prefix = self._scope.optional_key(key), self._scope.optional_key(prefix)
        return BlockingViewWatch(
            self._scope, self._client.watch(stored_key, prefix=stored_prefix, skip_renewals=skip_renewals)
        )

    def lock(self, name: Data, ttl: Seconds = 10.0, *, timeout: Seconds | None = None) -> BlockingLock:
        """See `View.lock`."""
        return self._client.lock(self.key(name), ttl, timeout=timeout)

    def semaphore(
        self, name: Data, limit: int, ttl: Seconds = 10.0, *, timeout: Seconds | None = None
    ) -> BlockingSemaphore:
        """See `View.semaphore`."""
        return self._client.semaphore(self.key(name), limit, ttl, timeout=timeout)

    def once_per(
        self,
        name: Data,
        period: Seconds,
        job: Callable[[BlockingLock], object],
        *,
        retry_failed: bool = False,
        ttl: Seconds = 10.0,
        timeout: Seconds | None = None,
    ) -> bool:
        """See `View.once_per`."""
        stored = self.key(name)
        return self._client.once_per(stored, period, job, retry_failed=retry_failed, ttl=ttl, timeout=timeout)

    def last_run(self, name: Data, *, timeout: Seconds | None = None) -> JobRun | None:
        """See `View.last_run`."""
        return self._client.last_run(self.key(name), timeout=timeout)

    def election(self, name: Data, ttl: Seconds = 10.0) -> BlockingElection:
        """See `View.election`."""
        return self._client.election(self.key(name), ttl)

    def lease(self, ttl: Seconds = 10.0) -> BlockingViewLease[V]:
        """See `View.lease`."""
        return BlockingViewLease(self._scope, self._client.lease(ttl))
