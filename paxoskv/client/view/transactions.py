"""Transactions, as a view sees them."""

import inspect
from collections.abc import Awaitable
from typing import Any, Self

from paxoskv.client.arguments import Data, Seconds
from paxoskv.client.fence import Holder, KeysHolder
from paxoskv.client.results import ActionResult
from paxoskv.client.transactions.atomic import Atomic, BlockingAtomic
from paxoskv.client.transactions.workspace import BlockingTransaction, Transaction
from paxoskv.client.view.scope import Scope
from paxoskv.core.errors import BadRequest


class _Writes[V]:
    def __init__(self, scope: Scope[V], tx: Transaction | BlockingTransaction | _Writes[Any]) -> None:
        if not isinstance(tx, Transaction | BlockingTransaction | _Writes):
            raise BadRequest(f"give the transaction that transact passes to its function, not {type(tx).__name__}")
        self._scope = scope
        self._tx: Transaction | BlockingTransaction = tx._tx if isinstance(tx, _Writes) else tx

    def put(self, key: Data, value: V, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        """See `Transaction.put`."""
        self._tx.put(self._scope.key(key), self._scope.encode(key, value), ttl=ttl, keep_ttl=keep_ttl)

    def delete(self, key: Data) -> None:
        """See `Transaction.delete`."""
        self._tx.delete(self._scope.key(key))

    def _get(self, key: Data) -> Any:
        """Return the value, or an awaitable if the underlying transaction does."""

        async def get(read: Awaitable[bytes | None]) -> V | None:
            return self._scope.decode(stored_key, await read)

        stored_key = self._scope.key(key)
        found = self._tx.get(stored_key)
        return get(found) if inspect.isawaitable(found) else self._scope.decode(stored_key, found)


class ViewTransaction[V](_Writes[V]):
    """A `Transaction` with a view's keys and values, from `View.transact()` or `View.within()`."""

    def get(self, key: Data) -> Awaitable[V | None]:
        """See `Transaction.get`. Each call decodes a new object, so changing it has no effect without a `put()`."""
        found: Awaitable[V | None] = self._get(key)
        return found


class BlockingViewTransaction[V](_Writes[V]):
    """The argument of a plain function in `BlockingView.transact()` or `View.transact()`. See `ViewTransaction`."""

    def get(self, key: Data) -> V | None:
        """See `Transaction.get`. This returns the value itself, not an awaitable."""
        found: V | None = self._get(key)
        return found


class _Actions[V, Builder: (Atomic, BlockingAtomic)]:
    """Has no action that returns a stored value, because decoding that could fail after the commit."""

    def __init__(self, scope: Scope[V], builder: Builder) -> None:
        self._scope = scope
        self._builder: Builder = builder

    def check(self, key: Data, *, version: int | None = None, exists: bool | None = None) -> Self:
        """See `Atomic.check`."""
        self._builder.check(self._scope.key(key), version=version, exists=exists)
        return self

    def check_lock(self, lock: Holder) -> Self:
        """See `Atomic.check_lock`."""
        self._builder.check_lock(lock)
        return self

    def check_lease(self, lease: KeysHolder, key: Data) -> Self:
        """See `Atomic.check_lease`. The key is as it was given to that lease."""
        self._builder.check_lease(lease, key)
        return self

    def put(
        self, key: Data, value: V, *, ttl: Seconds | None = None, keep_ttl: bool = False, if_version: int | None = None
    ) -> Self:
        """See `Atomic.put`."""
        data = self._scope.encode(key, value)
        self._builder.put(self._scope.key(key), data, ttl=ttl, keep_ttl=keep_ttl, if_version=if_version)
        return self

    def delete(self, key: Data, *, if_version: int | None = None) -> Self:
        """See `Atomic.delete`."""
        self._builder.delete(self._scope.key(key), if_version=if_version)
        return self

    def incr(self, key: Data, by: int = 1, *, ttl: Seconds | None = None) -> Self:
        """See `Atomic.incr`."""
        self._builder.incr(self._scope.counter_key(key), by, ttl=ttl)
        return self

    def expire(self, key: Data, ttl: Seconds, *, if_version: int | None = None) -> Self:
        """See `Atomic.expire`."""
        self._builder.expire(self._scope.key(key), ttl, if_version=if_version)
        return self

    def persist(self, key: Data, *, if_version: int | None = None) -> Self:
        """See `Atomic.persist`."""
        self._builder.persist(self._scope.key(key), if_version=if_version)
        return self


class ViewAtomic[V](_Actions[V, Atomic]):
    """An `Atomic` with a view's keys and values, from `View.atomic()`. To read as well, use `View.transact()`."""

    async def commit(self, *, timeout: Seconds | None = None) -> list[ActionResult]:
        """See `Atomic.commit`."""
        return await self._builder.commit(timeout=timeout)


class BlockingViewAtomic[V](_Actions[V, BlockingAtomic]):
    """From `BlockingView.atomic()`. See `ViewAtomic`."""

    def commit(self, *, timeout: Seconds | None = None) -> list[ActionResult]:
        """See `Atomic.commit`."""
        return self._builder.commit(timeout=timeout)
