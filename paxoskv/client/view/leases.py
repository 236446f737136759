"""Leases, as a view sees them."""

from typing import Protocol, Self

from paxoskv.client.arguments import Data, Seconds
from paxoskv.client.fence import Fence
from paxoskv.client.leases.lease import Lease
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.client.mistakes import AsyncOnly
from paxoskv.client.view.scope import Scope


class _Source(Protocol):
    """A lease of either client."""

    @property
    def lost(self) -> dict[bytes, LeaseLoss]: ...
    def holds(self, key: Data) -> bool: ...
    def _fence_key(self, key: bytes) -> Fence: ...


class LeaseKeys[V, Source: _Source]:
    """The part of a lease that both clients share."""

    def __init__(self, scope: Scope[V], lease: Source) -> None:
        self._scope = scope
        self._lease: Source = lease

    @property
    def lost(self) -> dict[str, LeaseLoss]:
        """See `Lease.lost`. The dictionary's keys are without the view's prefix."""
        return {self._scope.name(key): loss for key, loss in self._lease.lost.items()}

    def holds(self, key: Data) -> bool:
        """See `Lease.holds`."""
        return self._lease.holds(self._scope.key(key))

    def _fence_key(self, key: bytes) -> Fence:
        return self._lease._fence_key(self._scope.key(key))


class ViewLease[V](LeaseKeys[V, Lease], AsyncOnly):
    """A `Lease` with a view's keys and values, from `View.lease()`. Leaving `async with` closes it."""

    async def put(self, key: Data, value: V, *, timeout: Seconds | None = None) -> int:
        """See `Lease.put`."""
        return await self._lease.put(self._scope.key(key), self._scope.encode(key, value), timeout=timeout)

    async def delete(self, key: Data, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.delete`."""
        return await self._lease.delete(self._scope.key(key), timeout=timeout)

    async def wait_lost(self, timeout: Seconds | None = None) -> LeaseLoss | None:
        """See `Lease.wait_lost`."""
        return await self._lease.wait_lost(timeout)

    async def close(self, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.close`."""
        return await self._lease.close(timeout=timeout)

    async def __aenter__(self) -> Self:
        await self._lease.__aenter__()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.close()
